import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { describe } from "node:test";
import { admin, onBothKinds, pool, scenario, transaction } from "./scenario.mjs";

class Money {
  #cents = 1;
  get cents() {
    return this.#cents;
  }
}

describe("payloads and options", { concurrency: true }, () => {
  onBothKinds("64-bit ids arrive exactly, also beside a deeply nested payload", async (s) => {
    const [jobs, data] = [[], { row: 1234567890123456789n, ratio: 1e18 }];
    const texts = ['{"row": 1234567890123456789, "ratio": 1e18}', "[".repeat(1000) + "]".repeat(1000)];
    await pool.query("SELECT queen.push($1, 'a', text) FROM unnest($2::text[]) text", [s.name, texts]);
    await s.queue.pushMany([{ data }, { data, key: "k", delayMs: 0 }]);
    s.work((job) => (Array.isArray(job.data) ? job.ackAndPush(s.queue.message(data)) : jobs.push(job.data)), { concurrency: 9 });
    await s.until(() => jobs.length === 4);
    assert.deepEqual(jobs, Array(4).fill(data));
  });

  scenario("values that JSON would lose are refused on every path", async (s) => {
    const lossy = [
      new Map([[1, 2]]),
      new Set([1]),
      NaN,
      -Infinity,
      new Date(NaN),
      /a/,
      new Error(),
      new Uint8Array(1),
      new Money(),
      Promise.resolve(),
      () => 1,
    ];
    const refusal = { name: "TypeError", message: /at "value"/ };
    for (const value of lossy) {
      await assert.rejects(s.queue.push([{ value }]), refusal);
      await assert.rejects(s.queue.pushMany([{ data: 1, key: "k", delayMs: 0 }, { data: { value } }]), refusal);
      await assert.rejects(s.queue.schedule("k", "* * * * *", { value }), refusal);
      await assert.rejects(
        transaction((connection) => s.queue.push({ value }, { connection })),
        refusal,
      );
    }
    for (const items of [{ data: 1 }, "text", [1], [{ data: [undefined] }]]) await assert.rejects(s.queue.pushMany(items), TypeError);
    assert.equal((await s.depth()).pending, 0);
  });

  scenario("a composite partition or id has the text that PostgreSQL gives it", async (s) => {
    const nested = { bb: [1e21, -1.5e-7, 0.5], é: null, c: { 10: true, 9: new Date(0) }, ab: 'x"\n', none: undefined };
    for (const value of [["a", 1], [], {}, nested, 1.25e22]) {
      const [{ name }] = (await pool.query("SELECT $1::jsonb->>0 AS name", [JSON.stringify([value])])).rows;
      const { partition, transactionId } = s.queue.message(1, { partition: value, id: value });
      assert.deepEqual([partition, transactionId], [name, name]);
    }
    assert.throws(() => s.queue.message(1, { id: Promise.resolve("a") }), /id must be/);
    assert.equal(s.queue.message(1, { id: NaN }).transactionId.length, 36);
  });

  scenario("an option that is null has its default, and an invalid one is named", async (s) => {
    await s.proxy();
    s.work(() => {}, { group: null, start: null, concurrency: null, timeoutSeconds: null });
    await s.until(() => s.seen("pop").length > 0);
    assert.match(s.seen("pop")[0].path, /consumerGroup=__QUEUE_MODE__&subscriptionMode=all/);
    const invalid = {
      group: 5,
      start: "oldest",
      timeoutSeconds: 0,
      retryDelaysMs: [NaN],
      maxDeliveries: -1,
      retryLimit: 0.5,
      around: 1,
      size: 0,
      waitMs: -1,
    };
    for (const [name, value] of Object.entries(invalid))
      await assert.rejects(
        s.workBatch(() => {}, { [name]: value }),
        new RegExp(name),
      );
  });

  onBothKinds("a job sees the context of the call of work, and not that of the previous job", async (s) => {
    const [storage, found] = [new AsyncLocalStorage(), new Set()];
    await s.push(...Array.from({ length: 60 }, (_, n) => `a${n}`));
    storage.run("outer", () => s.work((job) => found.add(storage.getStore()) && storage.enterWith(job.id), { concurrency: 3 }));
    await s.settle();
    assert.deepEqual([...found], ["outer"]);
  });

  scenario("a dead letter names the causes of its error", async (s) => {
    await s.push("a");
    s.work(() => Promise.any([Promise.reject(new Error("checkout failed", { cause: new Error("card declined") }))]));
    await s.settle({ a: /AggregateError.*checkout failed.*card declined/ });
  });

  scenario("a large number stays a number, and is an integer for other languages", async (s) => {
    const nanoseconds = 1798994129123 * 1e6;
    const items = [{ data: { nanoseconds } }, { data: nanoseconds }];
    await s.queue.pushMany(items);
    await transaction((connection) => s.queue.pushMany(items, { connection }));
    assert.deepEqual(
      (await s.receive(4)).map(({ data }) => ({ data })),
      [...items, ...items],
    );
    const headers = { authorization: `Bearer ${process.env.REGENT_TOKEN}` };
    const popped = await fetch(`${process.env.REGENT_URL}/api/v1/pop/queue/${s.name}?wait=true`, { headers });
    assert.match(await popped.text(), /"nanoseconds":1798994129123000000\s*}/);
  });

  scenario("a worker reads inherited options", async (s) => {
    await s.proxy();
    s.queue.work(() => {}, Object.create(s.options()));
    await s.until(() => s.seen("pop").length > 0);
    assert.match(s.seen("pop")[0].path, /consumerGroup=g&/);
  });

  scenario("request neither rounds a dead letter's ids, nor sends a value that JSON would lose", async (s) => {
    const push = (payload) => s.regent.request("POST", "/api/v1/push", { items: [{ queue: s.name, payload }] });
    await assert.rejects(push(new Set([1])), /Set/);
    await push({ row: 2n ** 62n + 1n });
    await s.work(() => assert.fail(), { untilEmpty: true });
    const { messages } = await s.regent.request("GET", `/api/v1/dlq?queue=${s.name}`);
    assert.deepEqual(messages[0].data, { row: 2n ** 62n + 1n });
  });

  scenario("an error that cannot be printed fails only its job", async (s) => {
    await s.push("a1", "a2");
    const unprintable = Object.defineProperty(new Error(), "message", { get: () => assert.fail("the response is closed") });
    s.work((job) => job.id === "a2" || Promise.reject(unprintable));
    await s.settle({ a1: /cannot be printed/ });
  });

  scenario("a job that was sent through SQS can pass its headers on", async (s) => {
    await s.queue.push(1, { headers: { trace: "t", "queen-send": "{}" } });
    assert.deepEqual((await s.receive(1))[0].headers, { trace: "t" });
  });

  scenario("options mean the same over HTTP, as a timer and in a transaction", async (s) => {
    const objectId = { toJSON: () => "65f0" };
    const cases = [
      [{ id: 0, partition: 42, headers: new Map([["tenant", 7]]) }, ["0", "42", { tenant: "7" }]],
      [{ id: 2n ** 63n, partition: "", headers: new Headers({ Tenant: "ann" }) }, [`${2n ** 63n}`, "Default", { tenant: "ann" }]],
      [{ id: objectId, partition: objectId, headers: { unset: null, at: new Date(0) } }, ["65f0", "65f0", { at: new Date(0).toJSON() }]],
    ];
    const ways = [
      (options) => s.queue.push(1, options),
      (options) => s.queue.push(1, { ...options, key: cases.findIndex(([one]) => one === options), delayMs: 0 }),
      (options) => transaction((connection) => s.queue.push(1, { ...options, connection })),
    ];
    const invalid = [{ id: Symbol() }, { partition: new Map() }, { headers: "a=b" }, { headers: { a: [] } }, { waitForEarlier: "false" }];
    await s.queue.declare({ dedupWindowSeconds: 0 });
    for (const push of ways) {
      for (const options of invalid) {
        await assert.rejects(push(options), { name: "TypeError", message: new RegExp(Object.keys(options)[0].replace(/s$/, "")) });
      }
      for (const [options] of cases) await push(options);
      const jobs = await s.receive(cases.length);
      assert.deepEqual(jobs.map(({ id, partition, headers }) => [id, partition, headers]).sort(), cases.map(([, job]) => job).sort());
    }
  });

  scenario("a text such as false is refused as a switch, and true still works", async (s) => {
    for (const name of ["newestOnly", "untilEmpty", "halve"]) {
      await assert.rejects(s.workBatch(() => {}, { [name]: "false" }), new RegExp(`${name} must be true or false`));
    }
    assert.throws(() => s.connect({ requireTransaction: "0" }), /requireTransaction/);
    assert.equal(await s.work(() => {}, { untilEmpty: "true" }), "empty");
  });
});
