import assert from "node:assert/strict";
import { describe } from "node:test";
import { DeadLetter, Regent, RetryLater } from "regent-client";
import { capturePushes, makeJob } from "regent-client/testing";
import { admin, scenario } from "./scenario.mjs";

const stored = async (name) => (await admin.request("GET", `/api/v1/resources/queues/${name}`)).options;

describe("an option works, or the call throws", { concurrency: true }, () => {
  scenario("every call refuses an unknown option before it sends anything", async (s) => {
    await s.proxy();
    const [{ regent, queue }, handler] = [s, () => {}];
    const calls = [
      (options) => new Regent(options),
      (options) => regent.queue("q", undefined, options),
      (options) => regent.namespace("n", undefined, options),
      (options) => regent.request("GET", "/health", undefined, options),
      (options) => regent.work([queue.worker(handler, { untilEmpty: true })], options),
      (options) => queue.declare(options),
      (options) => queue.message(1, options),
      (options) => queue.push(1, options),
      (options) => queue.pushMany([{ data: 1 }], options),
      (options) => queue.pushMany([{ data: 1 }, options]),
      (options) => queue.cancel("k", options),
      (options) => queue.status("a", options),
      (options) => queue.schedule("k", "0 0 29 2 *", 1, options),
      (options) => queue.unschedule("k", options),
      (options) => queue.worker(handler, options),
      (options) => regent.namespace("n").batchWorker(handler, options),
      (options) => makeJob(1, options),
      (options) => new RetryLater(1, options),
      (options) => new DeadLetter("no", options),
    ];
    for (const call of calls) {
      await assert.rejects(async () => call({ moon: null }), { name: "TypeError", message: /has no option "moon"; it takes/ });
      for (const other of [5, new Date(), new Map()]) await assert.rejects(async () => call(other), TypeError);
    }
    assert.throws(() => regent.queue("q", { ordered: false }), /pass options to declare/);
    assert.throws(() => queue.worker(handler, { start: "new" }), /needs a named group/);
    assert.throws(() => new Regent({ ca: "-----BEGIN CERTIFICATE-----" }), /ca has no effect/);
    assert.deepEqual(s.requests, []);
  });

  scenario("a value that would lose or misdirect a job is refused", async (s) => {
    class OrderId {
      #number = 1;
      toString() {
        return `order-${this.#number}`;
      }
    }
    for (const id of [new OrderId(), ["shop", new OrderId()], { shop: new Map([[1, 2]]) }]) {
      await assert.rejects(s.queue.push(1, { id }), /id holds an object that has no fields/);
    }
    await assert.rejects(s.queue.push(s.queue.message(1, { delayMs: 60_000 })), /pass a prepared message to job.ackAndPush/);
    await assert.rejects(s.queue.declare({ deadLetterQueue: false }), /until both deadLetterQueue and dlqAfterMaxRetries are false/);
    assert.throws(() => new RetryLater(new Date()), /not a Date/);
    for (const handler of [function* () {}, async function* () {}]) assert.throws(() => s.queue.worker(handler), /is a generator/);
    assert.equal((await s.depth()).pending, 0);
  });

  scenario("ackAndPush takes messages only from a client with the same destination", async (s) => {
    const next = (options, data) => new Regent(options).queue(`${s.name}-next`).message(data, { key: "k", delayMs: 3_600_000 });
    const others = [{ url: "http://127.0.0.1:1" }, { token: "other" }, { headers: { "X-Queen-Tenant": crypto.randomUUID() } }];
    const refusals = [];
    await s.push("a");
    const handler = async (job) => {
      for (const options of others) await job.ackAndPush(next(options, 0)).catch((error) => refusals.push(error.message));
      await job.ackAndPush(next({}, 1), next({}, 2));
    };
    assert.equal(await s.work(handler, { untilEmpty: true }), "empty");
    assert.deepEqual(refusals.map((message) => message.includes("another url, token or tenant")), [true, true, true]);
    assert.equal((await admin.request("GET", `/api/v1/timers/${s.name}-next`)).rows.length, 1);
  });

  scenario("the error names the option that was probably meant, also during a capture", async (s) => {
    capturePushes(s.regent);
    const meant = (name) => new RegExp(`did you mean "${name}"`);
    for (const [wrong, right] of Object.entries({ delay: "delayMs", jobId: "id", db: "connection", run_at: "runAt", key: "id" })) {
      await assert.rejects(s.queue.push(1, { [wrong]: 5 }), meant(right));
    }
    for (const [wrong, right] of Object.entries({ encrypted: "encryptionEnabled", ttl: "retentionSeconds", maxSize: "maxStoredBytes" })) {
      await assert.rejects(s.queue.declare({ [wrong]: 5 }), meant(right));
    }
  });

  scenario("an option that is undefined is absent", async (s) => {
    await s.queue.declare({ ttl: undefined });
    await s.queue.push(1, { delay: undefined, key: undefined });
    assert.deepEqual([(await s.receive(1)).length, makeJob(1, { attempt: undefined, moon: undefined }).attempt], [1, 1]);
  });

  scenario("declare changes nothing if an option would have no effect", async (s) => {
    const before = await stored(s.name);
    await assert.rejects(s.queue.declare({ retryLimit: 9, retryBackoff: 2 }), /retryBackoff has no effect until you set retryDelay/);
    await assert.rejects(s.queue.declare({ retryLimit: 9, retentionSeconds: NaN }), /retentionSeconds cannot be NaN/);
    await assert.rejects(s.queue.declare({ retryLimit: Infinity }), /retryLimit cannot be Infinity/);
    assert.deepEqual(await stored(s.name), before);
  });

  scenario("a new period turns retention on, unless that would activate another", async (s) => {
    const isOnAfter = async (options) => s.queue.declare(options).then(async () => (await stored(s.name)).retentionEnabled);
    assert.equal(await isOnAfter({ retentionSeconds: "7d" }), true);
    assert.equal(await isOnAfter({ retentionSeconds: "8d", retentionEnabled: false }), false);
    assert.equal(await isOnAfter({ retentionSeconds: "192h" }), false);
    assert.equal(s.warned(/no effect until you set retentionEnabled/), 2);
    const before = await stored(s.name);
    await assert.rejects(s.queue.declare({ completedRetentionSeconds: "1d" }), /would also activate the stored retentionSeconds/);
    assert.deepEqual(await stored(s.name), before);
    assert.equal(await isOnAfter({ completedRetentionSeconds: "1d", retentionSeconds: "8d" }), true);
  });
});
