// Runs statements on the application's connection. PostgreSQL returns a receipt for each, which proves that it has run.
import { driverFor, SUPPORTED, type Connection, type Driver } from "./connection.js";
import { TransactionError } from "./errors.js";
import type { Log } from "./log.js";
import { field } from "./responses.js";

/** Evaluates an SQL expression, and returns its value as text, or undefined if the connection returned no receipt. */
export type Evaluate = (expression: string, values: string[]) => Promise<string | undefined>;

const RAN = "regent:ran";
const AGAIN = "regent:again";
/** Libraries return `rows`, `{ rows }`, `[rows, details]` and so on, and may rename columns. */
const DEPTH_MAX = 4;

const HAS_ID = "pg_current_xact_id_if_assigned() IS NOT NULL";
const ASSIGN_ID = "concat('ran', pg_current_xact_id()::text)";
// The setting has a character for each statement that is about to be repeated. Concurrent pushes must not overtake those.
const REPEATS = "concat(current_setting('regent_client.repeats', true))";
const setRepeats = (value: string) => `left(set_config('regent_client.repeats', ${value}, true), 0)`;
const ASK_AGAIN = `concat('again', left(pg_current_xact_id()::text, 0), ${setRepeats(`${REPEATS} || '.'`)})`;
const COUNT_REPEAT = setRepeats(`substr(${REPEATS}, 2)`);

export class Receipts {
  /** A transaction keeps its id when a savepoint rolls back, so each needs to be given one only once. */
  readonly #withId = new WeakSet<Connection>();

  constructor(
    private readonly log: Log,
    private readonly requireTransaction: boolean,
  ) {}

  /** Throws if the connection is a pool or of an unknown kind. */
  on(connection: Connection): Evaluate {
    const driver = driverFor(connection);
    return async (expression, values) => {
      const ran = `concat('ran', (${expression})::text)`;
      const isChecked = this.requireTransaction || driver.isTransaction;
      // Both statements are queued now. One that waited for the other could land after a commit or within a savepoint.
      const [, receipt] = await Promise.all([
        driver.isTransaction && this.#assignId(connection, driver),
        isChecked ? this.#runInTransaction(driver, ran, values) : this.#run(driver, ran, values),
      ]);
      return receipt?.slice(RAN.length);
    };
  }

  /** Spares the transaction's statements their repetition. */
  async #assignId(connection: Connection, driver: Driver): Promise<void> {
    if (this.#withId.has(connection)) return;
    this.#withId.add(connection);
    await this.#run(driver, ASSIGN_ID, []);
  }

  /** A transaction that has no id yet only gets one. If the id is gone at the next statement, each statement commits by itself. */
  async #runInTransaction(driver: Driver, ran: string, values: string[]): Promise<string | undefined> {
    let receipt = await this.#run(driver, `CASE WHEN ${HAS_ID} AND ${REPEATS} = '' THEN ${ran} ELSE ${ASK_AGAIN} END`, values);
    if (receipt !== AGAIN) return receipt;
    receipt = await this.#run(driver, `CASE WHEN ${HAS_ID} THEN concat(${ran}, ${COUNT_REPEAT}) ELSE 'again' END`, values);
    if (receipt !== AGAIN) return receipt;
    const problem = "connection is not in a transaction, perhaps because that has already ended; nothing was written";
    throw new TransactionError(problem, "no_transaction");
  }

  async #run(driver: Driver, outcome: string, values: string[]): Promise<string | undefined> {
    let returned: unknown, result: unknown;
    try {
      // The receipt is not in the statement's text, so an object that only holds the statement has none.
      returned = driver.execute(`SELECT concat('regent', ':', ${outcome}) AS receipt`, values);
      result = await returned;
    } catch (cause) {
      if (field(cause, "name") !== "TypeError") throw cause;
      throw new TypeError(`connection could not run a statement as ${driver.name} (${String(cause)}); ${SUPPORTED}`, { cause });
    }
    const receipt = findReceipt(result, DEPTH_MAX);
    if (receipt) return receipt;
    const problem = `connection was called as ${driver.name}, and did not return the statement's rows`;
    const isInert = typeof returned === "object" && returned !== null && typeof field(returned, "then") !== "function";
    if (isInert || this.requireTransaction) throw new TypeError(`${problem}; ${SUPPORTED}`);
    // An adapter or a mock may return nothing.
    this.log.warnOnce(`${problem}, so the client cannot tell whether it has run`);
    return undefined;
  }
}

function findReceipt(value: unknown, depth: number): string | undefined {
  if (typeof value === "string") return value === AGAIN || value.startsWith(RAN) ? value : undefined;
  if (typeof value !== "object" || value === null || depth === 0) return undefined;
  for (const member of Object.values(value)) {
    const receipt = findReceipt(member, depth - 1);
    if (receipt) return receipt;
  }
  return undefined;
}
