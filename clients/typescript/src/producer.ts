import { PushError, UnavailableError } from "./errors.js";
import type { Http } from "./http.js";
import { encode } from "./json.js";
import type { Message } from "./message.js";
import type { PushFailure, PushResult } from "./push-result.js";
import { SharedRequests } from "./shared-requests.js";

/** One call of `push` or `pushMany`. Its messages always travel in one request. */
interface Call {
  json: string;
  items: string[];
}

interface Row {
  transaction_id: string;
  status: PushResult["status"] | "failed";
  error?: string;
  code?: string;
}

/** Pushes over HTTP. Each queue has its own requests, so that a full queue delays no other. */
export class Producer {
  readonly #requests: SharedRequests<Call, Row[]>;

  constructor(
    private readonly http: Http,
    private readonly spoolOrdered: boolean,
  ) {
    const send = (calls: Call[]) => this.#send(calls);
    this.#requests = new SharedRequests({ send, refusals: [400, 413], outageIn: (rows) => outageIn(rows.flat()), waitsForCompany: true });
  }

  async push(queue: string, messages: Message[]): Promise<PushResult[]> {
    const items = messages.map(encode);
    const rows = await this.#requests.add(queue, { json: items.join(), items });
    const results = rows.map(({ transaction_id: id, status, error = "" }): PushResult | PushFailure =>
      status === "failed" ? { id, status, error } : { id, status },
    );
    const failure = results.find((result) => result.status === "failed");
    if (failure) throw new PushError(`the push of ${failure.id} failed: ${failure.error}`, results);
    return results as PushResult[];
  }

  async #send(calls: Call[]): Promise<Row[][]> {
    const items = calls.flatMap((call) => call.items);
    const rows: Row[] = [];
    // A repetition has only the items that are not stored, because a queue need not deduplicate.
    let open = items.map((_, index) => index);
    const body = () => `{"items":[${open.map((index) => items[index]).join()}]${this.spoolOrdered ? "" : ',"spoolOrdered":false'}}`;
    const accepts = (response: unknown) => Array.isArray(response) && response.length === open.length;
    const onResponse = (response: unknown) => {
      const received = response as Row[];
      open = open.filter((index, at) => isNotSpooled((rows[index] = received[at] as Row)));
      const outage = outageIn(received);
      if (outage) throw outage;
    };
    try {
      await this.http.send("POST", "/api/v1/push", body, { purpose: "push", accepts, onResponse });
    } catch (error) {
      // Once some items are stored, each call must learn what became of its own.
      if (open.length === items.length) throw error;
    }
    let next = 0;
    return calls.map((call) => rows.slice(next, (next += call.items.length)));
  }
}

/** The broker could not store the message, and the spool would have risked its order. */
function isNotSpooled({ code }: Row): boolean {
  return code === "not_spooled";
}

function outageIn(rows: Row[]): UnavailableError | undefined {
  const row = rows.find(isNotSpooled);
  return row && new UnavailableError(`the push of ${row.transaction_id} failed: ${row.error}`);
}
