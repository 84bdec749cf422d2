import { clearTimeout, nextTurn, setTimeout } from "./clock.js";

/** This stays below the 1 MiB that many proxies allow. A single entry may be larger. */
const BATCH_CHARACTERS = 256 * 1024;

interface BatcherOptions {
  entriesMax?: number;
  /** How long the next request may wait for further entries. */
  waitMs?: () => number;
}

/** Lets entries share requests. It sends one request at a time, which keeps their order. */
export class Batcher<Entry extends { json: string }> {
  /** Resolves when everything has been sent. Undefined while the batcher is idle. */
  draining: Promise<void> | undefined;
  #waiting: Entry[] = [];
  #characters = 0;
  #isUrgent = false;
  #endWait: (() => void) | undefined;

  /** `send` must not reject. */
  constructor(
    private readonly send: (batch: Entry[]) => Promise<void>,
    private readonly options: BatcherOptions = {},
  ) {}

  add(entry: Entry): void {
    this.#waiting.push(entry);
    this.#characters += entry.json.length;
    this.draining ??= this.#drain();
    if (this.#characters > BATCH_CHARACTERS) this.hurry();
  }

  /** Sends the present entries without waiting for further ones. */
  hurry(): void {
    this.#isUrgent = this.#waiting.length > 0;
    this.#endWait?.();
  }

  /** Removes and returns the entries that have not been sent. Call it only from `send`. */
  takeAll(): Entry[] {
    const entries = this.#waiting;
    [this.#waiting, this.#characters, this.#isUrgent] = [[], 0, false];
    return entries;
  }

  async #drain(): Promise<void> {
    do {
      await nextTurn();
      const waitMs = this.#isUrgent ? 0 : Math.round(this.options.waitMs?.() ?? 0);
      if (waitMs > 0) await this.#wait(waitMs);
      await this.send(this.#takeBatch());
    } while (this.#waiting.length > 0);
    this.draining = undefined;
  }

  async #wait(ms: number): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<undefined>();
    const timer = setTimeout(resolve, ms, undefined);
    this.#endWait = () => resolve(undefined);
    await promise;
    this.#endWait = undefined;
    clearTimeout(timer);
    // The entries of one turn of the event loop stay together, such as a nack and the jobs that are handed back with it.
    await nextTurn();
  }

  #takeBatch(): Entry[] {
    const { entriesMax = Infinity } = this.options;
    if (this.#characters <= BATCH_CHARACTERS && this.#waiting.length <= entriesMax) return this.takeAll();
    let size = 0;
    const end = this.#waiting.findIndex((entry, index) => (size += entry.json.length) > BATCH_CHARACTERS && index > 0);
    const batch = this.#waiting.splice(0, Math.min(end < 0 ? Infinity : end, entriesMax));
    for (const entry of batch) this.#characters -= entry.json.length;
    this.hurry();
    return batch;
  }
}

export function jsonArray(entries: readonly { json: string }[]): string {
  return `[${entries.map((entry) => entry.json).join()}]`;
}
