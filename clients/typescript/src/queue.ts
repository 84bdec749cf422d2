import type { Connection } from "./connection.js";
import type { Services } from "./context.js";
import { declaration, declareQueue, type QueueOptions } from "./declare.js";
import { filterText, storeFilter, type Filter } from "./filter.js";
import type { Parse } from "./handler.js";
import { checkOptions, type NoOptions } from "./known-options.js";
import { contentToSend, keyText, MESSAGE_OPTIONS, senders, type Message, type MessageOptions } from "./message.js";
import type { Outbox } from "./outbox.js";
import type { PushResult } from "./push-result.js";
import { JobSource } from "./source.js";
import { lookUp, type JobStatus } from "./status.js";
import { timerPayload } from "./timers.js";
import { optionalText, text, type Name } from "./values.js";
import { groupName } from "./work-options.js";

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

/** Its handlers receive a `T`, and its pushes take a `Pushed`. */
export class Queue<T = unknown, Pushed = T> extends JobSource<T> {
  protected readonly kind = "queue";

  constructor(
    name: string,
    services: Services,
    private readonly outbox: Outbox,
    parse?: Parse<T>,
  ) {
    super(name, services, parse);
  }

  /** Sets these options, and keeps the others. If it creates the queue, `mail.urgent` joins the namespace `mail`. */
  async declare(options: QueueOptions = {}): Promise<void> {
    const declared = declaration(options);
    if (!this.outbox.recorder) await declareQueue(this.services.http, this.name, declared);
  }

  /**
   * Changes the filter of a group from now on, or removes it with null. Running workers with another `where` then take no more jobs.
   * Returns whether it has changed, and false if the group does not exist yet.
   */
  async setFilter(group: string, where: Filter | null, options: NoOptions = {}): Promise<boolean> {
    checkOptions("setFilter", options, []);
    if (where === undefined) throw new TypeError("setFilter needs a group and its filter, or null to remove the filter");
    const [name, filter] = [groupName(group), filterText(where)];
    return this.outbox.recorder ? false : storeFilter(this.services.http, this.name, name, filter);
  }

  /** Prepares a message for `job.ackAndPush`. */
  message(data: Pushed, options: MessageOptions = {}): Message<Pushed> {
    checkOptions("message", options, MESSAGE_OPTIONS);
    const message = this.outbox.message(this.name, data, options);
    senders.set(message, this.services.http);
    return message;
  }

  /** Pushes one message. Concurrent pushes share a request, and keep the order of their calls. */
  async push(data: Pushed, options: MessageOptions & PushOptions = {}): Promise<PushResult> {
    checkOptions("push", options, PUSH_OPTIONS);
    const message = this.outbox.message(this.name, data, options);
    return (await this.outbox.push(this.name, [message], options.connection))[0] as PushResult;
  }

  /** Pushes up to 100,000 messages, and returns a result for each. Those without a `key` travel in one request. */
  async pushMany(items: Iterable<{ data: Pushed } & MessageOptions>, options: PushOptions = {}): Promise<PushResult[]> {
    if (typeof items !== "object" || !(Symbol.iterator in items)) throw new TypeError("pushMany needs a list such as [{ data }]");
    checkOptions("pushMany", options, ["connection"]);
    const messages = Array.from(items, (item) => {
      checkOptions("an item of pushMany", item, ITEM_FIELDS);
      return this.outbox.message(this.name, item.data, item);
    });
    return messages.length === 0 ? [] : this.outbox.push(this.name, messages, options.connection);
  }

  /** Removes the delayed job with this key. It does nothing if there is none, or if the job has already entered the queue. */
  async cancel(key: Name, options: PushOptions = {}): Promise<void> {
    const timerKey = keyText(key);
    checkOptions("cancel", options, ["connection"]);
    await this.outbox.cancel(this.name, timerKey, options.connection);
  }

  /** The state of the newest job with this id in each group, or null if the partition has no such job. */
  async status(id: Name, options: Pick<MessageOptions, "partition"> = {}): Promise<JobStatus | null> {
    checkOptions("status", options, ["partition"]);
    const [name, partition] = [optionalText("id", id), optionalText("partition", options.partition)];
    if (name === undefined) throw new TypeError("status needs the id of a job");
    return lookUp(this.services.http, this.name, partition ?? "Default", name);
  }

  /** Pushes `data` whenever the cron expression matches. It replaces the schedule of the same name, so it is safe at every start. */
  async schedule(name: Name, cron: string, data: Pushed, options: ScheduleOptions = {}): Promise<void> {
    checkOptions("schedule", options, ["timeZone", "partition", "headers", "waitForEarlier"]);
    const [timerKey, partition] = [text("a schedule's name", name), optionalText("partition", options.partition)];
    const repeat = { cron, timeZone: options.timeZone };
    const { payload, headers } = contentToSend(data, options);
    const message = { txn: timerKey, payload: timerPayload(payload), partition, headers };
    await this.outbox.changeSchedule({ op: "schedule", queue: this.name, timerKey, kind: "repeating", ...message, repeat });
  }

  async unschedule(name: Name, options: NoOptions = {}): Promise<void> {
    checkOptions("unschedule", options, []);
    await this.outbox.changeSchedule({ op: "cancel", queue: this.name, timerKey: text("a schedule's name", name), kind: "repeating" });
  }
}
