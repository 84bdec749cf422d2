import assert from "node:assert/strict";
import { describe } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { aborted, LONG_SECONDS, never, onBothKinds, scenario, transaction } from "./scenario.mjs";

const block = (ms) => `Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ${ms})`;

describe("time", { concurrency: true }, () => {
  onBothKinds("a handler that hangs fails at the time limit, and can no longer acknowledge", async (s) => {
    const jobs = {};
    await s.queue.declare({ retryLimit: 0 });
    await s.push("a-hangs", "a-listens", "a-next");
    s.work((job) => ({ "a-hangs": never, "a-listens": aborted })[(jobs[job.id] = job).id]?.(job), { timeoutSeconds: 0.2 });
    await s.settle({ "a-hangs": /time limit/, "a-listens": /timed out/ });
    assert.equal(s.warned(/abandoned/), 1);
    await assert.rejects(jobs["a-hangs"].ackAndPush(), { name: "JobTimeoutError" });
    await assert.rejects(
      transaction((client) => jobs["a-hangs"].ack(client)),
      { name: "JobTimeoutError" },
    );
  });

  scenario("too many abandoned handlers stop the worker", async (s) => {
    await s.push(..."abcd");
    await assert.rejects(s.work(never, { timeoutSeconds: 0.01, concurrency: 4 }), /11 abandoned handlers/);
  });

  onBothKinds("a job that blocks past its lease pauses its ordered partition, or becomes a dead letter", async (s) => {
    await s.push("a");
    s.spawn(`await queue.work(() => ${block(1500)}, { group: "g", leaseSeconds: 1 })`);
    if (!s.ordered) return s.settle({ a: /maxDeliveries.* 5 / });
    await s.until(async () => (await s.queue.status("a", { partition: "a" })).groups[0]?.waitsFor === "paused");
    assert.equal((await s.depth()).pending, 1);
  });

  onBothKinds("short blocking jobs that together outlast their lease run once", async (s) => {
    const ids = [..."abcdefghijklmnopqrstuvwxyz"];
    await s.push(...ids);
    const handler = `async (job) => { await null; console.log(job.id); ${block(500)} }`;
    const child = s.spawn(`await queue.work(${handler}, { group: "g", leaseSeconds: 12, concurrency: 26 })`);
    await s.settle();
    assert.deepEqual(child.lines.sort(), ids);
  });

  scenario("short blocking jobs leave another queue's worker its lease", async (s) => {
    await s.push("a");
    await s.regent.queue(`${s.name}.2`).pushMany(Array.from({ length: 26 }, (_, data) => ({ data, partition: `${data}` })));
    const blocking = `regent.queue(queue.name + ".2").work(() => ${block(500)}, { concurrency: 26, leaseSeconds: 600, untilEmpty: true })`;
    const child = s.spawn(`await queue.work((job) => console.log(job.id) ?? ${blocking}, { group: "g", leaseSeconds: 12 })`);
    await s.settle();
    assert.deepEqual(child.lines, ["a"]);
  });

  scenario("a second Ctrl-C ends the process", async (s) => {
    await s.push("a");
    const child = s.spawn(`await queue.work(() => new Promise(() => console.log("started")), { shutdownSeconds: ${LONG_SECONDS} })`);
    await s.until(() => child.lines.length > 0);
    child.kill("SIGINT");
    await sleep(500);
    assert.equal(child.signalCode, null);
    await s.until(() => !child.kill("SIGINT"));
    assert.deepEqual(await child.ended, [null, "SIGINT"]);
  });

  for (const method of ["work", "workBatch"]) {
    scenario(`a wrapper of ${method} sees the time limit as a failure, and cannot start the handler again`, async (s) => {
      const [seen, runs] = [[], []];
      await s.queue.declare({ retryLimit: 0 });
      await s.push("hangs", "listens");
      const around = (_, run) => run().catch(run).then(() => seen.push("success"), (error) => seen.push(error.name));
      const handler = (job) => runs.push(job.id) && (job.id === "hangs" ? never() : aborted(job));
      s.work((work) => handler([work].flat()[0]), { timeoutSeconds: 0.2, around, ...(method === "workBatch" && { size: 1 }) }, method);
      await s.settle({ hangs: /time limit/, listens: /time limit/ });
      assert.deepEqual([seen, runs.length, s.warned(/abandoned/)], [["JobTimeoutError", "JobTimeoutError"], 2, 1]);
    });
  }

  scenario("pushes, retries and workers run under fake timers", async (s) => {
    const url = await s.proxy(({ route }) => s.seen(route).length === 1 && [502, ""]);
    const child = s.spawn(`
      (await import("node:test")).mock.timers.enable();
      const faked = new Regent({ url: "${url}" }).queue(queue.name);
      console.log((await faked.push(1)).id.length);
      const handler = ([job]) => job.failures || job.fail(new Error("once"));
      console.log(await faked.workBatch(handler, { group: "g", untilEmpty: true, retryDelaysMs: [], waitMs: 10, timeoutSeconds: 60 }));`);
    assert.deepEqual([await child.ended, child.lines, (await s.depth()).pending], [[0, null], ["36", "empty"], 0]);
  });
});
