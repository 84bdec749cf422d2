import assert from "node:assert/strict";
import { admin, onBothKinds, scenario } from "./scenario.mjs";

const DATA = { text: "'\0é ? $1 :name $$ \\", row: 2n ** 62n + 1n };

/** `transact(body, isolationLevel)` runs a transaction of the library. `pools` are its objects that belong to no transaction. */
export function ormScenarios(name, transact, pools) {
  onBothKinds(`${name}: a push, a cancellation and an ack commit and roll back with the transaction`, async (s) => {
    const received = [];
    await s.queue.push(0, { key: "kept", delayMs: 3_600_000 });
    await s.queue.push(0, { key: "cancelled", delayMs: 3_600_000 });
    await s.push("a");
    s.work(async (job) => {
      if (job.id !== "a") return received.push([job.id, job.data]);
      await transact(async (connection) => {
        await s.queue.cancel(job.attempt === 1 ? "kept" : "cancelled", { connection });
        await s.queue.push(DATA, { id: `attempt ${job.attempt}`, connection });
        await job.ack(connection);
        if (job.attempt === 1) throw new Error("roll back");
      });
    });
    await s.settle();
    await s.until(() => received.length > 0);
    assert.deepEqual(received, [["attempt 2", DATA]]);
    await s.until(async () => (await admin.request("GET", `/api/v1/timers/${s.name}`)).rows.map((row) => row.timerKey).join() === "kept");
  });

  scenario(`${name}: an ack in a batch completes no job whose transaction rolled back`, async (s) => {
    const committed = [];
    const run = async (job) => {
      await transact((connection) => job.ack(connection).then(() => assert.ok(job.id !== "a3" || job.attempt > 1)));
      committed.push(job.id);
    };
    await s.push("a1", "a2", "a3", "a4");
    const handler = async (jobs) => {
      for (const job of jobs) await run(job).catch(() => {});
    };
    await s.workBatch(handler, { untilEmpty: true });
    assert.deepEqual([committed, s.warned(/job a[12] of/)], [["a1", "a2", "a3", "a4"], 0]);
  });

  scenario(`${name}: ackBatch completes a batch, also in parts`, async (s) => {
    await s.push("a1", "a2", "b1");
    const handler = (jobs) => transact(async (connection) => {
      for (const part of [["b1"], ["a1"], ["a2"]]) await s.regent.ackBatch(jobs.filter((job) => part.includes(job.id)), connection);
    });
    await s.workBatch(handler, { untilEmpty: true });
    await s.settle();
    assert.deepEqual(s.warnings, []);
  });

  scenario(`${name}: pools are refused`, async (s) => {
    for (const connection of pools) await assert.rejects(s.queue.push(1, { connection }), /is a pool/);
  });

  scenario(`${name}: a renewal that aborts a REPEATABLE READ transaction names the remedy`, async (s) => {
    await s.queue.declare({ retryLimit: 0 });
    await s.push("a");
    const body = async (job, connection) => {
      await s.queue.cancel("takes the snapshot", { connection });
      await admin.request("POST", `/api/v1/lease/${job.delivery.leaseId}/extend`, { seconds: 900 });
      await job.ack(connection);
    };
    s.work((job) => transact((connection) => body(job, connection), "repeatable read"));
    await s.settle({ a: /READ COMMITTED/ });
  });
}

/** `nest(connection, body)` runs the body in a savepoint. */
export function savepointScenario(name, transact, nest) {
  scenario(`${name}: a push that is not awaited survives the rollback of a later savepoint`, async (s) => {
    const fail = (connection) => s.queue.push("undone", { connection }).then(() => assert.fail("roll back"));
    await transact(async (connection) => {
      for (const data of [1, 2]) await Promise.all([s.queue.push(data, { connection }), assert.rejects(nest(connection, fail), /roll back/)]);
      await s.queue.push(3, { connection });
    });
    assert.deepEqual((await s.receive(1)).map((job) => job.data), [1, 2, 3]);
  });
}

/** No other test may use the library's pool meanwhile, because the late statements would join that test's transaction. */
export function lateStatementsScenario(name, transact) {
  scenario(`${name}: after a rollback, a late push and a late ack fail`, async (s) => {
    const outcomes = [];
    let ended;
    await assert.rejects(transact(async (connection) => (ended = connection) && assert.fail("roll back")), /roll back/);
    await s.push("a");
    const handler = async (job) => {
      if (job.failures > 0) return outcomes.push("retried");
      await s.queue.push(1, { connection: ended }).catch(() => outcomes.push("refused"));
      await job.ack(ended);
    };
    s.work(handler);
    await s.settle();
    assert.deepEqual(outcomes, ["refused", "retried"]);
  });
}
