import assert from "node:assert/strict";
import { describe } from "node:test";
import { admin, onBothKinds, scenario, transaction } from "./scenario.mjs";

const HOUR = { delayMs: 3_600_000 };
const timers = async (s) => (await admin.request("GET", `/api/v1/timers/${s.name}`)).rows;

describe("later jobs", { concurrency: true }, () => {
  for (const [path, within] of Object.entries({ "over HTTP": (body) => body(), "in a transaction": transaction })) {
    onBothKinds(`jobs run at a date, and are replaced and cancelled by key ${path}`, async (s) => {
      const runAt = new Date(Date.now() + 2000);
      s.connect({ messageHeaders: () => ({ trace: "t", by: "client" }) });
      await within(async (connection) => {
        const items = [
          { data: "old", key: "a", ...HOUR },
          { data: "dated", runAt },
          { data: "cancelled", key: "b", ...HOUR },
        ];
        const results = await s.queue.pushMany(
          items.map((item) => ({ ...item, id: item.data })),
          { connection },
        );
        assert.deepEqual(
          results.map((result) => result.id),
          ["old", "dated", "cancelled"],
        );
        await s.queue.push("new", { key: "a", runAt, id: "new", partition: "p", headers: { by: "call" }, connection });
        for (const key of ["b", "unknown"]) await s.queue.cancel(key, { connection });
      });
      const jobs = await s.receive(2);
      assert.deepEqual(jobs.map(({ id, data, partition, headers }) => [id, data, partition, headers]).sort(), [
        ["dated", "dated", "Default", { trace: "t", by: "client" }],
        ["new", "new", "p", { trace: "t", by: "call" }],
      ]);
      assert.ok(jobs.every((job) => job.createdAt >= runAt));
      assert.deepEqual(await timers(s), []);
    });

    scenario(`a job's key and a schedule's name never change each other's timer ${path}`, async (s) => {
      await s.queue.schedule("report", "0 3 1 1 *", "yearly");
      await within((connection) => s.queue.push(1, { key: "trial", ...HOUR, connection }));
      await assert.rejects(within((connection) => s.queue.push(1, { key: "report", ...HOUR, connection })), /names a schedule/);
      await assert.rejects(within((connection) => s.queue.cancel("report", { connection })), /names a schedule/);
      await assert.rejects(s.queue.schedule("trial", "0 3 1 1 *", "yearly"), /names a delayed job/);
      await assert.rejects(s.queue.unschedule("trial"), /names a delayed job/);
      assert.deepEqual((await timers(s)).map((timer) => [timer.timerKey, "repeat" in timer]), [["report", true], ["trial", false]]);
    });
  }

  scenario("a repeated request does not double a keyed job, but a second call with its id counts", async (s) => {
    await s.proxy();
    const push = () => s.queue.push(1, { id: "same", key: "k", delayMs: 0 });
    await push();
    await s.until(async () => (await timers(s)).length === 0);
    const { results } = await admin.request("POST", "/api/v1/timers", s.seen("timers")[0].body);
    await push();
    assert.deepEqual([results[0].status, (await s.receive(2)).length], ["repeated", 2]);
  });

  scenario("the last of concurrent pushes with one key wins, even if the first is retried", async (s) => {
    await s.proxy(() => s.requests.length === 1 && [502, ""]);
    await Promise.all([..."abc"].map((id) => s.queue.push(1, { id, key: "k", ...HOUR })));
    assert.deepEqual(
      (await timers(s)).map((timer) => timer.txn),
      ["c"],
    );
  });

  scenario("a running job can push its successor under its own key", async (s) => {
    await s.queue.push(1, { key: "k", runAt: new Date(0) });
    s.work((job) => job.ackAndPush(s.queue.message(2, { id: "next", key: "k", ...HOUR })));
    await s.until(async () => (await timers(s))[0]?.txn === "next");
    await s.settle();
    assert.deepEqual(
      (await timers(s)).map((timer) => timer.timerKey),
      ["k"],
    );
  });

  scenario("an invalid time or key is refused", async (s) => {
    for (const options of [
      { runAt: "tomorrow" },
      { runAt: new Date(NaN) },
      { runAt: new Date(), ...HOUR },
      { key: "", ...HOUR },
    ]) {
      await assert.rejects(s.queue.push(1, options), { name: "TypeError", message: /runAt|key/ });
    }
  });

  scenario("keyed jobs share requests and keep their date, and an invalid one fails alone", async (s) => {
    const runAt = new Date(Date.now() + HOUR.delayMs);
    await s.proxy();
    await s.queue.pushMany(Array.from({ length: 300 }, (_, data) => ({ data, key: `k${data}`, runAt })));
    assert.equal(s.seen("timers").length, 2);
    const pushes = [runAt, new Date("2999-01-01"), runAt].map((date, data) => s.queue.push(data, { key: `later${data}`, runAt: date }));
    assert.deepEqual((await Promise.allSettled(pushes)).map((push) => push.status), ["fulfilled", "rejected", "fulfilled"]);
    const { rows } = await admin.request("GET", `/api/v1/timers/${s.name}?limit=1000`);
    assert.deepEqual([rows.length, [...new Set(rows.map((row) => Date.parse(row.deliverAt)))]], [302, [runAt.getTime()]]);
  });

  scenario("keyed jobs with the same delay keep the order of one call", async (s) => {
    const numbers = [...Array(30).keys()];
    await s.queue.pushMany(numbers.map((data) => ({ data, key: `k${(data * 7) % 30}`, delayMs: 50 })));
    assert.deepEqual((await s.receive(30)).map((job) => job.data), numbers);
  });
});
