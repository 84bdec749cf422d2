// Calls the transaction of a driver or an ORM. Each is recognised by its shape, so that none is a dependency. Others need an adapter.
import { field } from "./responses.js";

/** A client of `pg`, a transaction of TypeORM, or an adapter for any other library. It returns the rows in any shape. */
interface Queryable {
  query(text: string, values: string[]): PromiseLike<unknown>;
}

interface PostgresTransaction {
  unsafe(text: string, values: string[]): PromiseLike<unknown>;
}

interface PrismaTransaction {
  $executeRawUnsafe(text: string, ...values: string[]): PromiseLike<unknown>;
  $queryRawUnsafe(text: string, ...values: string[]): PromiseLike<unknown>;
}

interface Prisma8Transaction {
  raw: { sql: unknown };
  query(plan: never): PromiseLike<unknown>;
}

interface Prisma8Raw {
  sql(parts: string[], ...values: string[]): { returnsRow(columns: Record<string, string>): { build(): never } };
}

interface KnexTransaction {
  raw(text: string, values: string[]): PromiseLike<unknown>;
  isCompleted(): boolean;
}

interface KyselyTransaction {
  executeQuery(query: object): PromiseLike<unknown>;
  isTransaction: boolean;
}

interface DrizzleTransaction {
  execute(query: never): PromiseLike<unknown>;
  rollback(): unknown;
}

interface SequelizeTransaction {
  afterCommit(callback: () => void): unknown;
}

/** A client of `pg`, or a transaction of `postgres`, Drizzle, Knex, Kysely, Prisma, Sequelize or TypeORM, on the broker's database. */
export type Connection =
  | Queryable
  | PostgresTransaction
  | PrismaTransaction
  | Prisma8Transaction
  | KnexTransaction
  | KyselyTransaction
  | DrizzleTransaction
  | SequelizeTransaction;

export interface Driver {
  /** What the connection was taken for. */
  name: string;
  /** The object is never meant for autocommit, but its library still runs statements after the transaction has ended. */
  isTransaction?: boolean;
  /** Whether a statement that starts now needs no check, because it runs in a transaction or the library refuses it. */
  isSafe?: () => boolean;
  /** The statement must use each parameter once and in order, because Knex and Prisma 8 do not number them. */
  execute: (sql: string, values: string[]) => unknown;
}

export const SUPPORTED =
  "connection must be a client of pg 8, or a transaction of postgres 3 or 4, Drizzle 0.45, Knex 3, Kysely 0.28 or 0.29, " +
  "Prisma 7 or 8, Sequelize 6 or TypeORM 1; for any other library, pass an adapter { query(text, values) } that resolves with the rows";
const PARAMETER = /\$\d+/g;
const always = () => true;

