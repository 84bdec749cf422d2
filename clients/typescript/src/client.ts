import { Http, type ClientOptions } from "./http.js";
import type { Job, RunningJob } from "./job.js";
import { createMessage, type Message, type MessageOptions, type PushResult } from "./message.js";
import { Producer } from "./producer.js";
import { onShutdown } from "./signals.js";
import { pushInTransaction, type Connection } from "./sql.js";
import { Worker, type WorkOptions } from "./worker.js";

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

/** A client of a Regent broker. Create one per process. It needs no closing. */
export class Regent {
  readonly #http: Http;
  readonly #producer: Producer;

  constructor(options: ClientOptions = {}) {
    if (typeof options !== "object") throw new TypeError("pass the broker's address as new Regent({ url })");
    this.#http = new Http(options);
    this.#producer = new Producer(this.#http);
  }

  /** A queue whose payloads have the type T. If `parse` throws for a received payload, that job fails. */
  queue<T = unknown>(name: string, parse?: (data: unknown) => T): Queue<T> {
    return new Queue(name, this.#http, this.#producer, parse);
  }

  /** Calls any route, such as `/api/v1/dlq?queue=mail`. Methods other than GET are retried only after a 429. */
  async request<R = unknown>(method: "GET" | "POST" | "PUT" | "PATCH" | "DELETE", path: `/${string}`, body?: unknown): Promise<R> {
    if (!path.startsWith("/")) throw new TypeError("path must start with /");
    return this.#http.send(method, path, JSON.stringify(body), { idempotent: method === "GET" });
  }
}

export class Queue<T = unknown> {
  constructor(
    readonly name: string,
    private readonly http: Http,
    private readonly producer: Producer,
    private readonly parse?: (data: unknown) => T,
  ) {}

  /** Creates the queue if necessary, and sets these options. Its other options keep their values. */
  async declare(options: QueueOptions = {}): Promise<void> {
    const body = JSON.stringify({ queue: this.name, mode: "merge", options });
    const { warnings = [] } = await this.http.send<{ warnings?: string[] }>("POST", "/api/v1/configure", body);
    for (const warning of warnings) this.http.warn(`queue ${this.name}: ${warning}`);
  }

  /** Prepares a message for `job.ackAndPush`. */
  message(data: T, options: MessageOptions = {}): Message<T> {
    return createMessage(this.name, data, options);
  }

  /** Pushes one message. Concurrent pushes share a request, and keep the order of their calls. */
  async push(data: T, options: MessageOptions & PushOptions = {}): Promise<PushResult> {
    const [result] = (await this.#push([this.message(data, options)], options)) as [PushResult];
    return result;
  }

  /** Pushes up to 100,000 messages in one request, and returns a result for each. */
  async pushMany(items: Iterable<{ data: T } & MessageOptions>, options: PushOptions = {}): Promise<PushResult[]> {
    const messages = Array.from(items, (item) => this.message(item.data, item));
    return messages.length === 0 ? [] : this.#push(messages, options);
  }

  async #push(messages: Message[], { connection }: PushOptions): Promise<PushResult[]> {
    if (!connection) return this.producer.push(this.name, messages);
    await pushInTransaction(connection, messages);
    return messages.map((message) => ({ id: message.transactionId, status: "staged" }));
  }

  /** Pushes `data` whenever the cron expression matches. It replaces the schedule of the same name, so it is safe at every start. */
  async schedule(name: string, cron: string, data: T, { timeZone, partition, headers }: ScheduleOptions = {}): Promise<void> {
    const payload = Buffer.from(JSON.stringify(data)).toString("base64");
    await this.#timer({ op: "schedule", timerKey: name, txn: name, payload, partition, headers, repeat: { cron, timeZone } });
  }

  async unschedule(name: string): Promise<void> {
    await this.#timer({ op: "cancel", timerKey: name });
  }

  #timer(operation: object): Promise<unknown> {
    return this.http.send("POST", "/api/v1/timers", JSON.stringify({ operations: [{ queue: this.name, ...operation }] }));
  }

  /**
   * Runs jobs until shutdown. A handler completes its job by returning, and fails it by throwing.
   * The worker outlasts outages, but rejects with a `RequestError` if the broker refuses it.
   */
  async work(handler: (job: Job<T>) => unknown, options: WorkOptions = {}): Promise<void> {
    if (typeof handler !== "function") throw new TypeError("the first argument of work must be the handler");
    const run = (job: RunningJob<T>) => {
      if (this.parse) job.data = this.parse(job.data);
      return handler(job);
    };
    const worker = new Worker(this.http, this.name, run, options);
    const stopListening = onShutdown(worker.stop, options.signal);
    await worker.run().finally(stopListening);
  }
}
