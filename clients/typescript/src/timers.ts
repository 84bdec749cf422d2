import { randomUUIDv7 } from "node:crypto";
import { jsonArray } from "./batcher.js";
import { UnavailableError } from "./errors.js";
import type { Http } from "./http.js";
import { encode } from "./json.js";
import type { Message } from "./message.js";
import { hasField } from "./responses.js";
import { SharedRequests } from "./shared-requests.js";

export interface TimerOperation {
  op: "schedule" | "cancel";
  queue: string;
  timerKey: string;
  /** The broker refuses to replace or cancel a timer of the other kind. */
  kind: "once" | "repeating";
  [field: string]: unknown;
}

interface Change {
  json: string;
}

/** The broker's default. If its limit is lower, it refuses the request, which is then halved. */
const OPERATIONS_MAX = 256;

export function timerPayload(data: unknown): string {
  return Buffer.from(encode(data)).toString("base64");
}

/** The timers for those messages that have a key, which the push route does not accept. Of several with one key, the last counts. */
export function timersFor(messages: Message[]): TimerOperation[] {
  const latest = new Map(messages.map((message) => [`${message.queue}\0${message.key ?? ""}`, message]));
  return [...latest.values()].flatMap(({ queue, key, transactionId: txn, payload, partition, headers, delayMs = 0, deliverAt }) => {
    if (!key) return [];
    const time = deliverAt ? { deliverAt } : { delayMs: Math.ceil(delayMs) };
    const message = { txn, payload: timerPayload(payload), partition, headers };
    // The job's id cannot identify a repeated request, because two real changes may share it.
    return { op: "schedule", queue, timerKey: key, kind: "once", requestId: randomUUIDv7(), ...message, ...time };
  });
}

/** Changes timers over HTTP. Changes to one key wait for each other, so that the last call wins. */
export class Timers {
  readonly #latest = new Map<string, Promise<void>>();
  readonly #requests: SharedRequests<Change, void>;

  constructor(private readonly http: Http) {
    // The broker refuses a date that is too far ahead with 403.
    const refusals = [400, 403, 413];
    this.#requests = new SharedRequests({ send: (changes) => this.#send(changes), refusals, itemsMax: OPERATIONS_MAX });
  }

  async change(operation: TimerOperation): Promise<void> {
    const name = `${operation.queue}\0${operation.timerKey}`;
    const json = JSON.stringify(operation);
    const send = async (earlierError?: unknown) => {
      // The repetition of the earlier change would otherwise undo this one.
      if (earlierError instanceof UnavailableError) throw earlierError;
      try {
        // Cancellations have their own requests, because they are allowed while scheduling is paused or over its quota.
        await this.#requests.add(`${operation.op} ${operation.queue}`, { json });
      } catch (error) {
        // All changes that wait now will fail, and a repetition must not join them.
        if (error instanceof UnavailableError) this.#latest.delete(name);
        throw error;
      }
    };
    const sent = this.#latest.get(name)?.then(send, send) ?? send();
    this.#latest.set(name, sent);
    try {
      await sent;
    } finally {
      if (this.#latest.get(name) === sent) this.#latest.delete(name);
    }
  }

  async #send(changes: Change[]): Promise<undefined[]> {
    await this.http.send("POST", "/api/v1/timers", `{"operations":${jsonArray(changes)}}`, { accepts: hasField("results") });
    return changes.map(() => undefined);
  }
}
