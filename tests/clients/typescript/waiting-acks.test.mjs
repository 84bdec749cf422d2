// Acks wait for further ones only while nothing waits for them.
import assert from "node:assert/strict";
import { admin, onBothKinds, scenario } from "./scenario.mjs";

const { clock } = await import(new URL("clock.js", import.meta.resolve("regent-client")));
const HOUR_MS = 3_600_000;
const { now } = clock;
let hours = 100;
clock.now = () => now() + hours * HOUR_MS;

/** Sets the client's clock back at the first ack requests, so that an ack that waits for the next period does so for an hour. */
async function stretchWaits(s, count = Infinity) {
  // A worker that stops gives a pop from the future time to return.
  s.t.after(() => (hours += 100));
  // Without a start, the worker would report a negative age.
  const options = s.options.bind(s);
  s.options = (more) => options({ start: "all", ...more });
  await s.proxy(({ route }) => void (route === "ack" && count-- > 0 && hours--));
}

async function runInTurn(s, handled, ids) {
  for (const id of ids) {
    await s.push(id);
    await s.until(() => handled.includes(id));
  }
}

const requests = (s) => s.seen("ack").map(({ body }) => body.acknowledgments.map((ack) => ack.transactionId).join(""));

onBothKinds("a lone ack leaves immediately, and later ones wait until a nack or the shutdown", async (s) => {
  const handled = [];
  await s.queue.declare({ retryLimit: 0 });
  await stretchWaits(s, 2);
  s.work(({ id }) => {
    handled.push(id);
    if (id === "x") throw new Error("broken");
  });
  await runInTurn(s, handled, "a");
  await s.until(() => s.acks.length === 1);
  await runInTurn(s, handled, "bcx");
  await s.until(() => s.acks.length === 4);
  await runInTurn(s, handled, "de");
  await s.stop();
  assert.deepEqual(requests(s), ["a", "bcx", "de"]);
  await s.settle({ x: /broken/ });
});

scenario("acks do not wait in front of a backlog", async (s) => {
  const ids = Array.from({ length: 9 }, (_, number) => `a${number}`);
  const handled = [];
  await s.push(...ids);
  await stretchWaits(s);
  s.work((job) => handled.push(job.id));
  await s.until(() => handled.length === ids.length);
});

for (const [name, start] of Object.entries({
  "on a queue with a limit": async (s, handler) => {
    await s.queue.declare({ maxConcurrency: 9 });
    s.work(handler);
  },
  "in a namespace": (s, handler) => void s.regent.namespace(s.name).work(handler, s.options()),
  "with untilEmpty": (s, handler) => void s.work(handler, { untilEmpty: true }),
})) {
  scenario(`acks do not wait ${name}`, async (s) => {
    await admin.queue(s.name).declare({ namespace: s.name });
    await s.push("a", "b", "c");
    const handled = [];
    await stretchWaits(s);
    await start(s, async (job) => {
      // Each ack then needs a request of its own.
      await s.until(async () => (await s.depth()).pending === 3 - handled.length);
      handled.push(job.id);
    });
    await s.settle();
  });
}
