import assert from "node:assert/strict";
import { describe } from "node:test";
import { onBothKinds, pool, scenario, transaction } from "./scenario.mjs";

describe("acks from SQL", { concurrency: true }, () => {
  onBothKinds("jobs commit after the hashes of their ids are gone", async (s) => {
    await s.queue.pushMany([1, 2, 3].map((data) => ({ data, partition: s.name })));
    const expire = `
      WITH expired AS (UPDATE queen.log_partitions SET txns_start = last_offset + 1 WHERE name = $1 RETURNING id)
      DELETE FROM queen.log_txns WHERE partition_id IN (SELECT id FROM expired)`;
    assert.ok((await pool.query(expire, [s.name])).rowCount > 0);
    s.work((job) => transaction((client) => job.ack(client)), { concurrency: 3 });
    await s.settle();
    assert.equal(s.warned(/failed|rejected/), 0);
  });

  onBothKinds("a job runs again after a silent rollback, even while another job keeps its lease alive", async (s) => {
    const [seen, committed] = [new Set(), []];
    await s.push("a1", "a2", "a3", "b", "slow");
    const handler = async (job) => {
      if (job.id === "slow") return s.until(() => committed.length === 4);
      const commits = seen.has(job.id) || !["a2", "b"].includes(job.id);
      seen.add(job.id);
      await transaction((client) => job.ack(client), commits ? "COMMIT" : "ROLLBACK");
      if (commits) committed.push(job.id);
    };
    s.work(handler, { concurrency: 9, leaseSeconds: 9 });
    await s.settle();
    assert.deepEqual(committed.toSorted(), ["a1", "a2", "a3", "b"]);
    if (s.ordered) assert.ok(committed.indexOf("a2") < committed.indexOf("a3"));
  });

  onBothKinds("a job whose ack failed is not completed, even if the handler swallows the error", async (s) => {
    await s.push("a");
    s.work((job) => transaction((client) => client.query("SELECT 1 / 0").catch(() => job.ack(client))).catch(() => {}));
    await s.settle({ a: /did not commit.*transaction is aborted/ });
  });

  scenario("an error after the commit neither repeats the job nor holds up the next", async (s) => {
    const runs = [];
    await s.push("a1", "a2", "a3");
    s.work((job) => transaction((client) => job.ack(client)).then(() => assert.fail(`run ${runs.push(job.id)}`)), { concurrency: 3 });
    await s.settle();
    await s.until(() => runs.length >= 3);
    assert.deepEqual(runs, ["a1", "a2", "a3"]);
  });

  scenario("a batch's rolled back ack completes neither the jobs before it nor those after it", async (s) => {
    const batches = [];
    await s.push("a1", "a2", "a3");
    s.workBatch((jobs) => batches.push(jobs.map((job) => job.id)) > 1 || transaction((client) => jobs[1].ack(client), "ROLLBACK"));
    await s.settle();
    assert.deepEqual(batches.slice(1).flat(), ["a1", "a2", "a3"]);
  });

  scenario("an ack in a batch cannot complete an earlier job that has failed", async (s) => {
    await s.push("a1", "a2");
    s.workBatch(async (jobs) => {
      jobs.find((job) => job.id === "a1")?.fail(new Error("invalid"));
      await transaction((client) => jobs.at(-1).ack(client));
    });
    await s.settle({ a1: /invalid/ });
  });
});
