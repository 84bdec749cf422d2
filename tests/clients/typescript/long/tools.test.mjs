import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { after, describe, test } from "node:test";
import { PrismaPg } from "@prisma/adapter-pg";
import { defineContract } from "@prisma/orm-postgres/contract-builder";
import prisma8 from "@prisma/orm-postgres/runtime";
import { DeadLetter } from "regent-client";
import { lateStatementsScenario, ormScenarios } from "../orm.mjs";
import { run } from "../programs.mjs";

// Prisma would download its engine for migrations, which a client with a driver adapter does not need.
const offline = { PRISMA_SCHEMA_ENGINE_BINARY: "/bin/false", CHECKPOINT_DISABLE: "1" };
await run("node_modules/.bin/prisma generate --schema tests/long/schema.prisma", offline);
const require = createRequire(import.meta.url);
const { PrismaClient } = require("@prisma/client");

describe("Prisma", { concurrency: true }, () => {
  const prisma = new PrismaClient({ adapter: new PrismaPg({ connectionString: process.env.DATABASE_URL }) });
  after(() => prisma.$disconnect());
  lateStatementsScenario("Prisma", (body) => prisma.$transaction(body, { maxWait: 60_000, timeout: 60_000 }));
  for (const [name, db] of Object.entries({ Prisma: prisma, "Prisma with an extension": prisma.$extends({}) })) {
    const options = { maxWait: 60_000, timeout: 60_000 };
    ormScenarios(name, (body, level) => db.$transaction(body, { ...options, isolationLevel: level && "RepeatableRead" }), [db]);
  }
});

describe("Prisma 8", { concurrency: true }, () => {
  const contract = defineContract({ requiredCapabilities: ["conn.interactiveTransactions"], models: {} });
  const db = prisma8({ contract, url: process.env.DATABASE_URL });
  after(() => db.close());
  lateStatementsScenario("Prisma 8", (body) => db.transaction(body, { timeout: 60_000 }));
  ormScenarios("Prisma 8", (body, level) => db.transaction(body, { isolationLevel: level && "RepeatableRead", timeout: 60_000 }), [db]);
});

test("import and require share their classes", () => assert.equal(require("regent-client").DeadLetter, DeadLetter));

test("Jest loads the package without a transform", () => run("node_modules/.bin/jest --testRegex tests/long/jest.cjs --transform {}"));

test("a CommonJS program with every ORM compiles with module node16", () =>
  run("node_modules/.bin/tsc --ignoreConfig --strict --noEmit --skipLibCheck --module node16 --types node tests/long/types.cts"));

test("the types accept schemas, unions and Prisma 8, and reject misspelled options", () =>
  run("node_modules/.bin/tsc --ignoreConfig --strict --noEmit --skipLibCheck --module nodenext --types node tests/long/types.mts"));

test("a bundle in ES module format runs", async () => {
  const stdin = { contents: 'import { Regent } from "regent-client"; export default new Regent().queue("bundled");', resolveDir: "." };
  const { outputFiles } = await require("esbuild").build({ stdin, bundle: true, platform: "node", format: "esm", write: false });
  const { default: queue } = await import(`data:text/javascript,${encodeURIComponent(outputFiles[0].text)}`);
  assert.equal((await queue.push(1)).status, "queued");
});
