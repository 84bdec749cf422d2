import type { Connection } from "./connection.js";
import { batchHandler, singleHandler } from "./handler.js";
import type { Http } from "./http.js";
import type { BatchJob, DeliveredJob } from "./job.js";
import {
  checkKey,
  checkPayload,
  MESSAGE_OPTIONS,
  withoutBrokerHeaders,
  type Message,
  type MessageOptions,
  type PushResult,
} from "./message.js";
import type { Outbox } from "./outbox.js";
import { hasField } from "./responses.js";
import { timerPayload } from "./timers.js";
import { BATCH_OPTIONS, batchSettings, WORK_OPTIONS, workSettings, type BatchOptions, type WorkOptions } from "./work-options.js";
import { runWorkers, WorkerDefinition } from "./workers.js";

/** A number in the option's own unit, or a text such as `"30s"`. */
export type Duration = number | `${number}${"ms" | "s" | "m" | "h" | "d" | "w"}`;

/** The most common queue options. The broker's other options are accepted too. */
export interface QueueOptions {
  ordered?: boolean;
  retryLimit?: number;
  retryDelay?: Duration;
  retryBackoff?: number;
  retryDelayMax?: Duration;
  maxDeliveries?: number;
  maxConcurrency?: number;
  maxMessagesPerSecond?: number;
  dedupWindowSeconds?: Duration;
  retentionEnabled?: boolean;
  completedRetentionSeconds?: Duration;
  [option: string]: string | number | boolean | undefined;
}

export interface PushOptions {
  /** Pushes in this connection's transaction instead of over HTTP. */
  connection?: Connection;
}

export interface ScheduleOptions extends Pick<MessageOptions, "partition" | "headers"> {
  /** An IANA time zone. Default: UTC. */
  timeZone?: string;
}

const PUSH_OPTIONS = [...MESSAGE_OPTIONS, "connection"];
const ITEM_FIELDS = [...MESSAGE_OPTIONS, "data"];

export class Queue<T = unknown> {
  constructor(
    readonly name: string,
    private readonly http: Http,
    private readonly outbox: Outbox,
    private readonly parse?: (data: unknown) => T,
  ) {}

  /** Creates the queue if necessary, and sets these options. Its other options keep their values. */
  async declare(options: QueueOptions = {}): Promise<void> {
    if (this.outbox.recorder) return;
    const body = JSON.stringify({ queue: this.name, mode: "merge", options });
    const response = await this.http.send<{ warnings?: string[] }>("POST", "/api/v1/configure", body, { accepts: hasField("options") });
    for (const warning of response.warnings ?? []) this.http.log.warn(`queue ${this.name}: ${warning}`);
  }

  /** Prepares a message for `job.ackAndPush`. */
  message(data: T, options: MessageOptions = {}): Message<T> {
    this.http.log.unknownOptions("message", options, MESSAGE_OPTIONS);
    return this.outbox.message(this.name, data, options);
  }

  /** Pushes one message. Concurrent pushes share a request, and keep the order of their calls. */
  async push(data: T, options: MessageOptions & PushOptions = {}): Promise<PushResult> {
    this.http.log.unknownOptions("push", options, PUSH_OPTIONS);
    const message = this.outbox.message(this.name, data, options);
    const [result] = (await this.outbox.push(this.name, [message], options.connection)) as [PushResult];
    return result;
  }

  /** Pushes up to 100,000 messages, and returns a result for each. Those without a `key` travel in one request. */
  async pushMany(items: Iterable<{ data: T } & MessageOptions>, options: PushOptions = {}): Promise<PushResult[]> {
    if (typeof items !== "object" || !(Symbol.iterator in items)) throw new TypeError("pushMany needs a list such as [{ data }]");
    this.http.log.unknownOptions("pushMany", options, ["connection"]);
    const messages = Array.from(items, (item) => {
      const message = this.outbox.message(this.name, item.data, item);
      this.http.log.unknownOptions("an item of pushMany", item, ITEM_FIELDS);
      return message;
    });
    return messages.length === 0 ? [] : this.outbox.push(this.name, messages, options.connection);
  }

  /** Removes the delayed job with this key. It does nothing if there is none, or if the job has already entered the queue. */
  async cancel(key: string, options: PushOptions = {}): Promise<void> {
    checkKey(key);
    this.http.log.unknownOptions("cancel", options, ["connection"]);
    await this.outbox.cancel(this.name, key, options.connection);
  }

  /** Pushes `data` whenever the cron expression matches. It replaces the schedule of the same name, so it is safe at every start. */
  async schedule(name: string, cron: string, data: T, options: ScheduleOptions = {}): Promise<void> {
    checkPayload(data);
    this.http.log.unknownOptions("schedule", options, ["timeZone", "partition", "headers"]);
    const { timeZone, partition, headers } = options;
    const message = { txn: name, payload: timerPayload(data), partition, headers: withoutBrokerHeaders(headers) };
    await this.outbox.changeSchedule({ op: "schedule", queue: this.name, timerKey: name, ...message, repeat: { cron, timeZone } });
  }

  async unschedule(name: string): Promise<void> {
    await this.outbox.changeSchedule({ op: "cancel", queue: this.name, timerKey: name });
  }

  /**
   * Runs jobs until shutdown. A handler completes its job by returning, and fails it by throwing.
   * The worker outlasts outages, but rejects with a `RequestError` if the broker refuses it.
   */
  async work(handler: (job: DeliveredJob<T>) => unknown, options: WorkOptions<T> = {}): Promise<void> {
    await runWorkers([this.worker(handler, options)], options.signal);
  }

  /** Like `work`, but the handler receives several jobs. Throwing fails all of them, and `job.fail` a single one. */
  async workBatch(handler: (jobs: BatchJob<T>[]) => unknown, options: BatchOptions<T> = {}): Promise<void> {
    await runWorkers([this.batchWorker(handler, options)], options.signal);
  }

  /** Takes the arguments of `work`, and defines a worker for `regent.work` without starting it. */
  worker(handler: (job: DeliveredJob<T>) => unknown, options: WorkOptions<T> = {}): WorkerDefinition {
    const run = singleHandler(handler, this.parse, options.around);
    this.http.log.unknownOptions("a worker", options, WORK_OPTIONS);
    return new WorkerDefinition(this.http, workSettings(this.name, options), run);
  }

  /** Takes the arguments of `workBatch`, and defines a worker for `regent.work` without starting it. */
  batchWorker(handler: (jobs: BatchJob<T>[]) => unknown, options: BatchOptions<T> = {}): WorkerDefinition {
    const run = batchHandler(handler, this.parse, options.around);
    this.http.log.unknownOptions("a batch worker", options, BATCH_OPTIONS);
    return new WorkerDefinition(this.http, batchSettings(this.name, options), run);
  }
}
