import { Batcher } from "./batcher.js";
import { Company } from "./company.js";
import { RequestError, UnavailableError } from "./errors.js";

interface Call<Item, Result> {
  item: Item;
  json: string;
  resolve(result: Result): void;
  reject(error: unknown): void;
}

interface Line<Item, Result> {
  batcher: Batcher<Call<Item, Result>>;
  company: Company | undefined;
}

interface Route<Item, Result> {
  /** Makes one request, and returns a result for each item. */
  send(items: Item[]): Promise<Result[]>;
  /** The statuses with which a single item can make the broker refuse the whole request. */
  refusals: readonly number[];
  /** The error for the calls that wait behind these results, if the request has given up on some of them. */
  outageIn?(results: Result[]): UnavailableError | undefined;
  itemsMax?: number;
  waitsForCompany?: boolean;
}

/** A line is kept between its requests, because it knows their pace. Idle lines are dropped once there are this many. */
const IDLE_LINES_MAX = 1000;

/** Lets concurrent calls share requests. Each line sends one request at a time, and delays no other line. */
export class SharedRequests<Item extends { json: string }, Result> {
  readonly #lines = new Map<string, Line<Item, Result>>();
  #linesMax = IDLE_LINES_MAX;

  constructor(private readonly route: Route<Item, Result>) {}

  add(line: string, item: Item): Promise<Result> {
    const { batcher, company } = this.#lines.get(line) ?? this.#open(line);
    return new Promise((resolve, reject) => {
      batcher.add({ item, json: item.json, resolve, reject });
      company?.noteCall();
      if (company?.isAnswering) batcher.hurry();
    });
  }

  #open(name: string): Line<Item, Result> {
    if (this.#lines.size >= this.#linesMax) {
      for (const [other, { batcher }] of this.#lines) if (!batcher.draining) this.#lines.delete(other);
      this.#linesMax = IDLE_LINES_MAX + 2 * this.#lines.size;
    }
    const company = this.route.waitsForCompany ? new Company() : undefined;
    const send = async (calls: Call<Item, Result>[]) => {
      try {
        await this.#send(calls, company);
      } catch (error) {
        // The later calls fail too, because the repetition of these would otherwise be stored after them. Settled calls ignore this.
        for (const call of calls.concat(line.batcher.takeAll())) call.reject(error);
      }
    };
    const options = { entriesMax: this.route.itemsMax, waitMs: company && (() => company.waitMs()) };
    const line: Line<Item, Result> = { batcher: new Batcher(send, options), company };
    this.#lines.set(name, line);
    return line;
  }

  /** Settles the calls, unless it throws an `UnavailableError`. */
  async #send(calls: Call<Item, Result>[], company?: Company): Promise<void> {
    try {
      company?.noteRequest();
      const results = await this.route.send(calls.map((call) => call.item));
      company?.noteResponse();
      calls.forEach((call, index) => call.resolve(results[index] as Result));
      const outage = this.route.outageIn?.(results);
      if (outage) throw outage;
    } catch (error) {
      if (calls.length > 1 && error instanceof RequestError && this.route.refusals.includes(error.status)) {
        // Nothing was stored. Halving finds the calls that caused the error, so that only those fail.
        await this.#send(calls.slice(0, calls.length >> 1));
        await this.#send(calls.slice(calls.length >> 1));
        return;
      }
      if (error instanceof UnavailableError) throw error;
      for (const call of calls) call.reject(error);
    }
  }
}
