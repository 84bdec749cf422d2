import { jsonArray } from "./batcher.js";
import { PushError, type PushFailure } from "./errors.js";
import type { Http } from "./http.js";
import { encode } from "./json.js";
import type { Message, PushResult } from "./message.js";
import { SharedRequests } from "./shared-requests.js";

/** One call of `push` or `pushMany`. Its messages always travel in one request. */
interface Call {
  json: string;
  count: number;
}

interface Row {
  transaction_id: string;
  status: PushResult["status"] | "failed";
  error?: string;
}

/** Pushes over HTTP. Each queue has its own requests, so that a full queue delays no other. */
export class Producer {
  readonly #requests: SharedRequests<Call, Row[]>;

  constructor(private readonly http: Http) {
    this.#requests = new SharedRequests({ send: (calls) => this.#send(calls), refusals: [400, 413], waitsForCompany: true });
  }

  async push(queue: string, messages: Message[]): Promise<PushResult[]> {
    const rows = await this.#requests.add(queue, { json: encode(messages).slice(1, -1), count: messages.length });
    const results = rows.map(({ transaction_id: id, status, error = "" }): PushResult | PushFailure =>
      status === "failed" ? { id, status, error } : { id, status },
    );
    const failure = results.find((result) => result.status === "failed");
    if (failure) throw new PushError(`the push of ${failure.id} failed: ${failure.error}`, results);
    return results as PushResult[];
  }

  async #send(calls: Call[]): Promise<Row[][]> {
    const body = `{"items":${jsonArray(calls)}}`;
    const rows = await this.http.send<Row[]>("POST", "/api/v1/push", body, { purpose: "push", accepts: Array.isArray });
    let next = 0;
    return calls.map((call) => rows.slice(next, (next += call.count)));
  }
}
