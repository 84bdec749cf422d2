// One run of load-tests/clients in Node.js. Arguments: the system and the number of jobs.
import { setTimeout as sleep } from "node:timers/promises";
import { createPostgresBackend, Queue, runMigrations, Worker } from "bullmq";
import { Logger, makeWorkerUtils, run } from "graphile-worker";
import pg from "pg";
import { PgBoss } from "pg-boss";
import { Regent } from "regent-client";

const jobs = Number(process.argv[3]);
const connectionString = process.env.DATABASE_URL;
const database = new pg.Pool({ connectionString });
const hasRows = async (source) => (await database.query(`SELECT FROM ${source} LIMIT 1`)).rowCount > 0;
const batchOf = (item) => Array(1000).fill(item);
let handled = 0;

// BullMQ's manual advises removing completed jobs, which also keeps its tables small.
async function bullmq(connection, concurrency, backend) {
  const queue = new Queue("empty", { connection }, backend);
  await queue.waitUntilReady();
  return {
    push: () => queue.addBulk(batchOf({ name: "empty", data: {}, opts: { removeOnComplete: true } })),
    work: () => new Worker("empty", async () => void handled++, { connection, concurrency }, backend),
    isBusy: async () => (await queue.getJobCountByTypes("waiting", "active")) > 0,
  };
}

// The manual calls a concurrency of 100 to 300 standard. With `appendfsync always`, concurrent jobs also share their flushes.
const bullmqOnRedis = () => bullmq({ host: "127.0.0.1", port: Number(process.env.REDIS_PORT) }, 200);

const systems = {
  async "regent-node"() {
    const regent = new Regent();
    const queue = regent.queue(crypto.randomUUID());
    await queue.declare({ ordered: false });
    return {
      push: () => queue.pushMany(batchOf({ data: {} })),
      work: () => queue.work(async () => void handled++, { concurrency: 24 }),
      isBusy: async () => (await regent.request("GET", `/api/v1/resources/queues/${queue.name}/depth`)).pending > 0,
    };
  },

  "bullmq-redis-always": bullmqOnRedis,
  "bullmq-redis-everysec": bullmqOnRedis,

  // The manual measures a concurrency of 8 to 32, and advises a pool that covers it.
  async "bullmq-postgres"() {
    const connection = await database.connect();
    await runMigrations(connection);
    connection.release();
    return bullmq({ connectionString, max: 25 }, 24, createPostgresBackend);
  },

  // Large batches that follow each other without a polling delay. One call of the handler takes a whole batch.
  async "pg-boss"() {
    const boss = await new PgBoss({ connectionString }).start();
    await boss.createQueue("empty");
    const options = { batchSize: 1000, localConcurrency: 4, burstWhenBatchFull: true, pollingIntervalSeconds: 0.5 };
    return {
      push: () => boss.insert("empty", batchOf({ data: {} })),
      work: () => boss.work("empty", options, async (batch) => void (handled += batch.length)),
      isBusy: () => hasRows("pgboss.job WHERE name = 'empty' AND state < 'completed'"),
    };
  },

  // The settings of https://worker.graphile.org/docs/performance, without a log line per job.
  async "graphile-worker"() {
    process.env.NO_LOG_SUCCESS = "1";
    const logger = new Logger(() => () => {});
    const utilities = await makeWorkerUtils({ connectionString, logger });
    await utilities.migrate();
    const worker = { concurrentJobs: 24, maxPoolSize: 25, localQueue: { size: 500 }, completeJobBatchDelay: 0, failJobBatchDelay: 0 };
    return {
      push: () => utilities.addJobs(batchOf({ identifier: "empty", payload: {} })),
      work: () => run({ connectionString, logger, preset: { worker }, taskList: { empty: async () => void handled++ } }),
      isBusy: () => hasRows("graphile_worker._private_jobs"),
    };
  },
};

async function seconds(phase) {
  const began = performance.now();
  await phase();
  return (performance.now() - began) / 1000;
}

const system = await systems[process.argv[2]]();
const push = await seconds(async () => {
  for (let pushed = 0; pushed < jobs; pushed += 1000) await system.push();
});
// Without statistics, PostgreSQL can choose poor plans for a peer's new tables.
await database.query("ANALYZE");
const work = await seconds(async () => {
  void system.work();
  while (handled < jobs || (await system.isBusy())) await sleep(10);
});
if (handled !== jobs) throw new Error(`${handled} of ${jobs} jobs ran`);
process.stdout.write(`${JSON.stringify({ push, work })}\n`, () => process.exit());
