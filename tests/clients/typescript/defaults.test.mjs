import assert from "node:assert/strict";
import { describe } from "node:test";
import { LONG_SECONDS, never, onBothKinds, scenario, transaction } from "./scenario.mjs";

const json = (body) => [200, JSON.stringify(body), "application/json"];

describe("a worker's defaults", { concurrency: true }, () => {
  onBothKinds("a lease time that was set on the queue applies unless the worker has its own", async (s) => {
    await s.proxy();
    await s.queue.declare({ leaseTime: 6 });
    for (const [leaseSeconds, expected] of [[undefined, 6], [5, 5]]) {
      s.requests.length = 0;
      await s.push(`a${expected}`);
      await s.work(() => s.until(() => s.seen("lease").length), { leaseSeconds, untilEmpty: true });
      assert.equal(s.seen("lease")[0].body.seconds, expected);
    }
  });

  scenario("a worker without newestOnly takes no job of a group that skips", async (s) => {
    await s.work(never, { newestOnly: true, untilEmpty: true });
    await s.push("a1", "a2");
    await assert.rejects(s.work(never), /pass newestOnly: true .* or use a new group/);
    assert.equal((await s.depth()).ready, 2);
  });

  onBothKinds("untilEmpty reports a retry and a delayed job as pending", async (s) => {
    const options = { untilEmpty: true, retryDelaysMs: [LONG_SECONDS * 1000] };
    await s.push("a");
    assert.equal(await s.work(() => assert.fail(), options), "pending");
    const namespace = s.regent.namespace(`${s.name}-ns`);
    assert.equal(await namespace.work(never, s.options(options)), "empty");
    await transaction((connection) => s.regent.queue(`${namespace.name}.new`).push(1, { delayMs: LONG_SECONDS * 1000, connection }));
    assert.equal(await namespace.work(never, s.options(options)), "pending");
  });

  scenario("untilEmpty waits for arriving jobs, but only for the client's timeout", async (s) => {
    let arriving = 2;
    const url = await s.proxy(({ route }) => route === "pop" && arriving-- > 0 && json({ messages: [], unfinished: "arriving" }));
    await s.push("a");
    assert.deepEqual([await s.work(() => {}, { untilEmpty: true }), (await s.depth()).pending], ["empty", 0]);
    arriving = Infinity;
    s.connect({ url, timeoutMs: 1000 });
    assert.equal(await s.work(never, { untilEmpty: true }), "pending");
  });

  scenario("untilEmpty is pending if the broker does not say what is left", async (s) => {
    await s.proxy(({ route }) => route === "pop" && [204, ""]);
    assert.equal(await s.work(never, { untilEmpty: true }), "pending");
  });
});
