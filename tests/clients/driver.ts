// Does what a scenario asks with the TypeScript client, and prints events as lines of JSON. driver.py is its counterpart.
import { rejects } from "node:assert/strict";
import { existsSync, readFileSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { DeadLetter, Regent, RetryLater } from "regent-client";
import type { BatchJob, Connection, Job, JobStatus, MessageOptions, QueueOptions } from "regent-client";

interface Task {
  gate?: string;
  seconds?: number;
  throttledUntil?: string;
  fail?: string;
  act?: "crash" | "later" | "dead" | "forward" | "relay" | "subtask";
  sql?: string;
  ack?: "commit" | "rollback" | "throw" | "late" | "late, ignored" | "alone";
  deaf?: boolean;
  throws?: unknown[];
  failsUntil?: string;
}

interface Item extends MessageOptions {
  data?: unknown;
  bytes?: string;
  row?: string;
  delay?: number;
  wait?: boolean;
  way?: "sql" | "schedule";
  after?: string;
}

const order = JSON.parse(readFileSync(0, "utf8"));
const token = order.token ? () => (order.tokenFile ? readFileSync(order.tokenFile, "utf8") : order.token) : undefined;
const { urls: url, headers, spoolOrdered } = order;
const [ca, messageHeaders] = [order.ca && readFileSync(order.ca), () => order.messageHeaders];
const regent = new Regent({ url, token, headers, spoolOrdered, ca, messageHeaders, timeoutMs: order.timeout * 1000 });
const queue = regent.queue<Task>(order.queue);
const emit = (event: string, fields = {}) => writeSync(1, `${JSON.stringify({ event, ...fields })}\n`);
const seen = new Set<string>();
const CAUSE = new Error("card declined");
const ROLL_BACK = new Error("roll back");

async function connect() {
  const client = new (await import("pg")).default.Client(order.database);
  await client.connect();
  return client;
}

async function transaction(driver: string, body: (connection: Connection) => Promise<void>) {
  if (driver === "postgres") {
    const sql = (await import("postgres")).default(order.database);
    await rejects(queue.push({}, { connection: sql }), /is a pool/);
    return sql.begin(body).finally(() => sql.end());
  }
  const client = await connect();
  try {
    await client.query("BEGIN");
    if (order.setup) await client.query(order.setup);
    await body(client);
    await client.query("COMMIT");
  } finally {
    await client.end();
  }
}

/** Rolls back without telling the worker, unless `commits`. */
async function quietTransaction(driver: string, commits: boolean, body: (connection: Connection) => Promise<void>) {
  try {
    await transaction(driver, (connection) => body(connection).then(() => (commits ? undefined : Promise.reject(ROLL_BACK))));
  } catch (error) {
    if (error !== ROLL_BACK) throw error;
  }
}

/** Pushes and acknowledges on a connection whose transaction has rolled back. */
async function callLate(job: Job) {
  const connection = await connect();
  await connection.query("BEGIN; ROLLBACK");
  await queue.push({}, { id: "late", connection }).catch(() => emit("refused", { id: job.id }));
  await job.ack(connection).finally(() => connection.end());
}

/** A list is a group of errors, and a number the delay of a `RetryLater` in seconds. */
function errorFrom(spec: unknown): Error {
  if (Array.isArray(spec)) return new AggregateError(spec.map(errorFrom));
  if (spec === "dead" || spec === "error") return spec === "dead" ? new DeadLetter("hopeless") : new Error("broken", { cause: CAUSE });
  return spec === "whole" ? new RetryLater(600_000, { wholePartition: true }) : new RetryLater(1000 * Number(spec));
}

async function handle(job: Job<Task>) {
  const { gate, seconds, throttledUntil, failsUntil, fail, act, sql, ack } = job.data;
  const first = !seen.has(job.id);
  const next = regent.queue(`${order.queue}.next`);
  seen.add(job.id);
  const { id, partition, headers, data, deadLettersBefore, attempt, failures, isLastAttempt } = job;
  const counts = { deadLettersBefore, attempt, failures, isLastAttempt };
  emit("start", { id, queue: job.queue, group: order.group ?? "g", partition, headers, data, ...counts });
  while (gate && !existsSync(gate)) {
    if (job.signal.aborted && !job.data.deaf) return emit("interrupted", { id: job.id });
    await sleep(50);
  }
  if (seconds) await sleep(seconds * 1000);
  if (throttledUntil && !existsSync(throttledUntil)) throw new RetryLater(600_000, { wholePartition: true });
  if (failsUntil && !existsSync(failsUntil)) throw new Error("broken");
  if (job.attempt <= (job.data.throws?.length ?? 0)) throw errorFrom(job.data.throws?.[job.attempt - 1]);
  if (act === "crash") process.kill(process.pid, "SIGKILL");
  if (act === "later" && first) throw new RetryLater(100);
  if (act === "subtask") await Promise.all([Promise.reject(new Error("subtask"))]);
  if (act === "dead") throw new DeadLetter("hopeless");
  if (act === "forward") await job.ackAndPush(next.message({}, { id: "forwarded" }));
  if (act === "relay") {
    await job.ackAndPush(next.message({}, { id: "plain", headers }), next.message({}, { id: "waits", headers, waitForEarlier: true }));
  }
  if (ack === "late" && first) await callLate(job);
  if (ack === "late, ignored" && first) return callLate(job).catch(() => undefined);
  if (sql && ack) {
    const commits = !first || ack !== "rollback";
    await quietTransaction(sql, commits, job.ack);
    if (!commits) return;
    emit("committed", { id });
    if (ack === "throw") throw new Error("after the commit");
  } else if (sql) {
    await transaction(sql, async (connection) => {
      await next.push({ text: "'\0é" }, { id: `${job.id}-${first ? "first" : "second"}`, headers: { by: "sql" }, connection });
      await job.ack(connection);
      if (first) throw new Error("roll back");
    });
  }
  if (fail === "always" || (fail && first)) throw new Error("out of paper \0\ud800");
  emit("end", { id: job.id });
}

async function handleBatch(jobs: BatchJob<Task>[]) {
  for (const job of jobs) await handle(job).catch(job.fail);
}

/** Treats the batch as one piece of work, which fails or commits as a whole. */
async function handleWhole(jobs: BatchJob<Task>[]) {
  const ids = jobs.map((job) => job.id);
  emit("batch", { ids });
  if (jobs.some((job) => job.data.act === "dead")) throw new DeadLetter("hopeless");
  const alone = jobs.filter((job) => job.data.ack === "alone" && !seen.has(job.id));
  for (const id of ids) seen.add(id);
  if (alone.length > 0) return quietTransaction(order.sql, true, (connection) => regent.ackBatch(alone, connection));
  const commits = !jobs.some((job) => job.data.ack === "rollback" && job.attempt === 1);
  if (order.sql) await quietTransaction(order.sql, commits, (connection) => regent.ackBatch(jobs, connection));
  if (commits) for (const id of ids) emit("end", { id });
}

/** Reports a payload of any type, and passes it on. */
async function relay({ id, data, headers, ackAndPush }: Job) {
  const content = data instanceof Uint8Array ? { bytes: Buffer.from(data).toString("hex") } : { row: String(Object(data).row) };
  emit("received", { id, headers, content });
  await ackAndPush(regent.queue(`${order.queue}.next`).message(data, { id, headers }));
}

async function pushItem({ data, bytes, row, delay, wait, way, after, ...others }: Item): Promise<string> {
  const target = regent.queue(order.queue);
  const payload = bytes === undefined ? (row ? { row: BigInt(row) } : data) : Uint8Array.from(Buffer.from(bytes, "hex"));
  const options = { ...others, delayMs: delay && delay * 1000, waitForEarlier: wait };
  if (after) emit("pushing", { id: others.id });
  if (!way) return (await target.push(payload, options)).status;
  if (way === "schedule") return target.schedule("yearly", "0 0 29 2 *", payload).then(() => "queued");
  await quietTransaction(order.sql, !order.setup, async (connection) => void (await target.push(payload, { ...options, connection })));
  return "staged";
}

async function pushAll(items: Item[]) {
  const pushes = [];
  for (const item of items) {
    while (item.after && !existsSync(item.after)) await sleep(20);
    pushes.push(pushItem(item).then((status) => ({ status }), ({ name, message }) => ({ status: name, message })));
  }
  for (const outcome of await Promise.all(pushes)) emit("pushed", outcome);
}

async function work() {
  const { group = "g", where, start, concurrency, lease: leaseSeconds, shutdown: shutdownSeconds, untilEmpty, maxDeliveries, size } = order;
  const source = order.namespace ? regent.namespace<Task>(order.namespace) : queue;
  const retryLimit = order.retryLimit === "unlimited" ? Infinity : order.retryLimit;
  const retryDelaysMs = order.retryDelays?.map((seconds: number) => seconds * 1000);
  const options = { group, where, start, concurrency, leaseSeconds, shutdownSeconds, untilEmpty, retryLimit, retryDelaysMs, maxDeliveries };
  if (!size) return source.work(handle, options);
  return source.workBatch(order.whole ? handleWhole : handleBatch, { ...options, size, waitMs: (order.wait ?? 0) * 1000 });
}

function summary({ id, groups, deliverAt, isStaged }: JobStatus) {
  const states = groups.map((group) => [group.consumerGroup, [group.state, group.failures, group.lastError]]);
  return { id, groups: Object.fromEntries(states), year: deliverAt && deliverAt.getUTCFullYear(), isStaged };
}

async function pushFollowUps() {
  const options = { partition: "w", waitForEarlier: true };
  await queue.push({}, { ...options, id: "push" });
  await queue.pushMany([{ ...options, data: {}, id: "many" }]);
  await queue.push({}, { ...options, id: "delayed", delayMs: 10 });
  await queue.push({}, { ...options, id: "keyed", key: "k", delayMs: 0 });
  await transaction(order.sql, async (connection) => void (await queue.push({}, { ...options, id: "sql", connection })));
  await queue.schedule("yearly", "0 0 29 2 *", {}, options);
}

try {
  if (order.command === "work") {
    const reason = await work();
    if (order.untilEmpty) emit("drained", { reason });
  } else if (order.command === "relay") {
    await regent.queue(order.queue).work(relay, { group: "g", concurrency: 10 });
  } else if (order.command === "work_on_two") {
    const queues = [queue, regent.queue<Task>(`${order.queue}.next`)];
    await regent.work(queues.map((one) => one.worker(handle, { group: "g", leaseSeconds: order.lease })));
  } else if (order.command === "status") {
    for (const [id, partition] of order.jobs) {
      const status = await queue.status(id, { partition: partition ?? undefined });
      emit("status", { found: status && summary(status) });
    }
  } else if (order.command === "configure") {
    for (const [name, options] of Object.entries<QueueOptions>(order.queues)) await regent.queue(name).declare(options);
  } else if (order.command === "set_filter") {
    emit("filter", { changed: await queue.setFilter("g", order.where) });
  } else if (order.command === "follow_ups") {
    await pushFollowUps();
  } else if (order.command === "push") {
    await pushAll(order.items);
    while (order.until && !existsSync(order.until)) await sleep(20);
  } else {
    await queue.declare({ retryDelay: "2s", keepLastMessage: true });
    for (const name of ["yearly", "yearly", "dropped"]) await queue.schedule(name, "0 0 29 2 *", {}, { timeZone: "Europe/Paris" });
    await queue.unschedule("dropped");
    emit("response", { body: await regent.request("GET", order.path) });
  }
} catch (error) {
  const { name, message, permission = null, where = null } = Object(error);
  emit("error", { name, message, permission, where });
  throw error;
}
