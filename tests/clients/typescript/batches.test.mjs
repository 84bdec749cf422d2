import assert from "node:assert/strict";
import { describe } from "node:test";
import { DeadLetter } from "regent-client";
import { aborted, LONG_SECONDS, never, onBothKinds, scenario } from "./scenario.mjs";

const idsOf = (jobs) => jobs.map((job) => job.id).join(" ");
const LONG_WAIT = { size: 3, waitMs: LONG_SECONDS * 1000 };

describe("batches", { concurrency: true }, () => {
  onBothKinds("a batch waits until it is full, and keeps its leases meanwhile", async (s) => {
    const batches = [];
    await s.proxy();
    await s.push("a");
    s.workBatch((jobs) => batches.push(idsOf(jobs)), { ...LONG_WAIT, leaseSeconds: 9 });
    await s.until(() => s.seen("lease").length > 0);
    await s.push("b1", "b2", "b3", "b4", "b5");
    await s.settle();
    assert.deepEqual(batches, ["a b1 b2", "b3 b4 b5"]);
  });

  for (const options of [{ waitMs: 300 }, { untilEmpty: true }]) {
    onBothKinds(`a batch that is not full starts with ${JSON.stringify(options)}`, async (s) => {
      const batches = [];
      await s.push("a1", "a2", "a3", "a4");
      const around = (jobs, run) => batches.push(idsOf(jobs)) && run();
      s.workBatch(() => {}, { ...LONG_WAIT, ...options, around });
      await s.settle();
      assert.deepEqual(batches, ["a1 a2 a3", "a4"]);
    });
  }

  onBothKinds("single jobs fail, and only an ordered partition repeats the later ones", async (s) => {
    const batches = [];
    await s.queue.declare({ retryLimit: 0 });
    await s.push("a1", "a2", "a3", "a4", "a5");
    s.queue = s.regent.queue(s.name, (data) => (data === "a4" ? assert.fail("malformed") : data));
    s.workBatch((jobs) => batches.push(idsOf(jobs)) && jobs.find((job) => job.id === "a2")?.fail(new DeadLetter("hopeless")));
    await s.settle({ a2: /hopeless/, a4: /malformed/ });
    assert.deepEqual(batches, s.ordered ? ["a1 a2 a3", "a3", "a5"] : ["a1 a2 a3 a5"]);
  });

  onBothKinds("a job that makes its batch throw becomes a dead letter alone", async (s) => {
    await s.queue.declare({ retryLimit: 1 });
    await s.push("a1", "a2", "a3", "a4", "b1");
    s.workBatch((jobs) => assert.doesNotMatch(idsOf(jobs), /a3/));
    await s.settle({ a3: /AssertionError/ });
  });

  for (const [name, fault] of Object.entries({ "throws with halve: false": () => assert.fail("down"), hangs: never })) {
    onBothKinds(`a batch that ${name} runs again`, async (s) => {
      const runs = [];
      await s.push("a1", "a2");
      const options = { timeoutSeconds: 0.2, halve: fault === never };
      s.workBatch((jobs) => runs.push(...jobs.map((job) => `${job.id} ${job.failures}`)) <= 2 && fault(), options);
      await s.settle();
      assert.deepEqual([runs.sort(), s.warned(/failed/)], [["a1 0", "a1 1", "a2 0", s.ordered ? "a2 0" : "a2 1"], 1]);
    });
  }

  onBothKinds("a shutdown hands back the running batch and the one that is filling", async (s) => {
    let running;
    await s.queue.declare({ retryLimit: 0 });
    await s.proxy();
    await s.push("a1", "a2", "a3");
    s.workBatch((jobs) => never((running = jobs)), { ...LONG_WAIT, concurrency: 2 });
    await s.until(() => running);
    await s.push("b");
    await s.until(() => s.seen("pop").length > 2);
    await s.stop();
    assert.ok(running.every((job) => job.signal.aborted));
    const attempts = Object.fromEntries((await s.receive(4)).map((job) => [job.id, job.attempt]));
    assert.deepEqual([attempts.a1, attempts.b], [2, 1]);
  });

  onBothKinds("a batch that loses its lease completes nothing", async (s) => {
    const runs = [];
    await s.queue.declare({ retryLimit: 0 });
    await s.proxy(({ route }) => route === "lease" && runs.length === 2 && !runs[0].signal.aborted && [502, ""]);
    await s.push("a1", "a2");
    s.workBatch((jobs) => runs.push(...jobs) <= 2 && Promise.all(jobs.map(aborted)), { leaseSeconds: 4 });
    await s.settle();
    assert.equal(idsOf(runs.slice(0, 4)), "a1 a2 a1 a2");
  });

  onBothKinds("a job that waits for earlier ones never shares their batch", async (s) => {
    const batches = [];
    await s.queue.pushMany(["a1", "a2", "a-summary"].map((id) => ({ id, data: id, waitForEarlier: id === "a-summary" })));
    s.workBatch((jobs) => batches.push(jobs.map((job) => `${job.id} ${job.attempt}`)));
    await s.settle();
    assert.deepEqual([batches.flat().length, batches.at(-1)], [3, ["a-summary 1"]]);
  });

  scenario("jobs with the same id all run", async (s) => {
    const runs = [];
    await s.queue.declare({ dedupWindowSeconds: 0 });
    for (const id of ["a", "ab", "a"]) await s.push(id);
    s.workBatch((jobs) => runs.push(...jobs), LONG_WAIT);
    await s.settle();
    assert.equal(idsOf(runs), "a ab a");
  });
});
