import assert from "node:assert/strict";
import { describe } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Regent } from "regent-client";
import { aborted, admin, never, onBothKinds, scenario, transaction } from "./scenario.mjs";

/** Declares the queues `urgent` and `bulk` in a namespace with the scenario's name. */
async function declareBoth(s, { urgentIsOrdered = s.ordered } = {}) {
  const [urgent, bulk] = ["urgent", "bulk"].map((name) => admin.queue(`${s.name}.${name}`));
  await urgent.declare({ ordered: urgentIsOrdered, priority: 1 });
  await bulk.declare({ ordered: s.ordered });
  return { urgent, bulk };
}

const items = (count, data) => Array(count).fill({ data });
const pending = async (queue) => (await admin.request("GET", `/api/v1/resources/queues/${queue.name}/depth?group=g`)).pending;

describe("namespaces", { concurrency: true }, () => {
  onBothKinds("slow jobs in a pop that was sized for quick ones do not keep an urgent job waiting", async (s) => {
    const { urgent, bulk } = await declareBoth(s);
    const runs = [];
    await urgent.pushMany(items(60, "quick"));
    const handler = async ({ data }) => {
      if (data !== "quick") runs.push(data);
      if (data === "slow" && runs.length === 1) await urgent.push("urgent").then(() => sleep(300));
    };
    s.regent.namespace(s.name).work(handler, s.options());
    await s.until(async () => (await pending(urgent)) === 0);
    await bulk.pushMany(items(20, "slow"));
    await s.until(() => runs.length === 21);
    assert.equal(runs[1], "urgent");
  });

  scenario("jobs of both kinds of queue keep their order, fail alone, and acknowledge in SQL", async (s) => {
    const { urgent, bulk } = await declareBoth(s, { urgentIsOrdered: false });
    const committed = { [urgent.name]: [], [bulk.name]: [] };
    const numbers = [...Array(20).keys()];
    for (const queue of [bulk, urgent]) await queue.pushMany(numbers.map((data) => ({ data, id: `${data}` })));
    const handler = async (job) => {
      await transaction((client) => job.ack(client).then(() => assert.ok(job.data !== 7 || job.failures > 0)));
      committed[job.queue].push(job.data);
    };
    s.regent.namespace(s.name).work(handler, s.options({ concurrency: 4 }));
    await s.until(() => Object.values(committed).flat().length >= 40);
    assert.deepEqual([committed[bulk.name], committed[urgent.name].sort((a, b) => a - b)], [numbers, numbers]);
  });

  scenario("a worker logs each queue once, also one that joins later", async (s) => {
    const { urgent } = await declareBoth(s);
    const [lines, runs] = [[], []];
    const regent = new Regent({ logger: { warn() {}, info: (line) => lines.push(line) } });
    regent.namespace(s.name).work((job) => void runs.push(job.queue), s.options());
    for (const [nth, queue] of [urgent, urgent, admin.queue(`${s.name}.later`)].entries()) {
      await queue.push(nth);
      await s.until(() => runs.length > nth);
    }
    assert.deepEqual(lines, ["urgent", "later"].map((name) => `regent: namespace ${s.name}: group g starts to serve queue ${s.name}.${name}`));
  });

  onBothKinds("a batch worker parses payloads, and runs beside other workers", async (s) => {
    const { urgent, bulk } = await declareBoth(s);
    const runs = [];
    await Promise.all([bulk.push("1"), urgent.push("2"), s.push("a")]);
    const options = s.options({ untilEmpty: true });
    const record = (jobs) => runs.push(...jobs.map((job) => [job.queue, job.data]));
    await s.regent.work([s.regent.namespace(s.name, Number).batchWorker(record, options), s.queue.worker(() => {}, options)]);
    assert.deepEqual(
      runs.filter(([queue]) => queue !== s.name),
      [
        [urgent.name, 2],
        [bulk.name, 1],
      ],
    );
  });

  onBothKinds("a job that loses its lease runs again", async (s) => {
    const { urgent } = await declareBoth(s);
    let runs = 0;
    await s.proxy(({ route }) => route === "lease" && [502, ""]);
    await urgent.push(1);
    s.regent.namespace(s.name).work((job) => ++runs > 1 || aborted(job), s.options({ leaseSeconds: 3 }));
    await s.until(async () => runs > 1 && (await pending(urgent)) === 0);
  });

  scenario("a missing name, newestOnly, a limit that is NaN and an infinite priority are refused", async (s) => {
    for (const name of ["", undefined]) assert.throws(() => s.regent.namespace(name), /needs a name/);
    await assert.rejects(s.regent.namespace(s.name).work(never, s.options({ newestOnly: true })), /single queue/);
    await assert.rejects(s.queue.declare({ maxRatePerPartition: NaN }), /maxRatePerPartition/);
    await assert.rejects(s.queue.declare({ priority: Infinity }), /priority cannot be Infinity/);
  });
});
