import assert from "node:assert/strict";
import { describe } from "node:test";
import { DeadLetter } from "regent-client";
import { aborted, LONG_SECONDS, never, onBothKinds, scenario } from "./scenario.mjs";

const idsOf = (jobs) => jobs.map((job) => job.id).join(" ");
const LONG_WAIT = { size: 3, waitMs: LONG_SECONDS * 1000 };

describe("batches", { concurrency: true }, () => {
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

  onBothKinds("a batch that loses its lease completes nothing", async (s) => {
    const runs = [];
    await s.queue.declare({ retryLimit: 0 });
    await s.proxy(({ route }) => route === "lease" && runs.length === 2 && !runs[0].signal.aborted && [502, ""]);
    await s.push("a1", "a2");
    s.workBatch((jobs) => runs.push(...jobs) <= 2 && Promise.all(jobs.map(aborted)), { leaseSeconds: 4 });
    await s.settle();
    assert.equal(idsOf(runs.slice(0, 4)), "a1 a2 a1 a2");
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
