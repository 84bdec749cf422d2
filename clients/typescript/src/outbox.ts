import type { Connection } from "./connection.js";
import type { Services } from "./context.js";
import { PushError } from "./errors.js";
import { encode } from "./json.js";
import { createMessage, type Message, type MessageOptions } from "./message.js";
import { Producer } from "./producer.js";
import type { PushFailure, PushResult } from "./push-result.js";
import { cancelInTransaction, pushInTransaction } from "./sql.js";
import { Timers, timersFor, type TimerOperation } from "./timers.js";

interface Recorder {
  push(messages: Message[]): void;
  cancel(queue: string, key: string): void;
}

/** The outbox of each client, which `capturePushes` needs and the client's interface does not show. */
export const outboxes = new WeakMap<object, Outbox>();
/** The recorder that was active when a message was created. A test's job has no client through which to find it. */
export const recorders = new WeakMap<Message, Recorder>();

/** Sends each message by its path: the push route, a timer, the caller's transaction, or a test's recorder. */
export class Outbox {
  recorder: Recorder | undefined;
  readonly #timers: Timers;
  readonly #producer: Producer;

  constructor(
    private readonly services: Services,
    spoolOrdered: boolean,
    private readonly messageHeaders?: () => Record<string, string> | undefined,
  ) {
    this.#timers = new Timers(services.http);
    this.#producer = new Producer(services.http, spoolOrdered);
  }

  message<T>(queue: string, data: T, options: MessageOptions): Message<T> {
    const message = createMessage(queue, data, options, this.messageHeaders?.());
    if (this.recorder) recorders.set(message, this.recorder);
    return message;
  }

  push(queue: string, messages: Message[], connection?: Connection): Promise<PushResult[]> {
    const isPlain = !this.recorder && !connection && !messages.some((message) => message.key);
    return isPlain ? this.#producer.push(queue, messages) : this.#pushElsewhere(queue, messages, connection);
  }

  async #pushElsewhere(queue: string, messages: Message[], connection?: Connection): Promise<PushResult[]> {
    if (this.recorder) this.recorder.push(messages);
    else if (connection) await pushInTransaction(this.services.receipts.on(connection), messages);
    else if (messages.length > 1) return this.#pushWithKeys(queue, messages);
    else await this.#schedule(messages);
    return messages.map((message) => ({ id: message.transactionId, status: connection ? "staged" : "queued" }));
  }

  async cancel(queue: string, key: string, connection?: Connection): Promise<void> {
    if (this.recorder) this.recorder.cancel(queue, key);
    else if (connection) await cancelInTransaction(this.services.receipts.on(connection), queue, key);
    else await this.#timers.change({ op: "cancel", queue, timerKey: key, kind: "once" });
  }

  async changeSchedule(operation: TimerOperation): Promise<void> {
    if (!this.recorder) await this.#timers.change(operation);
  }

  async #schedule(messages: Message[]): Promise<void> {
    // After an error, no change may still be under way when the caller repeats the push.
    const outcomes = await Promise.allSettled(timersFor(messages).map((timer) => this.#timers.change(timer)));
    for (const outcome of outcomes) if (outcome.status === "rejected") throw outcome.reason;
  }

  /** The timers go first, because a caller can repeat them without harm if a later request fails. */
  async #pushWithKeys(queue: string, messages: Message[]): Promise<PushResult[]> {
    const plain = messages.filter((message) => !message.key);
    const withTimers = <R extends PushResult | PushFailure>(results: R[]) => {
      let next = 0;
      return messages.map(({ key, transactionId: id }): R | PushResult => (key ? { id, status: "queued" } : (results[next++] as R)));
    };
    // An invalid payload must fail the call before anything is stored.
    encode(plain);
    await this.#schedule(messages);
    try {
      return withTimers(plain.length > 0 ? await this.#producer.push(queue, plain) : []);
    } catch (error) {
      throw error instanceof PushError ? new PushError(error.message, withTimers(error.results)) : error;
    }
  }
}
