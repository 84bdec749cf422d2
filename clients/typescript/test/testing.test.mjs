import assert from "node:assert/strict";
import { test } from "node:test";
import { Regent } from "../dist/index.js";
import { capturePushes, makeJob } from "../dist/testing.js";

test("pushes, cancellations and a job's own ack are recorded until the capture ends", async () => {
  const regent = new Regent();
  const mail = regent.queue("mail");
  const { pushed, cancelled, restore } = capturePushes(regent);
  const job = makeJob({ at: new Date(0) }, { id: "a" });
  await mail.declare();
  await mail.schedule("daily", "0 0 * * *", 0);
  assert.deepEqual(await mail.push(job.data, { id: job.id, connection: {} }), { id: "a", status: "staged" });
  await job.ackAndPush(mail.message(1, { id: "b", key: "k", runAt: new Date(5) }));
  await mail.cancel("k");
  await assert.rejects(mail.push(new Set()), /Set/);
  assert.deepEqual(pushed, [
    { queue: "mail", id: "a", data: { at: "1970-01-01T00:00:00.000Z" } },
    { queue: "mail", id: "b", data: 1, key: "k", runAt: new Date(5) },
  ]);
  assert.deepEqual([cancelled, job.acknowledged], [[{ queue: "mail", key: "k" }], true]);
  restore();
  await assert.rejects(mail.push(1, { connection: {} }), /connection must be/);
});

test("a follow-up is recorded with its option, and a test chooses its job's queue and dead letters", async () => {
  const regent = new Regent();
  const { pushed } = capturePushes(regent);
  await regent.queue("export").pushMany([
    { data: 1, id: "a", waitForEarlier: true },
    { data: 2, id: "b", waitForEarlier: true, headers: { trace: "t" } },
    { data: Uint8Array.of(0, 255, 1).subarray(1), id: "c" },
  ]);
  assert.deepEqual(pushed, [
    { queue: "export", id: "a", data: 1, waitForEarlier: true },
    { queue: "export", id: "b", data: 2, waitForEarlier: true, headers: { trace: "t" } },
    { queue: "export", id: "c", data: Buffer.of(255, 1) },
  ]);
  const job = makeJob(1, { queue: "mail.urgent", deadLettersBefore: 2 });
  assert.deepEqual([job.queue, job.deadLettersBefore, makeJob(1).deadLettersBefore], ["mail.urgent", 2, 0]);
});
