import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { makeJob } from "regent-client/testing";
import { admin, onBothKinds, pool, scenario, transaction } from "./scenario.mjs";

const idsOf = (jobs) => jobs.map((job) => job.id);

describe("ackBatch", { concurrency: true }, () => {
  onBothKinds("one statement completes jobs of several partitions and leases", async (s) => {
    const statements = [];
    await s.proxy();
    await s.push("a1", "a2", "b1");
    const handler = (jobs) =>
      transaction((client) => {
        const query = client.query;
        client.query = (...values) => (statements.push(jobs.length), query.apply(client, values));
        return s.regent.ackBatch(jobs.toReversed(), client).finally(() => delete client.query);
      });
    s.workBatch(handler, { size: 5, waitMs: 600_000 });
    await s.until(() => s.seen("pop").length > 1);
    await s.push("c1", "c2");
    await s.settle();
    assert.deepEqual([statements, s.acks], [[5], []]);
  });

  onBothKinds("jobs run again after a silent rollback", async (s) => {
    const committed = [];
    await s.push("a1", "a2", "b1");
    const handler = async (jobs) => {
      const commits = jobs[0].attempt > 1 || committed.length > 0;
      await transaction((client) => s.regent.ackBatch(jobs, client), commits ? "COMMIT" : "ROLLBACK");
      if (commits) committed.push(...idsOf(jobs));
    };
    s.workBatch(handler, { leaseSeconds: 6 });
    await s.settle();
    await s.until(() => committed.length >= 3);
    assert.deepEqual(committed.sort(), ["a1", "a2", "b1"]);
  });

  onBothKinds("a batch that throws before its ack is halved", async (s) => {
    const committed = [];
    await s.push("a1", "a2", "a3", "a4", "b1");
    s.workBatch(async (jobs) => {
      assert.ok(!idsOf(jobs).includes("a3"), "bad row");
      await transaction((client) => s.regent.ackBatch(jobs, client));
      committed.push(...idsOf(jobs));
    });
    await s.settle({ a3: /bad row/ });
    await s.until(() => committed.length >= 4);
    assert.deepEqual(committed.sort(), ["a1", "a2", "a4", "b1"]);
  });

  onBothKinds("a refused batch completes no job, even if the handler swallows the error", async (s) => {
    await s.queue.declare({ retryLimit: 0 });
    await s.push("a", "b");
    s.workBatch(async (jobs) => {
      jobs.find((job) => job.id === "b")?.fail(new Error("bad row"));
      await transaction((client) => s.regent.ackBatch(jobs, client)).catch(() => {});
    }, { size: 2, waitMs: 600_000 });
    await s.settle({ a: /did not commit/, b: /bad row/ });
  });

  scenario("it needs a transaction", async (s) => {
    await s.queue.declare({ retryLimit: 0 });
    await s.push("a");
    s.workBatch(async (jobs) => {
      await assert.rejects(s.regent.ackBatch(jobs, pool), /is a pool/);
      const client = await pool.connect();
      await s.regent.ackBatch(jobs, client).finally(() => client.release());
    });
    await s.settle({ a: /not in a transaction/ });
  });

  const ways = {
    "in one transaction": async (s, jobs) =>
      transaction(async (client) => {
        await s.regent.ackBatch(jobs.slice(0, 2), client);
        await jobs[2].ack(client);
        await s.regent.ackBatch(jobs.slice(3), client);
      }),
    "in concurrent transactions": (s, jobs) =>
      Promise.all([jobs.slice(0, 2), jobs.slice(2)].map(async (part, index) => {
        if (index > 0) await s.until(() => jobs[0].ownAck !== "none");
        await transaction((client) => s.regent.ackBatch(part, client).then(() => client.query("SELECT pg_sleep(0.3)")));
      })),
  };
  for (const [way, ack] of Object.entries(ways)) {
    scenario(`a partition can be acknowledged in parts (${way})`, async (s) => {
      let calls = 0;
      await s.push("a1", "a2", "a3", "a4");
      s.workBatch((jobs) => (calls++, ack(s, jobs)));
      await s.settle();
      assert.deepEqual([calls, s.warnings], [1, []]);
    });
  }

  const gaps = {
    skipped: () => {},
    "rolled back": (s, job) => transaction((other) => s.regent.ackBatch([job], other), "ROLLBACK"),
    "rolled back to a savepoint": async (s, job, client) => {
      await client.query("SAVEPOINT part");
      await s.regent.ackBatch([job], client);
      await client.query("ROLLBACK TO part");
    },
  };
  for (const [gap, leave] of Object.entries(gaps)) {
    scenario(`it completes no earlier job that was ${gap}`, async (s) => {
      const [committed, reasons] = [[], []];
      await s.push("a1", "a2", "a3");
      s.workBatch(async (jobs) => {
        const rest = reasons.length === 0 ? jobs.slice(1) : jobs;
        await transaction(async (client) => {
          if (rest !== jobs) await leave(s, jobs[0], client);
          await s.regent.ackBatch(rest, client);
        }).catch((error) => Promise.reject((reasons.push(error.reason), error)));
        committed.push(...idsOf(rest));
      });
      await s.settle();
      await s.until(() => committed.length >= 3);
      assert.deepEqual([reasons, committed], [["ack_rejected"], ["a1", "a2", "a3"]]);
    });
  }

  test("it accepts the jobs of a test", async () => {
    const jobs = [makeJob(1), makeJob(2)];
    await admin.ackBatch(jobs, undefined);
    assert.ok(jobs.every((job) => job.acknowledged));
  });
});
