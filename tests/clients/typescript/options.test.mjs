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

  scenario("an older broker's refusal of a period names the remedy", async (s) => {
    await s.proxy(() => [400, JSON.stringify({ error: 'retentionEnabled must be a boolean, got "auto"' }), "application/json"]);
    await assert.rejects(s.queue.declare({ retentionSeconds: 60 }), { name: "RequestError", message: /pass retentionEnabled/ });
  });
});
