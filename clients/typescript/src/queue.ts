import type { Connection } from "./connection.js";
import { declareQueue, type QueueOptions } from "./declare.js";
import type { Http } from "./http.js";
import { checkKey, checkPayload, headersToSend, MESSAGE_OPTIONS, type Message, type MessageOptions, type PushResult } from "./message.js";
import type { Outbox } from "./outbox.js";
import { JobSource } from "./source.js";
import { timerPayload } from "./timers.js";

export interface PushOptions {
  /** Pushes in this connection's transaction instead of over HTTP. */
  connection?: Connection;
}

export interface ScheduleOptions extends Pick<MessageOptions, "partition" | "headers" | "waitForEarlier"> {
  /** An IANA time zone. Default: UTC. */
  timeZone?: string;
}

const PUSH_OPTIONS = [...MESSAGE_OPTIONS, "connection"];
const ITEM_FIELDS = [...MESSAGE_OPTIONS, "data"];

export class Queue<T = unknown> extends JobSource<T> {
  protected readonly kind = "queue";

  constructor(
    name: string,
    http: Http,
    private readonly outbox: Outbox,
    parse?: (data: unknown) => T,
  ) {
    super(name, http, parse);
  }

  /** Sets these options, and keeps the others. If it creates the queue, `mail.urgent` joins the namespace `mail`. */
  async declare(options: QueueOptions = {}): Promise<void> {
    if (!this.outbox.recorder) await declareQueue(this.http, this.name, options);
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
    this.http.log.unknownOptions("schedule", options, ["timeZone", "partition", "headers", "waitForEarlier"]);
    const { timeZone, partition } = options;
    const message = { txn: name, payload: timerPayload(data), partition, headers: headersToSend(options) };
    await this.outbox.changeSchedule({ op: "schedule", queue: this.name, timerKey: name, ...message, repeat: { cron, timeZone } });
  }

  async unschedule(name: string): Promise<void> {
    await this.outbox.changeSchedule({ op: "cancel", queue: this.name, timerKey: name });
  }
}
