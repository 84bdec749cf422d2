import assert from "node:assert/strict";
import { describe } from "node:test";
import { DeadLetter, RetryLater } from "regent-client";
import { admin, LONG_SECONDS, never, onBothKinds, scenario, transaction } from "./scenario.mjs";

const idsOf = (jobs) => jobs.map((job) => job.id).join(" ");
const numbered = (count, letter = "a") => Array.from({ length: count }, (_, n) => `${letter}${n + 1}`);
const has = (jobs, id) => jobs.some((job) => job.id === id);

function raise(error) {
  throw error;
}

describe("a batch that throws", { concurrency: true }, () => {
  onBothKinds("it runs again in halves and in order, and DeadLetter buries only the job that throws alone", async (s) => {
    const calls = [];
    await s.push(...numbered(8));
    s.workBatch((jobs) => calls.push(idsOf(jobs)) && has(jobs, "a3") && raise(new DeadLetter("invalid")));
    await s.settle({ a3: /invalid/ });
    const rest = s.ordered ? ["a4 a5 a6 a7 a8"] : ["a4", "a5 a6 a7 a8"];
    assert.deepEqual(calls, [numbered(8).join(" "), "a1 a2 a3 a4", "a1 a2", "a3 a4", "a3", ...rest]);
    assert.deepEqual([s.warned(/in halves.*invalid/), s.warned(/failed/)], [1, 1]);
  });

  onBothKinds("each half gets its jobs as they were delivered", async (s) => {
    const seen = new Set();
    const nested = JSON.parse("[".repeat(900) + "]".repeat(900));
    await s.queue.pushMany([1, 2, 3, 4].map(() => ({ data: { items: [{ cents: 2n ** 62n + 1n }], nested }, headers: { by: "shop" } })));
    s.queue = s.regent.queue(s.name, (data) => data.items.pop());
    s.workBatch((jobs) => {
      for (const job of jobs) seen.add(`${job.data.cents++} ${job.headers.by} ${job.attempt} ${job.failures}`) && delete job.headers.by;
      assert.equal(jobs.length, 1);
    });
    await s.settle();
    assert.deepEqual([...seen], [`${2n ** 62n + 1n} shop 1 0`]);
  });

  onBothKinds("after an outage, the backlog still runs in batches, and each partition in order", async (s) => {
    const [stored, failed, ids] = [[], new Set(), [..."abcdefgh"].flatMap((letter) => numbered(25, letter))];
    let inserts = 0;
    await s.push(...ids);
    const insert = (jobs) => {
      if (failed.size < 4) assert.fail(jobs.length === 1 && failed.add(jobs[0].id) ? "down" : "still down");
      inserts++;
      stored.push(...jobs.map((job) => job.id));
    };
    s.workBatch(insert, { size: 200, retryDelaysMs: [50] });
    await s.settle();
    assert.deepEqual(s.ordered ? stored.toSorted((a, b) => a[0].localeCompare(b[0])) : stored.toSorted(), s.ordered ? ids : ids.toSorted());
    assert.ok(inserts < 25, `${inserts} inserts`);
  });

  scenario("the worker waits longer after each job that fails, and hands no half back meanwhile", async (s) => {
    const times = [];
    await s.push(..."abcdefghij");
    const handler = (jobs) => assert.fail(jobs.length === 1 ? `job ${times.push(performance.now())}` : "batch");
    await s.workBatch(handler, { untilEmpty: true, retryDelaysMs: [LONG_SECONDS * 1000] });
    assert.equal(times.length, 10);
    assert.ok(times[9] - times[0] > 3000);
    assert.equal(s.warned(/rejected|interrupted/), 0);
  });

  scenario("a job that has failed runs alone, and the rest of its partition as a batch", async (s) => {
    const calls = [];
    await s.push(...numbered(5));
    s.workBatch((jobs) => calls.push(idsOf(jobs)) === 1 && jobs[0].fail(new Error("once")));
    await s.settle();
    assert.deepEqual(calls.slice(1), ["a1", "a2 a3 a4 a5"]);
  });

  for (const [name, queue, worker] of [
    ["retryLimit: 0", { retryLimit: 0 }, {}],
    ["halve: false", {}, { halve: false }],
  ]) {
    onBothKinds(`with ${name}, it is not halved`, async (s) => {
      const calls = [];
      await s.queue.declare(queue);
      await s.push("a", "b", "c");
      s.workBatch((jobs) => calls.push(jobs.length) && raise(new DeadLetter("all")), worker);
      await s.settle({ a: /all/, b: /all/, c: /all/ });
      assert.deepEqual(calls, [3]);
    });
  }

  onBothKinds("in a namespace, the jobs of a queue without retries do not run again", async (s) => {
    const [once, again] = ["once", "again"].map((name) => admin.queue(`${s.name}.${name}`));
    const calls = [];
    await Promise.all([once.declare({ ordered: s.ordered, retryLimit: 0 }), again.declare({ ordered: s.ordered })]);
    for (const queue of [once, again]) await queue.pushMany([{ data: queue === once }, { data: queue === once }]);
    const handler = (jobs) => assert.ok(calls.push(jobs.map((job) => job.data)) > 1);
    await s.regent.namespace(s.name).workBatch(handler, s.options({ untilEmpty: true, size: 4, waitMs: LONG_SECONDS * 1000 }));
    const dead = async (queue) => (await admin.request("GET", `/api/v1/dlq?queue=${queue.name}`)).messages.length;
    assert.deepEqual([calls[0].length, calls.slice(1, 3), await dead(once) > 0, await dead(again)], [4, [[false], [false]], true, 0]);
  });

  onBothKinds("RetryLater postpones all of its jobs", async (s) => {
    const calls = [];
    await s.push("a", "b", "c");
    await s.workBatch((jobs) => calls.push(jobs.length) && raise(new RetryLater(LONG_SECONDS * 1000)), { untilEmpty: true });
    assert.deepEqual([calls, (await s.depth()).pending], [[3], 3]);
  });

  onBothKinds("a job that was given to job.fail keeps that error, and is in no half", async (s) => {
    const calls = [];
    await s.push(...numbered(4));
    s.workBatch((jobs) => {
      if (calls.push(idsOf(jobs)) > 1) return;
      jobs[2].fail(new DeadLetter("its own"));
      throw new Error("of the batch");
    });
    await s.settle({ a3: /its own/ });
    assert.deepEqual(calls.slice(1), s.ordered ? ["a1", "a2", "a4"] : ["a1 a2", "a4"]);
  });

  onBothKinds("tasks that an earlier call has left running can neither fail nor complete a job", async (s) => {
    const [calls, refusals] = [[], []];
    await s.push(...numbered(4));
    s.workBatch(async (jobs) => {
      if (calls.push(jobs) === 1) throw new Error("first call");
      for (const job of calls.slice(0, -1).flat()) job.fail(new DeadLetter("late"));
      await transaction((client) => calls[0][0].ack(client)).catch((error) => refusals.push(error.message));
    });
    await s.settle();
    assert.deepEqual(calls.slice(1).map(idsOf), ["a1 a2", "a3 a4"]);
    assert.equal(refusals.filter((text) => /runs again/.test(text)).length, 2);
    assert.deepEqual(calls.map((jobs) => jobs.filter((job) => job.signal.aborted).length), [4, 0, 0]);
  });

  onBothKinds("after the handler's own acks, DeadLetter still buries only its job", async (s) => {
    await s.push(...numbered(4));
    s.workBatch((jobs) =>
      transaction(async (client) => {
        for (const job of jobs) await (job.id === "a3" ? raise(new DeadLetter("invalid")) : job.ack(client));
      }),
    );
    await s.settle({ a3: /invalid/ });
  });

  for (const [name, shutdownSeconds] of Object.entries({ ends: LONG_SECONDS, hangs: 0 })) {
    onBothKinds(`a shutdown hands back the halves that wait behind one that ${name}`, async (s) => {
      let stopped;
      await s.push("a1", "a2", "b1", "b2");
      const handler = (jobs) => {
        assert.equal(jobs.length, 2);
        stopped = s.stop();
        return name === "hangs" && never();
      };
      assert.equal(await s.workBatch(handler, { shutdownSeconds }), "stopped");
      await stopped;
      const jobs = await s.receive(2);
      assert.deepEqual(
        jobs.map((job) => [job.attempt > 1 || s.ordered, job.failures]),
        Array(name === "hangs" ? 4 : 2).fill([true, 0]),
      );
    });
  }
});
