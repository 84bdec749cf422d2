// Does what a scenario asks with the TypeScript client, and prints events as lines of JSON. driver.py is its counterpart.
import { rejects } from "node:assert/strict";
import { existsSync, readFileSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { DeadLetter, Regent, RetryLater, type BatchJob, type Connection, type Job, type JobStatus, type QueueOptions } from "regent-client";

interface Task {
  gate?: string;
  seconds?: number;
  throttledUntil?: string;
  fail?: string;
  act?: "crash" | "later" | "dead" | "forward" | "relay" | "subtask";
  sql?: string;
  throws?: unknown[];
}

const order = JSON.parse(readFileSync(0, "utf8"));
const regent = new Regent({ url: order.urls, token: () => order.token, timeoutMs: order.timeout * 1000 });
const queue = regent.queue<Task>(order.queue);
const emit = (event: string, fields = {}) => writeSync(1, `${JSON.stringify({ event, ...fields })}\n`);
const seen = new Set<string>();

async function transaction(driver: string, body: (connection: Connection) => Promise<void>) {
  if (driver === "postgres") {
    const sql = (await import("postgres")).default(order.database);
    await rejects(queue.push({}, { connection: sql }), /is a pool/);
    return sql.begin(body).finally(() => sql.end());
  }
  const client = new (await import("pg")).default.Client(order.database);
  await client.connect();
  try {
    await client.query("BEGIN");
    await body(client);
    await client.query("COMMIT");
  } finally {
    await client.end();
  }
}

/** A list is a group of errors, and a number the delay of a `RetryLater` in seconds. */
function errorFrom(spec: unknown): Error {
  if (Array.isArray(spec)) return new AggregateError(spec.map(errorFrom));
  if (spec === "dead" || spec === "error") return spec === "dead" ? new DeadLetter("hopeless") : new Error("broken");
  return spec === "whole" ? new RetryLater(600_000, { wholePartition: true }) : new RetryLater(1000 * Number(spec));
}

async function handle(job: Job<Task>) {
  const { gate, seconds, throttledUntil, fail, act, sql } = job.data;
  const first = !seen.has(job.id);
  const next = regent.queue(`${order.queue}.next`);
  seen.add(job.id);
  const { id, partition, headers, data, deadLettersBefore } = job;
  emit("start", { id, queue: job.queue, partition, headers, data, deadLettersBefore });
  while (gate && !existsSync(gate)) {
    if (job.signal.aborted) return emit("interrupted", { id: job.id });
    await sleep(50);
  }
  if (seconds) await sleep(seconds * 1000);
  if (throttledUntil && !existsSync(throttledUntil)) throw new RetryLater(600_000, { wholePartition: true });
  if (job.attempt <= (job.data.throws?.length ?? 0)) throw errorFrom(job.data.throws?.[job.attempt - 1]);
  if (act === "crash") process.kill(process.pid, "SIGKILL");
  if (act === "later" && first) throw new RetryLater(100);
  if (act === "subtask") await Promise.all([Promise.reject(new Error("subtask"))]);
  if (act === "dead") throw new DeadLetter("hopeless");
  if (act === "forward") await job.ackAndPush(next.message({}, { id: "forwarded" }));
  if (act === "relay") {
    await job.ackAndPush(next.message({}, { id: "plain", headers }), next.message({}, { id: "waits", headers, waitForEarlier: true }));
  }
  if (sql) {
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
    const { concurrency, lease: leaseSeconds, shutdown: shutdownSeconds, untilEmpty } = order;
    const source = order.namespace ? regent.namespace<Task>(order.namespace) : queue;
    const options = { group: "g", concurrency, leaseSeconds, shutdownSeconds, untilEmpty };
    if (order.size) await source.workBatch(handleBatch, { ...options, size: order.size, waitMs: (order.wait ?? 0) * 1000 });
    else await source.work(handle, options);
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
  } else if (order.command === "follow_ups") {
    await pushFollowUps();
  } else if (order.command === "push") {
    const items: { data: Task; delay?: number; wait?: boolean }[] = order.items;
    const pushes = items.map(({ data, delay, wait, ...options }) =>
      queue.push(data, { ...options, delayMs: delay && delay * 1000, waitForEarlier: wait }),
    );
    for (const one of await Promise.allSettled(pushes)) emit("pushed", { status: "value" in one ? one.value.status : one.reason.name });
  } else {
    await queue.declare({ retryDelay: "2s" });
    for (const name of ["yearly", "yearly", "dropped"]) await queue.schedule(name, "0 0 29 2 *", {}, { timeZone: "Europe/Paris" });
    await queue.unschedule("dropped");
    emit("response", { body: await regent.request("GET", order.path) });
  }
} catch (error) {
  emit("error", { name: (error as Error).name, message: (error as Error).message });
  throw error;
}
