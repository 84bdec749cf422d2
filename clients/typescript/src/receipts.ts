// Runs statements on the application's connection. PostgreSQL returns a receipt for each, which proves that it has run.
import { driverFor, SUPPORTED, type Connection, type Driver } from "./connection.js";
import { TransactionError } from "./errors.js";
import type { Log } from "./log.js";
import { field } from "./responses.js";
import type { ClientTenant } from "./tenant.js";

/**
 * Evaluates an SQL expression, and returns its value as text, or undefined if the connection returned no receipt.
 * With `checksTenant`, it fails if the connection's role belongs to another tenant than the client.
 */
export type Evaluate = (expression: string, values: string[], options?: { checksTenant: boolean }) => Promise<string | undefined>;

const RAN = "regent:ran";
const NO_TRANSACTION = "regent:no_transaction";
/** Libraries return `rows`, `{ rows }`, `[rows, details]` and so on, and may rename columns. */
const DEPTH_MAX = 4;

// Only a transaction block keeps its id until the next statement.
const ASSIGN_ID = "pg_current_xact_id()";
const HAS_ID = "pg_current_xact_id_if_assigned() IS NOT NULL";
// A failing cast also reaches an adapter that drops the rows. The clock keeps the planner from trying it early.
const REFUSE = "concat('regent', ':no_transaction', left(clock_timestamp()::text, 0))::int::text";
const requireTenant = (position: number) => `queen.require_tenant($${position}::text::jsonb)`;

export class Receipts {
  /** A transaction keeps its id when a savepoint rolls back, so each needs to be given one only once. */
  readonly #withId = new WeakSet<Connection>();

  constructor(
    private readonly log: Log,
    private readonly requireTransaction: boolean | undefined,
    private readonly tenant: ClientTenant,
  ) {}

  /** Throws if the connection is a pool or of an unknown kind. */
  on(connection: Connection): Evaluate {
    const driver = driverFor(connection);
    // The statement is queued before anything is awaited. Otherwise it could land after a commit or within a savepoint.
    return async (expression, values, options) => {
      const tenant = options?.checksTenant ? this.tenant.describe() : undefined;
      if (typeof tenant === "string") {
        return this.#evaluate(connection, driver, `SELECT (${expression}) WHERE ${requireTenant(values.length + 1)}`, [...values, tenant]);
      }
      // While the first token is on its way, the check follows the statement. Its error aborts the transaction.
      const checked = tenant?.then((known) => known && this.#run(driver, requireTenant(1), [known]));
      const [value] = await Promise.all([this.#evaluate(connection, driver, expression, values), checked]);
      return value;
    };
  }

  async #evaluate(connection: Connection, driver: Driver, expression: string, values: string[]): Promise<string | undefined> {
    const isChecked = (driver.isTransaction || this.requireTransaction !== false) && !driver.isSafe?.();
    if (!isChecked) return this.#run(driver, `(${expression})`, values);
    const checked = `CASE WHEN ${HAS_ID} THEN (${expression})::text ELSE ${REFUSE} END`;
    const [, value] = await Promise.all([this.#assignId(connection, driver), this.#run(driver, checked, values)]);
    return value;
  }

  async #assignId(connection: Connection, driver: Driver): Promise<void> {
    if (this.#withId.has(connection)) return;
    if (driver.isTransaction) this.#withId.add(connection);
    try {
      await this.#run(driver, ASSIGN_ID, []);
    } catch (error) {
      this.#withId.delete(connection);
      throw error;
    }
  }

  async #run(driver: Driver, expression: string, values: string[]): Promise<string | undefined> {
    let returned: unknown, result: unknown;
    try {
      // The receipt is not in the statement's text, so an object that only holds the statement has none.
      returned = driver.execute(`SELECT concat('regent', ':ran', ${expression}::text) AS receipt`, values);
      result = await returned;
    } catch (cause) {
      if (isRefusal(cause, DEPTH_MAX)) {
        const problem = "connection is not in a transaction, perhaps because that has already ended; nothing was written";
        throw new TransactionError(`${problem}. To commit each statement by itself, set requireTransaction: false`, "no_transaction");
      }
      if (field(cause, "name") !== "TypeError") throw cause;
      throw new TypeError(`connection could not run a statement as ${driver.name} (${String(cause)}); ${SUPPORTED}`, { cause });
    }
    const receipt = findReceipt(result, DEPTH_MAX);
    if (receipt) return receipt.slice(RAN.length);
    const problem = `connection was called as ${driver.name}, and did not return the statement's rows`;
    const isInert = typeof returned === "object" && returned !== null && typeof field(returned, "then") !== "function";
    if (isInert || this.requireTransaction) throw new TypeError(`${problem}; ${SUPPORTED}`);
    // An adapter or a mock may return nothing.
    this.log.warnOnce(`${problem}, so the client cannot tell whether it has run`);
    return undefined;
  }
}

/** An ORM wraps the driver's error in one that quotes the statement's values. */
function isRefusal(error: unknown, depth: number): boolean {
  const isOwn = String(field(error, "message")).includes(NO_TRANSACTION);
  const cause = field(error, "cause");
  return cause && depth > 0 ? isRefusal(cause, depth - 1) : isOwn;
}

function findReceipt(value: unknown, depth: number): string | undefined {
  if (typeof value === "string") return value.startsWith(RAN) ? value : undefined;
  if (typeof value !== "object" || value === null || depth === 0) return undefined;
  for (const member of Object.values(value)) {
    const receipt = findReceipt(member, depth - 1);
    if (receipt) return receipt;
  }
  return undefined;
}