export function driverFor(connection: Connection): Driver {
  // A pool would run the statement on any connection, where it would commit even if the caller rolls back.
  if (isPool(connection)) throw new TypeError("connection is a pool; pass the client that runs your transaction");
  if (has<PrismaTransaction>(connection, "$queryRawUnsafe")) {
    return { name: "a transaction of Prisma 7", isSafe: always, execute: (sql, values) => connection.$queryRawUnsafe(sql, ...values) };
  }
  const raw = field(connection, "raw");
  if (has<Prisma8Raw>(raw, "sql") && has<Prisma8Transaction>(connection, "query")) {
    const plan = (sql: string, values: string[]) => raw.sql(sql.split(PARAMETER), ...values).returnsRow({ receipt: "pg/text@1" }).build();
    return { name: "a transaction of Prisma 8", isSafe: always, execute: (sql, values) => connection.query(plan(sql, values)) };
  }
  if (has<PostgresTransaction>(connection, "unsafe")) {
    const execute: Driver["execute"] = (sql, values) => sendNow(connection.unsafe(sql, values));
    return { name: "a transaction of postgres", isTransaction: has(connection, "savepoint"), execute };
  }
  if (has(connection, "query")) {
    const execute: Driver["execute"] = (sql, values) => (connection as Queryable).query(sql, values);
    return { name: "query(text, values)", isSafe: () => isIdleInTransaction(connection), execute };
  }
  if (has<KnexTransaction>(connection, "raw", "isCompleted")) {
    const execute: Driver["execute"] = (sql, values) => connection.raw(sql.replace(PARAMETER, "?"), values);
    return { name: "a transaction of Knex", isSafe: always, execute };
  }
  if (has<KyselyTransaction>(connection, "executeQuery")) {
    const execute: Driver["execute"] = (sql, parameters) => {
      const query = { kind: "RawNode", sqlFragments: [sql], parameters: [] };
      return connection.executeQuery({ sql, parameters, query, queryId: { queryId: "regent" } });
    };
    return { name: "a transaction of Kysely", isTransaction: connection.isTransaction, execute };
  }
  if (has<DrizzleTransaction>(connection, "execute", "rollback")) {
    // Drizzle passes a savepoint on to `postgres` sooner than a statement.
    const client = field(field(connection, "session"), "client");
    if (has<PostgresTransaction>(client, "unsafe") && has(client, "savepoint")) return driverFor(client);
    const execute: Driver["execute"] = (sql, params) =>
      connection.execute({ getSQL: () => ({ toQuery: () => ({ sql, params }) }) } as never);
    return { name: "a transaction of Drizzle", isTransaction: true, execute };
  }
  const sequelize = field(connection, "sequelize");
  if (has(connection, "afterCommit") && has<{ query(sql: string, options: object): Promise<unknown> }>(sequelize, "query")) {
    // `prependSearchPath` would add a second statement, which PostgreSQL refuses beside parameters.
    const options = { transaction: connection, supportsSearchPath: false };
    const execute: Driver["execute"] = (sql, bind) => sequelize.query(sql, { ...options, bind });
    return { name: "a transaction of Sequelize", isSafe: always, execute };
  }
  throw new TypeError(SUPPORTED);
}

/** A query of `postgres` is lazy, so a savepoint that begins after a push would overtake it, and its rollback would undo the push. */
function sendNow(query: PromiseLike<unknown>): PromiseLike<unknown> {
  if (has<{ run(): void; executed: unknown }>(query, "run") && query.executed === false) {
    // Version 4 sends a savepoint immediately, whereas its public `execute` waits for a microtask.
    query.executed = true;
    query.run();
  } else if (has<{ execute(): void }>(query, "execute")) query.execute();
  return query;
}

/** Recent releases of `pg` report PostgreSQL's own status. It is outdated while another statement, such as a rollback, is under way. */
function isIdleInTransaction(client: unknown): boolean {
  const isIdle = field(client, "readyForQuery") === true;
  return isIdle && has<{ getTransactionStatus(): unknown }>(client, "getTransactionStatus") && client.getTransactionStatus() === "T";
}

const POOLS: Record<string, (candidate: unknown) => boolean> = {
  pg: (candidate) => field(candidate, "idleCount") !== undefined,
  pgPromise: (candidate) => field(candidate, "$pool") !== undefined,
  postgres: (candidate) => has(candidate, "begin", "unsafe") && !has(candidate, "savepoint"),
  drizzle: (candidate) => has(candidate, "$with") && !has(candidate, "rollback"),
  knex: (candidate) => has(candidate, "queryBuilder", "raw") && !field(candidate, "isTransaction"),
  kysely: (candidate) => has(candidate, "selectFrom") && !field(candidate, "isTransaction"),
  prisma: (candidate) => has(candidate, "$connect"),
  prisma8: (candidate) => has(candidate, "runtime", "transaction"),
  sequelize: (candidate) => has(candidate, "getQueryInterface"),
  // A DataSource and a Repository run their queries through their manager.
  typeorm: (candidate) => {
    const manager = field(candidate, "manager") ?? candidate;
    return has(manager, "getRepository") && !field(manager, "queryRunner");
  },
};

function isPool(candidate: unknown): boolean {
  return Object.values(POOLS).some((matches) => matches(candidate));
}

function has<Shape = Record<string, unknown>>(owner: unknown, ...methods: NoInfer<keyof Shape & string>[]): owner is Shape {
  return methods.every((name) => typeof field(owner, name) === "function");
}
