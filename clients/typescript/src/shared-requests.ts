import { Batcher } from "./batcher.js";
import { RequestError, UnavailableError } from "./errors.js";

type Call<Item, Result> = Item & {
  resolve(result: Result): void;
  reject(error: unknown): void;
};

interface Route<Item, Result> {
  /** Makes one request, and returns a result for each item. */
  send(items: Item[]): Promise<Result[]>;
  /** The statuses with which a single item can make the broker refuse the whole request. */
  refusals: readonly number[];
  itemsMax?: number;
}

/** Lets concurrent calls share requests. Each line sends one request at a time, and delays no other line. */
export class SharedRequests<Item extends { json: string }, Result> {
  readonly #lines = new Map<string, Batcher<Call<Item, Result>>>();

  constructor(private readonly route: Route<Item, Result>) {}

  add(line: string, item: Item): Promise<Result> {
    const batcher = this.#lines.get(line) ?? this.#open(line);
    return new Promise((resolve, reject) => batcher.add({ ...item, resolve, reject }));
  }

  #open(line: string): Batcher<Call<Item, Result>> {
    const batcher = new Batcher<Call<Item, Result>>(async (calls) => {
      try {
        await this.#send(calls);
      } catch (error) {
        // The later calls fail too, because the repetition of these would otherwise be stored after them. Settled calls ignore this.
        for (const call of calls.concat(batcher.waiting.splice(0))) call.reject(error);
      }
      if (batcher.waiting.length === 0) this.#lines.delete(line);
    }, this.route.itemsMax);
    this.#lines.set(line, batcher);
    return batcher;
  }

  /** Settles the calls, unless it throws an `UnavailableError`. */
  async #send(calls: Call<Item, Result>[]): Promise<void> {
    try {
      const results = await this.route.send(calls);
      calls.forEach((call, index) => call.resolve(results[index] as Result));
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
