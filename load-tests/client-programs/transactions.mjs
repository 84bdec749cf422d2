// One run of `load-tests/clients --in-transactions` in Node.js. Arguments: the system, the jobs per second or 0 for full load, and the
// seconds of each phase. It prints a line after each phase, and then runs until it is killed.
import { setTimeout as sleep } from "node:timers/promises";
import { Logger, run } from "graphile-worker";
import pg from "pg";
import { PgBoss } from "pg-boss";
import { Regent } from "regent-client";

const [rate, ...phases] = process.argv.slice(3).map(Number);
const connectionString = process.env.DATABASE_URL;
const PRODUCERS = rate ? 1 : 8;
const database = new pg.Pool({ connectionString, max: PRODUCERS + 10, idleTimeoutMillis: 0 });
const hasRows = async (source) => (await database.query(`SELECT FROM ${source} LIMIT 1`)).rowCount > 0;
let delays = [];

async function handle({ at }) {
  const delay = performance.now() - at;
  await database.query("INSERT INTO done VALUES (1)");
  delays.push(delay);
}

// Each starts its worker, with the settings of jobs.mjs.
const systems = {
  async "regent-node"() {
    const regent = new Regent();
    const queue = regent.queue(crypto.randomUUID());
    await queue.declare({ ordered: false });
    void queue.work((job) => handle(job.data), { concurrency: 24 });
    return {
      push: (connection, data) => queue.push(data, { connection }),
      isBusy: async () => (await regent.request("GET", `/api/v1/resources/queues/${queue.name}/depth`)).pending > 0,
    };
  },

  // Notifications shorten the delay, but serialise the producers' commits.
  "pg-boss-notified": () => systems["pg-boss"](true),

  async "pg-boss"(notify = false) {
    const boss = await new PgBoss({ connectionString, useListenNotify: notify }).start();
    await boss.createQueue("jobs", { notify });
    // A notification wakes every worker, and the handler runs a batch concurrently anyway.
    const options = { batchSize: 1000, localConcurrency: notify ? 1 : 4, burstWhenBatchFull: true, pollingIntervalSeconds: 0.5 };
    await boss.work("jobs", options, async (batch) => void (await Promise.all(batch.map((job) => handle(job.data)))));
    return {
      push: (connection, data) => boss.send("jobs", data, { db: { executeSql: (text, values) => connection.query(text, values) } }),
      isBusy: () => hasRows("pgboss.job WHERE name = 'jobs' AND state < 'completed'"),
    };
  },

  async "graphile-worker"() {
    process.env.NO_LOG_SUCCESS = "1";
    const worker = { concurrentJobs: 24, maxPoolSize: 25, localQueue: { size: 500 }, completeJobBatchDelay: 0, failJobBatchDelay: 0 };
    await run({ connectionString, logger: new Logger(() => () => {}), preset: { worker }, taskList: { jobs: handle } });
    return {
      push: (connection, data) => connection.query("SELECT graphile_worker.add_job('jobs', $1)", [data]),
      isBusy: () => hasRows("graphile_worker._private_jobs"),
    };
  },
};

/** Returns the number of jobs that it has pushed. */
async function produce(connection, until) {
  let pushed = 0;
  for (let due = performance.now(); performance.now() < until; pushed++) {
    await connection.query("BEGIN");
    await connection.query("INSERT INTO orders VALUES (1)");
    await system.push(connection, { at: performance.now() });
    await connection.query("COMMIT");
    if (rate) await sleep(Math.max((due += 1000 / rate) - performance.now(), 0));
  }
  return pushed;
}

await database.query("DROP TABLE IF EXISTS orders, done; CREATE TABLE orders (n int); CREATE TABLE done (n int)");
const system = await systems[process.argv[2]]();
const connections = await Promise.all(Array.from({ length: PRODUCERS }, () => database.connect()));
for (const [phase, seconds] of phases.entries()) {
  const began = performance.now();
  const pushed = await Promise.all(connections.map((connection) => produce(connection, began + seconds * 1000)));
  const jobs = pushed.reduce((sum, count) => sum + count);
  while (delays.length < jobs || (await system.isBusy())) await sleep(10);
  if (delays.length !== jobs) throw new Error(`${delays.length} of ${jobs} jobs ran`);
  const result = { jobs, seconds: (performance.now() - began) / 1000, delay_ms: delays.sort((a, b) => a - b)[jobs >> 1] };
  // Without statistics, PostgreSQL can choose poor plans for a peer's new tables.
  if (phase === 0) await database.query("ANALYZE");
  delays = [];
  console.log(JSON.stringify(result));
}
