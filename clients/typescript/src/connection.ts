// Runs a statement in the transaction of a driver or an ORM. Each is recognised by its shape, so that none is a dependency.

/** A client of `pg`, or a transaction of TypeORM. */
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
  Queryable | PostgresTransaction | PrismaTransaction | KnexTransaction | KyselyTransaction | DrizzleTransaction | SequelizeTransaction;

/** The statement must use each parameter once and in order, because Knex does not number them. */
export type Execute = (sql: string, values: string[], options?: { readsRows: true }) => PromiseLike<unknown>;

export function executorFor(connection: Connection): Execute {
  // A pool would run the statement on any connection, where it would commit even if the caller rolls back.
  if (isPool(connection)) throw new TypeError("connection is a pool; pass the client that runs your transaction");
  if (has<PrismaTransaction>(connection, "$executeRawUnsafe")) {
    // Prisma cannot read a column of the type void.
    return (sql, values, options) => connection[options?.readsRows ? "$queryRawUnsafe" : "$executeRawUnsafe"](sql, ...values);
  }
  if (has<PostgresTransaction>(connection, "unsafe")) return (sql, values) => connection.unsafe(sql, values);
  if (has<Queryable>(connection, "query")) return (sql, values) => connection.query(sql, values);
  if (has<KnexTransaction>(connection, "raw", "isCompleted")) return (sql, values) => connection.raw(sql.replace(/\$\d+/g, "?"), values);
  if (has<KyselyTransaction>(connection, "executeQuery")) {
    return (sql, parameters) => {
      const query = { kind: "RawNode", sqlFragments: [sql], parameters: [] };
      return connection.executeQuery({ sql, parameters, query, queryId: { queryId: "regent" } });
    };
  }
  if (has<DrizzleTransaction>(connection, "execute", "rollback")) {
    return (sql, params) => connection.execute({ getSQL: () => ({ toQuery: () => ({ sql, params }) }) } as never);
  }
  const sequelize = member(connection, "sequelize");
  if (has(connection, "afterCommit") && has<{ query(sql: string, options: object): Promise<unknown> }>(sequelize, "query")) {
    return (sql, bind) => sequelize.query(sql, { bind, transaction: connection });
  }
  throw new TypeError(
    "connection must be a client of pg, or a transaction of postgres, Drizzle, Knex, Kysely, Prisma, Sequelize or TypeORM",
  );
}

/** Runs a statement whose result is one text. Libraries return `{ rows }`, `rows` or `[rows, details]`, and may rename columns. */
export async function selectText(execute: Execute, sql: string, values: string[]): Promise<string> {
  const result = await execute(sql, values, { readsRows: true });
  const [row] = [member(result, "rows") ?? result].flat(2);
  const [text] = Object.values<unknown>(typeof row === "object" ? { ...row } : [row]);
  if (typeof text !== "string") throw new TypeError("connection must return the rows of a query");
  return text;
}

const POOLS: Record<string, (candidate: unknown) => boolean> = {
  pg: (candidate) => member(candidate, "idleCount") !== undefined,
  pgPromise: (candidate) => member(candidate, "$pool") !== undefined,
  postgres: (candidate) => has(candidate, "begin", "unsafe") && !has(candidate, "savepoint"),
  drizzle: (candidate) => has(candidate, "$with") && !has(candidate, "rollback"),
  knex: (candidate) => has(candidate, "queryBuilder", "raw") && !member(candidate, "isTransaction"),
  kysely: (candidate) => has(candidate, "selectFrom") && !member(candidate, "isTransaction"),
  prisma: (candidate) => has(candidate, "$connect"),
  sequelize: (candidate) => has(candidate, "getQueryInterface"),
  // A DataSource and a Repository run their queries through their manager.
  typeorm: (candidate) => {
    const manager = member(candidate, "manager") ?? candidate;
    return has(manager, "getRepository") && !member(manager, "queryRunner");
  },
};

function isPool(candidate: unknown): boolean {
  return Object.values(POOLS).some((matches) => matches(candidate));
}

function member(owner: unknown, name: string): unknown {
  return (owner as Record<string, unknown> | null | undefined)?.[name];
}

function has<Shape = Record<string, unknown>>(owner: unknown, ...methods: NoInfer<keyof Shape & string>[]): owner is Shape {
  return methods.every((name) => typeof member(owner, name) === "function");
}
