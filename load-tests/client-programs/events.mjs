// The application of load-tests/events in Node.js. Arguments: the peer, and its port on 127.0.0.1.
// event_runs.py describes the commands that it reads, and events/ is the same program in Go.
// A failed push ends the program as an unhandled rejection.
import { randomBytes, randomUUID } from "node:crypto";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { AckPolicy, jetstream, jetstreamManager } from "@nats-io/jetstream";
import { connect as connectNats } from "@nats-io/transport-node";
import { connect as connectAmqp } from "amqplib";
import { Regent } from "regent-client";

const DEVICES = 1000;
const CALLERS = 256;
const BACKLOG_MAX = 5000;
const PREFETCH = 500;
const TIMEOUT_MS = 60_000;
// With its id and time, an event has about 256 bytes.
const TEXTS = Array.from({ length: 4096 }, () => randomBytes(156).toString("base64"));

const [peer, port] = process.argv.slice(2);
const address = `127.0.0.1:${port}`;
const unhandled = new Set();
let lastId = 0;
let unconfirmed = 0;
let delays = [];

function handle({ id, at }) {
  // A redelivery does not count again.
  if (unhandled.delete(id)) delays.push(performance.now() - at);
}

// Each starts its consumer, and returns a function that resolves when the broker has confirmed an event.
const peers = {
  async regent() {
    const queue = new Regent({ url: `http://${address}` }).queue("events");
    await queue.declare({ ordered: true });
    void queue.work((job) => handle(job.data), { concurrency: 100 });
    return (device, event) => queue.push(event, { partition: device });
  },

  async "nats-safe"() {
    const connection = await connectNats({ servers: address });
    const manager = await jetstreamManager(connection);
    await manager.streams.add({ name: "events", subjects: ["events.*"] });
    await manager.consumers.add("events", { durable_name: "workers", ack_policy: AckPolicy.Explicit, max_ack_pending: -1 });
    const client = jetstream(connection, { timeout: TIMEOUT_MS });
    const consumer = await client.consumers.get("events", "workers");
    await consumer.consume({
      max_messages: PREFETCH,
      callback(message) {
        handle(message.json());
        message.ack();
      },
    });
    return (device, event) => client.publish(`events.${device}`, JSON.stringify(event), { msgID: randomUUID() });
  },

  async "rabbitmq-safe"() {
    // With one connection, flow control of the publisher would also hold back the acks.
    const [outgoing, incoming] = await Promise.all([1, 2].map(() => connectAmqp(`amqp://${address}`, { noDelay: true })));
    const [publisher, consumer] = await Promise.all([outgoing.createConfirmChannel(), incoming.createChannel()]);
    await publisher.assertQueue("events", { durable: true, arguments: { "x-queue-type": "quorum" } });
    await consumer.prefetch(PREFETCH);
    // One ack covers all deliveries of a turn of the event loop.
    let newest;
    const acknowledge = () => {
      consumer.ack(newest, true);
      newest = undefined;
    };
    await consumer.consume("events", (message) => {
      handle(JSON.parse(message.content));
      if (!newest) setImmediate(acknowledge);
      newest = message;
    });
    return (_device, event) => {
      const { promise, resolve, reject } = Promise.withResolvers();
      const content = Buffer.from(JSON.stringify(event));
      publisher.sendToQueue("events", content, { persistent: true }, (error) => (error ? reject(error) : resolve()));
      return promise;
    };
  },
};
const push = await peers[peer]();

async function pushNext() {
  const id = ++lastId;
  unhandled.add(id);
  unconfirmed++;
  await push(`device-${id % DEVICES}`, { id, at: performance.now(), text: TEXTS[id % TEXTS.length] });
  unconfirmed--;
}

/** Arrivals are dropped while the backlog is full, so a broker that cannot keep up shows a lower rate. */
async function offer(rate, signal) {
  let due = performance.now();
  while (!signal.aborted) {
    while (due <= performance.now()) {
      if (unhandled.size < BACKLOG_MAX) void pushNext();
      due += (-Math.log1p(-Math.random()) / rate) * 1000;
    }
    await sleep(Math.max(due - performance.now(), 1));
  }
}

async function callRepeatedly(signal) {
  while (!signal.aborted) await (unhandled.size < BACKLOG_MAX ? pushNext() : sleep(2));
}

async function drain() {
  const deadline = performance.now() + TIMEOUT_MS;
  while (unconfirmed || unhandled.size) {
    if (performance.now() > deadline) throw new Error(`${unconfirmed} events were not confirmed, and ${unhandled.size} were not handled`);
    await sleep(2);
  }
}

const commands = {
  async prepare() {
    for (let device = 0; device < DEVICES; device++) void pushNext();
    await drain();
    return {};
  },
  async run(rate, seconds) {
    const began = performance.now();
    const load = new AbortController();
    delays = [];
    if (rate) void offer(rate, load.signal);
    else for (let caller = 0; caller < CALLERS; caller++) void callRepeatedly(load.signal);
    await sleep(seconds * 1000);
    load.abort();
    await drain();
    return { handled: delays.length, seconds: (performance.now() - began) / 1000 };
  },
  delays() {
    const sorted = Float64Array.from(delays).sort();
    return { p50_ms: sorted[Math.floor(sorted.length * 0.5)], p99_ms: sorted[Math.floor(sorted.length * 0.99)] };
  },
};
for await (const line of createInterface({ input: process.stdin })) {
  const [command, ...numbers] = line.split(" ");
  console.log(JSON.stringify(await commands[command](...numbers.map(Number))));
}
process.exit();
