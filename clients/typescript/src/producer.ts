import { Batcher, jsonArray } from "./batcher.js";
import { PushError, RequestError, UnavailableError, type PushFailure } from "./errors.js";
import type { Http } from "./http.js";
import { encode } from "./json.js";
import type { Message, PushResult } from "./message.js";

/** One call of `push` or `pushMany`. Its messages always travel in one request. */
interface Call {
  json: string;
  count: number;
  deadline: number;
  resolve(results: PushResult[]): void;
  reject(error: unknown): void;
}

interface Row {
  transaction_id: string;
  status: PushResult["status"] | "failed";
  error?: string;
}

/** Pushes over HTTP. Each queue has its own requests, so that a full queue delays no other. */
export class Producer {
  readonly #batchers = new Map<string, Batcher<Call>>();

  constructor(private readonly http: Http) {}

  push(queue: string, messages: Message[]): Promise<PushResult[]> {
    const json = encode(messages).slice(1, -1);
    const deadline = performance.now() + this.http.timeoutMs;
    const batcher = this.#batchers.get(queue) ?? this.#open(queue);
    return new Promise((resolve, reject) => batcher.add({ json, count: messages.length, deadline, resolve, reject }));
  }

  #open(queue: string): Batcher<Call> {
    const batcher = new Batcher<Call>(async (calls) => {
      await this.#send(calls, batcher.waiting);
      if (batcher.waiting.length === 0) this.#batchers.delete(queue);
    });
    this.#batchers.set(queue, batcher);
    return batcher;
  }

  async #send(calls: Call[], waiting: Call[]): Promise<void> {
    try {
      const body = `{"items":${jsonArray(calls)}}`;
      const rows = await this.http.send<Row[]>("POST", "/api/v1/push", body, { purpose: "push", accepts: Array.isArray });
      let next = 0;
      for (const call of calls) settle(call, rows.slice(next, (next += call.count)));
    } catch (error) {
      if (calls.length > 1 && error instanceof RequestError && [400, 409, 413].includes(error.status)) {
        // Nothing was stored. Halving finds the calls that caused the error, so that only those fail.
        await this.#send(calls.slice(0, calls.length >> 1), waiting);
        await this.#send(calls.slice(calls.length >> 1), waiting);
        return;
      }
      // Without this, calls would pile up for as long as an outage lasts.
      const overdue = error instanceof UnavailableError ? waiting.filter((call) => call.deadline < performance.now()).length : 0;
      for (const call of calls.concat(waiting.splice(0, overdue))) call.reject(error);
    }
  }
}

function settle(call: Call, rows: Row[]): void {
  const results = rows.map(({ transaction_id: id, status, error = "" }): PushResult | PushFailure =>
    status === "failed" ? { id, status, error } : { id, status },
  );
  const failure = results.find((result) => result.status === "failed");
  if (failure) call.reject(new PushError(`the push of ${failure.id} failed: ${failure.error}`, results));
  else call.resolve(results as PushResult[]);
}
