import assert from "node:assert/strict";
import { after, describe } from "node:test";
import { drizzle } from "drizzle-orm/node-postgres";
import { drizzle as drizzleOnPostgres } from "drizzle-orm/postgres-js";
import createKnex from "knex";
import { CamelCasePlugin, Kysely, PostgresDialect } from "kysely";
import pg from "pg";
import postgres from "postgres";
import postgres3 from "postgres3";
import { Sequelize } from "sequelize";
import { DataSource, EntitySchema } from "typeorm";
import { lateStatementsScenario, ormScenarios, savepointScenario } from "./orm.mjs";
import { pool, scenario } from "./scenario.mjs";

const url = process.env.DATABASE_URL;
const sql = postgres(url);
const sql3 = postgres3(url);
const knex = createKnex({ client: "pg", connection: url });
const kysely = new Kysely({ dialect: new PostgresDialect({ pool }), plugins: [new CamelCasePlugin()] });
const sequelize = new Sequelize(url, { logging: false });
const withSearchPath = new Sequelize(url, { logging: false, dialectOptions: { prependSearchPath: true } });
const entity = new EntitySchema({ name: "order", columns: { id: { type: Number, primary: true } } });
const typeorm = await new DataSource({ type: "postgres", url, entities: [entity] }).initialize();

describe("transactions that have ended", { concurrency: true }, () => {
  const ownPool = () => new pg.Pool({ connectionString: url, allowExitOnIdle: true });
  const ownSql = postgres(url);
  after(() => ownSql.end());
  lateStatementsScenario("postgres", (body) => sql.begin(body));
  lateStatementsScenario("Drizzle on pg", (body) => drizzle(ownPool()).transaction(body));
  lateStatementsScenario("Drizzle on postgres", (body) => drizzleOnPostgres(ownSql).transaction(body));
  scenario("Drizzle: a late push fails although an earlier one passed the check", async (s) => {
    const connection = await drizzle(ownPool()).transaction((tx) => s.queue.push(1, { connection: tx }).then(() => tx));
    await assert.rejects(s.queue.push(2, { connection }), { reason: "no_transaction" });
  });
  lateStatementsScenario("Knex", (body) => knex.transaction(body));
  const ownKysely = new Kysely({ dialect: new PostgresDialect({ pool: ownPool() }) });
  lateStatementsScenario("Kysely", (body) => ownKysely.transaction().execute(body));
  lateStatementsScenario("Sequelize", (body) => sequelize.transaction(body));
  lateStatementsScenario("TypeORM", (body) => typeorm.transaction(body));
});

describe("ORMs", { concurrency: 8 }, () => {
  after(() => Promise.all([sql.end(), sql3.end(), knex.destroy(), sequelize.close(), withSearchPath.close(), typeorm.destroy()]));
  for (const [driver, db] of Object.entries({ pg: drizzle(pool), postgres: drizzleOnPostgres(sql) })) {
    ormScenarios(`Drizzle on ${driver}`, (body, isolationLevel) => db.transaction(body, isolationLevel && { isolationLevel }), [
      db,
      db.$client,
    ]);
    scenario(`Drizzle on ${driver}: pushes that are not awaited precede the commit`, async (s) => {
      let pushes;
      await db.transaction(async (connection) => {
        pushes = Promise.allSettled([1, 2].map((data) => s.queue.push(data, { connection })));
      });
      assert.deepEqual((await pushes).map((push) => push.reason ?? push.value.status), ["staged", "staged"]);
      assert.deepEqual((await s.receive(2)).map((job) => job.data), [1, 2]);
    });
    savepointScenario(`Drizzle on ${driver}`, (body) => db.transaction(body), (tx, body) => tx.transaction(body));
  }
  for (const [name, db] of Object.entries({ postgres: sql, "postgres 3": sql3 })) {
    savepointScenario(name, (body) => db.begin(body), (tx, body) => tx.savepoint(body));
  }
  savepointScenario("Drizzle on postgres 3", (body) => drizzleOnPostgres(sql3).transaction(body), (tx, body) => tx.transaction(body));
  savepointScenario("Knex", (body) => knex.transaction(body), (tx, body) => tx.transaction(body));
  savepointScenario("Sequelize", (body) => sequelize.transaction(body), (transaction, body) => sequelize.transaction({ transaction }, body));
  savepointScenario("TypeORM", (body) => typeorm.transaction(body), (tx, body) => tx.transaction(body));
  savepointScenario(
    "Kysely",
    async (body) => {
      const tx = await kysely.startTransaction().execute();
      await body(tx).finally(() => tx.commit().execute());
    },
    async (tx, body) => {
      const inner = await tx.savepoint("step").execute();
      await body(inner).finally(() => inner.rollbackToSavepoint("step").execute());
    },
  );
  scenario("postgres and Kysely: a push that is not awaited precedes the commit", async (s) => {
    const pushes = [];
    const push = (data, connection) => pushes.push(s.queue.push(data, { connection }));
    await sql.begin(async (tx) => push(1, tx));
    await kysely.transaction().execute(async (tx) => push(2, tx));
    await Promise.all(pushes);
    assert.deepEqual((await s.receive(2)).map((job) => job.data), [1, 2]);
  });
  scenario("every library can carry the check of the tenant", async (s) => {
    s.connect({ headers: { "x-queen-tenant": "7c9e6679-7425-40de-944b-e07fc1f90ae7" } });
    const push = (connection) => s.queue.push(1, { connection });
    const isRefusal = (error) => /acts for tenant/.test((error.cause ?? error).message);
    for (const db of [drizzle(pool), knex, sequelize, typeorm]) await assert.rejects(db.transaction(push), isRefusal);
    await assert.rejects(sql.begin(push), isRefusal);
    await assert.rejects(kysely.transaction().execute(push), isRefusal);
  });
  ormScenarios("Knex", (body, isolationLevel) => knex.transaction(body, { isolationLevel }), [knex]);
  ormScenarios("Kysely", (body, level) => kysely.transaction().setIsolationLevel(level).execute(body), [kysely]);
  for (const [name, db] of Object.entries({ Sequelize: sequelize, "Sequelize with a search path": withSearchPath })) {
    ormScenarios(name, (body, isolationLevel) => db.transaction({ isolationLevel }, body), [db]);
  }
  ormScenarios("postgres", (body, level = "read committed") => sql.begin(`isolation level ${level}`, body), [sql]);
  ormScenarios("postgres 3", (body, level = "read committed") => sql3.begin(`isolation level ${level}`, body), [sql3]);
  const pools = [typeorm, typeorm.manager, typeorm.getRepository(entity)];
  ormScenarios("TypeORM", (body, level = "read committed") => typeorm.transaction(level.toUpperCase(), body), pools);
  ormScenarios(
    "TypeORM's QueryRunner",
    (body, level = "read committed") => typeorm.transaction(level.toUpperCase(), (tx) => body(tx.queryRunner)),
    pools,
  );
});
