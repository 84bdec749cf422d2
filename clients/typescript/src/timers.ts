import { UnavailableError } from "./errors.js";
import type { Http } from "./http.js";
import { encode } from "./json.js";
import type { Message } from "./message.js";
import { hasField } from "./responses.js";

export interface TimerOperation {
  op: "schedule" | "cancel";
  queue: string;
  timerKey: string;
  [field: string]: unknown;
}

export function timerPayload(data: unknown): string {
  return Buffer.from(encode(data)).toString("base64");
}

/** The timers for those messages that have a key, which the push route does not accept. */
export function timersFor(messages: Message[]): TimerOperation[] {
  return messages.flatMap(({ queue, key, transactionId: txn, payload, partition, headers, delayMs = 0, deliverAt }) => {
    if (!key) return [];
    const delay = deliverAt ? Math.max(Date.parse(deliverAt) - Date.now(), 0) : Math.ceil(delayMs);
    return { op: "schedule", queue, timerKey: key, txn, payload: timerPayload(payload), partition, headers, delayMs: delay };
  });
}

/** Changes timers over HTTP. Changes to one key wait for each other, so that the last call wins. */
export class Timers {
  readonly #latest = new Map<string, Promise<void>>();

  constructor(private readonly http: Http) {}

  async change(operation: TimerOperation): Promise<void> {
    const name = `${operation.queue}\0${operation.timerKey}`;
    const body = JSON.stringify({ operations: [operation] });
    const deadline = performance.now() + this.http.timeoutMs;
    const send = async (earlierError?: unknown) => {
      // Without this, calls would pile up for as long as an outage lasts.
      if (earlierError instanceof UnavailableError && performance.now() > deadline) throw earlierError;
      await this.http.send("POST", "/api/v1/timers", body, { accepts: hasField("results") });
    };
    const sent = this.#latest.get(name)?.then(send, send) ?? send();
    this.#latest.set(name, sent);
    try {
      await sent;
    } finally {
      if (this.#latest.get(name) === sent) this.#latest.delete(name);
    }
  }
}
