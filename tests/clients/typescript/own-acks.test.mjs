import assert from "node:assert/strict";
import { describe } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { DeadLetter } from "regent-client";
import { admin, onBothKinds, pool, scenario, transaction } from "./scenario.mjs";

describe("jobs with the same id", { concurrency: true }, () => {
  const ways = { returning: () => {}, SQL: (job) => transaction((client) => job.ack(client)), ackAndPush: (job) => job.ackAndPush() };
  for (const [way, complete] of Object.entries(ways)) {
    onBothKinds(`they run from one pop, and each has its own outcome (${way})`, async (s) => {
      const runs = [];
      const handle = async (job) => {
        runs.push(job.data);
        if (job.data === 2 && job.failures === 0) throw new Error("once");
        if (job.data === 4) throw new DeadLetter("hopeless");
        await complete(job);
      };
      await s.proxy();
      await s.queue.declare({ dedupWindowSeconds: 0 });
      for (const data of [1, 2, 3, 4, 5, 6]) await s.queue.push(data, { id: "same" });
      s.work(handle, { concurrency: 6 });
      await s.settle({ same: /hopeless/ });
      const { messages } = await admin.request("GET", `/api/v1/dlq?queue=${s.name}`);
      const handedBack = s.acks.filter((ack) => ack.offset === 0 && ack.started === false);
      assert.deepEqual([runs.sort(), messages[0].data, handedBack], [[1, 2, 2, 3, 4, 5, 6], 4, []]);
    });
  }
});

describe("acks from SQL", { concurrency: true }, () => {
  onBothKinds("jobs of one pop all commit after the hashes of their ids are gone", async (s) => {
    await s.proxy();
    await s.queue.pushMany([1, 2, 3, 4, 5, 6].map((data) => ({ data, partition: s.name })));
    const expire = `
      WITH expired AS (UPDATE queen.log_partitions SET txns_start = last_offset + 1 WHERE name = $1 RETURNING id)
      DELETE FROM queen.log_txns WHERE partition_id IN (SELECT id FROM expired)`;
    assert.ok((await pool.query(expire, [s.name])).rowCount > 0);
    s.work((job) => (job.data === 5 ? job.ackAndPush() : transaction((client) => job.ack(client))), { concurrency: 6 });
    await s.settle();
    assert.deepEqual([s.warned(/failed|rejected/), s.seen("pop").filter((pop) => pop.status === 200).length], [0, 1]);
  });

  scenario("the later jobs of a batch do not complete those whose acks were rolled back", async (s) => {
    const batches = [];
    await s.push("a1", "a2", "a3");
    const rollBack = (jobs) => transaction((client) => Promise.all(jobs.map((job) => job.ack(client))), "ROLLBACK");
    s.workBatch((jobs) => batches.push(jobs.map((job) => job.id)) > 1 || rollBack(jobs.slice(0, 2)));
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

  onBothKinds("a batch whose transactions end in reverse order loses no job", async (s) => {
    const committed = [];
    const commit = (job) => transaction((client) => job.ack(client)).then(() => committed.push(job.id));
    await s.push("a1", "a2", "a3");
    const handler = async (jobs) => {
      for (const job of jobs.toReversed()) await commit(job).catch(() => {});
    };
    await s.workBatch(handler, { untilEmpty: true });
    assert.deepEqual(committed, s.ordered ? ["a1", "a2", "a3"] : ["a3", "a2", "a1"]);
  });

  scenario("concurrent calls of ackAndPush in a batch keep their order, even if the first is retried", async (s) => {
    await s.proxy(({ route }) => route === "transaction" && s.seen(route).length <= 1 && [502, ""]);
    const [forwarded, next] = [[], s.regent.queue(`${s.name}.2`)];
    await s.push("a1", "a2", "a3");
    await s.workBatch((jobs) => Promise.all(jobs.map((job) => job.ackAndPush(next.message(job.id)))), { untilEmpty: true });
    await next.work((job) => forwarded.push(job.data), { untilEmpty: true });
    assert.deepEqual(forwarded, ["a1", "a2", "a3"]);
  });

  scenario("an ack in a batch completes no job whose savepoint rolled back", async (s) => {
    const kept = [];
    const run = async (job, client) => {
      await client.query("SAVEPOINT job");
      await job.ack(client);
      assert.ok(job.id !== "a3" || job.attempt > 1);
      kept.push(job.id);
    };
    const runAll = async (jobs, client) => {
      for (const job of jobs) await run(job, client).catch(() => client.query("ROLLBACK TO job"));
    };
    await s.push("a1", "a2", "a3", "a4", "a5");
    await s.workBatch((jobs) => transaction((client) => runAll(jobs, client)), { untilEmpty: true });
    assert.deepEqual([kept, s.warned(/job a[12] of/)], [["a1", "a2", "a3", "a4", "a5"], 0]);
  });

  scenario("an ack in a batch waits to see whether the previous job's transaction commits", async (s) => {
    const kept = [];
    const run = async (job, client, acknowledged) => {
      await job.ack(client).finally(acknowledged);
      await sleep(200);
      assert.ok(job.id !== "a2" || job.attempt > 1);
      kept.push(job.id);
    };
    const handler = async (jobs) => {
      const runs = [];
      for (const job of jobs) await new Promise((next) => runs.push(transaction((client) => run(job, client, next)).catch(next)));
      await Promise.all(runs);
    };
    await s.push("a1", "a2", "a3");
    await s.workBatch(handler, { untilEmpty: true });
    assert.deepEqual(kept, ["a1", "a2", "a3"]);
  });

  scenario("an ack in a batch completes no job whose ackAndPush failed, except for a duplicate", async (s) => {
    const next = s.regent.queue(`${s.name}.2`);
    const forward = (job) => job.ackAndPush(next.message(1, { id: job.id, headers: job.id === "a3" ? { "queen-x": "y" } : {} }));
    await s.queue.declare({ retryLimit: 1 });
    await next.push(1, { id: "a1" });
    await s.push("a1", "a2", "a3", "a4");
    s.workBatch(async (jobs) => {
      const errors = [];
      for (const job of jobs) await forward(job).catch((error) => error.reason === "duplicate" || errors.push(error));
      if (errors.length > 0) throw errors[0];
    });
    await s.settle({ a3: /RequestError|TransactionError/ });
  });

  scenario("a transaction that hangs after its ack holds up no other partition", async (s) => {
    const runs = [];
    const hang = (job) => transaction((client) => job.ack(client).then(() => s.until(() => runs.includes("b3"))), "ROLLBACK");
    await s.push("a");
    s.work((job) => (runs.push(job.id) === 1 ? hang(job) : sleep(100)), { timeoutSeconds: 3 });
    await s.until(() => s.warned(/abandoned/));
    await s.push("b1", "b2", "b3");
    await s.settle();
  });

  onBothKinds("nacks for jobs that may have committed are marked as probes, and their rejection is not logged", async (s) => {
    await s.proxy();
    await s.push("a1", "a2");
    s.work((job) => transaction((client) => job.ack(client)).then(() => assert.equal(job.id, "a1")), { concurrency: 2 });
    await s.until(() => s.acks.some((ack) => ack.transactionId === "a2"));
    await s.stop();
    assert.deepEqual([s.acks.filter((ack) => !ack.probe), s.warned(/rejected/)], [[], 0]);
  });
});
