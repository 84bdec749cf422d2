import assert from "node:assert/strict";
import { describe } from "node:test";
import { admin, onBothKinds, pool, scenario, transaction } from "./scenario.mjs";

const HOUR = { delayMs: 3_600_000 };
const timers = async (s) => (await admin.request("GET", `/api/v1/timers/${s.name}`)).rows;

/** Every statement that the client runs on a connection, apart from acks. */
const statements = ({ queue }, connection) => [
  () => queue.push("one", { connection }),
  () => queue.pushMany([{ data: "many" }, { data: "many" }], { connection }),
  () => queue.cancel("kept", { connection }),
];

describe("receipts", { concurrency: true }, () => {
  scenario("a connection that only builds a statement is refused", async (s) => {
    for (const method of ["query", "unsafe"]) {
      const connection = { [method]: (text, values) => ({ text, values }) };
      for (const run of statements(s, connection)) await assert.rejects(run, { name: "TypeError", message: /did not return.*adapter/ });
    }
    await s.push("a");
    s.work((job) => job.ack({ query: (text) => ({ text }) }));
    await s.settle({ a: /did not return/ });
  });

  scenario("an adapter may return its rows in any shape, and one without rows causes one warning", async (s) => {
    const shapes = [({ rows }) => rows[0].receipt, ({ rows }) => ({ data: { records: rows.map(Object.values) } }), () => {}, () => ({})];
    const warnings = [];
    for (const shape of shapes) {
      await transaction((client) => s.queue.push(1, { connection: { query: (text, values) => client.query(text, values).then(shape) } }));
      warnings.push(s.warned(/cannot tell/));
    }
    assert.deepEqual([warnings, (await s.receive(4)).length], [[0, 0, 1, 1], 4]);
    s.connect({ requireTransaction: true });
    await assert.rejects(s.queue.push(1, { connection: { async query() {} } }), /did not return/);
  });

  scenario("a library with another calling convention gets an error that names the supported ones", async (s) => {
    const connection = { query: async (statement) => statement.sql.trim() };
    await assert.rejects(s.queue.push(1, { connection }), /as query\(text, values\).*trim.*Prisma 7 or 8.*adapter/);
  });

  onBothKinds("a connection without a transaction changes nothing", async (s) => {
    const [client, reasons] = [await pool.connect(), []];
    s.t.after(() => client.release());
    await s.queue.push(0, { key: "kept", ...HOUR });
    for (const run of statements(s, client)) await assert.rejects(run, { name: "TransactionError", reason: "no_transaction" });
    await s.push("a1", "a2");
    const ack = (job) => job.ack(client).catch((error) => reasons.push(error.reason));
    s.workBatch((jobs) => (reasons.length > 0 ? transaction((tx) => Promise.all(jobs.map((job) => job.ack(tx)))) : ack(jobs[0])));
    await s.settle();
    assert.deepEqual([reasons, (await timers(s)).length], [["no_transaction"], 1]);
  });

  scenario("with requireTransaction: false, a connection may commit each statement", async (s) => {
    s.connect({ requireTransaction: false });
    const client = await pool.connect();
    await s.queue.push(1, { connection: client }).finally(() => client.release());
    assert.equal((await s.receive(1)).length, 1);
  });

  scenario("an adapter without rows learns that its transaction has ended", async (s) => {
    const client = await pool.connect();
    s.t.after(() => client.release());
    const connection = { query: async (text, values) => void (await client.query(text, values)) };
    await assert.rejects(s.queue.push(1, { connection }), { reason: "no_transaction" });
  });

  scenario("a push behind a rollback that is still under way fails", async (s) => {
    const client = await pool.connect();
    s.t.after(() => client.release());
    await client.query("BEGIN");
    await Promise.all([client.query("ROLLBACK"), assert.rejects(s.queue.push(1, { connection: client }), { reason: "no_transaction" })]);
  });

  for (const [name, adapt] of Object.entries({ pg: (client) => client, adapter: (client) => ({ query: client.query.bind(client) }) })) {
    scenario(`${name}: pushes that are not awaited keep their place before a savepoint and the commit`, async (s) => {
      const pushes = [];
      await transaction(async (client) => {
        const push = (data) => pushes.push(s.queue.push(data, { connection: adapt(client) }));
        [1, 2].forEach(push);
        await client.query("SAVEPOINT step");
        await Promise.all(pushes);
        await client.query("ROLLBACK TO step");
        [3, 4].forEach(push);
      });
      await Promise.all(pushes);
      assert.deepEqual((await s.receive(4)).map((job) => job.data), [1, 2, 3, 4]);
    });
  }

  scenario("an idle client of pg needs no further statement for the check", async (s) => {
    await transaction(async (connection) => {
      const { mock } = s.t.mock.method(connection, "query");
      await s.queue.push(1, { connection }).finally(() => mock.restore());
      assert.equal(mock.callCount(), 1);
    });
  });
});

describe("tenants", { concurrency: true }, () => {
  const [OWN, OTHER] = ["00000000-0000-0000-0000-000000000001", "7c9e6679-7425-40de-944b-e07fc1f90ae7"];
  const token = (org) => `e30.${Buffer.from(JSON.stringify({ jti: OTHER, app: { org } })).toString("base64url")}.x`;
  const ways = {
    header: (tenant) => ({ headers: { "X-Queen-Tenant": tenant } }),
    "header with a token": (tenant) => ({ headers: { Authorization: `Bearer ${token(tenant)}` } }),
    "token that fetch adds": (tenant) => ({ token: "", fetch: async () => Response.json({ tenant, multiTenant: true }) }),
    token: (tenant) => ({ token: token(tenant) }),
    "token function": (tenant) => ({ token: () => token(tenant) }),
    "asynchronous token function": (tenant) => ({ token: async () => token(tenant) }),
  };
  for (const [name, options] of Object.entries(ways)) {
    scenario(`the role must belong to the tenant of the ${name}`, async (s) => {
      // The brokers of these tests have no tenant claim, and the rollback keeps this one from the other tests.
      const run = (index) => async (client) => {
        await client.query(`INSERT INTO queen.system_state (key, value) VALUES ('tenant_claim', '{"name": "app.org"}')`);
        await statements(s, client)[index]();
      };
      s.connect(options(OTHER));
      for (const index of [0, 1, 2]) await assert.rejects(transaction(run(index), "ROLLBACK"), /acts for tenant 7c9e/);
      s.connect(options(OWN));
      for (const index of [0, 1, 2]) await transaction(run(index), "ROLLBACK");
    });
  }
});
