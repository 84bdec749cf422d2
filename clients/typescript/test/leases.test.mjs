import assert from "node:assert/strict";
import { test } from "node:test";
import { Backlog, WAIT_MAX_MS } from "../dist/backlog.js";
import { isLost, Lease } from "../dist/lease.js";

/** The name "b2" stands for offset 2 of partition b. */
const deliveries = (names) => names.split(" ").map((name) => ({ transactionId: name[1], partitionId: name[0], offset: Number(name[1]) }));
const pop = (names, { ordered = true, at = 0 } = {}) => new Lease("lease", ordered, 30_000, at).split(deliveries(names));
const namesOf = (lanes) => lanes.map((lane) => lane.deliveries.map((one) => one.partitionId + one.offset).join(" "));

function backlogOf(lanes, batch) {
  const backlog = new Backlog(batch);
  for (const lane of lanes) backlog.add(lane);
  return backlog;
}

test("an ordered pop has a lane per partition, and an unordered one per job", () => {
  assert.deepEqual(namesOf(pop("a1 b1 a2")), ["a1 a2", "b1"]);
  assert.deepEqual(namesOf(pop("a1 b1 a2", { ordered: false })), ["a1", "b1", "a2"]);
});

test("a renewal counts from its request, and a slow one leaves time to start jobs", () => {
  const [lane] = pop("a1");
  assert.equal(lane.lease.renewAt, 10_000);
  lane.lease.extend(10_000, 25_000);
  assert.deepEqual([isLost(lane, 39_999), isLost(lane, 40_001), lane.lease.renewAt > 25_000], [false, true, true]);
});

test("a lease counts from its request, and one that may have expired is renewed first", () => {
  const [young, old] = [9000, 0].map((requestedAt) => new Lease("lease", true, 9000, 10_000, requestedAt));
  assert.deepEqual([young.expiresAt, young.isDoubtful, old.renewAt, old.isDoubtful], [18_000, false, -Infinity, true]);
});

test("a late renewal does not revive a lease", () => {
  const [lane] = pop("a1");
  lane.lease.end();
  lane.lease.extend(1, 2);
  assert.ok(isLost(lane, 3));
});

test("a redelivered lane waits for its earlier handler, and blocks no other", () => {
  const backlog = backlogOf([...pop("a1"), ...pop("a1 a2 b1")]);
  const [running] = backlog.take(0);
  assert.deepEqual([backlog.take(0), backlog.take(0), backlog.evict(5000)].map(namesOf), [["b1"], [], []]);
  backlog.finish(running);
  assert.deepEqual(namesOf(backlog.take(5000)), ["a1 a2"]);
});

test("lanes that wait too long are evicted, and no longer keep their lease alive", () => {
  const lanes = [...pop("a1 b1"), ...pop("c1", { at: 900 }), ...pop("c1", { at: 900 })];
  const backlog = backlogOf(lanes);
  assert.deepEqual(namesOf(backlog.evict(1001)), ["a1", "b1"]);
  assert.deepEqual(namesOf(backlog.evict(Infinity)), ["c1", "c1"]);
  assert.deepEqual([backlog.isEmpty, backlog.jobs, lanes.map((lane) => lane.lease.users)], [true, 0, [0, 0, 0, 0]]);
});

test("the oldest lane decides whether the backlog is overdue", () => {
  const backlog = new Backlog(undefined, WAIT_MAX_MS.namespace);
  for (const lane of [...pop("a1"), ...pop("b1", { at: 200 })]) backlog.add(lane);
  assert.deepEqual([backlog.isOverdue(250), backlog.isOverdue(251)], [false, true]);
  backlog.take(0);
  assert.equal(backlog.isOverdue(251), false);
});

test("a batch starts when its oldest job has waited long enough", () => {
  const backlog = backlogOf([...pop("a1"), ...pop("b1", { at: 4000 })], { size: 3, waitMs: 5000 });
  assert.deepEqual([backlog.evict(4999), backlog.take(4999), backlog.take(5000)].map(namesOf), [[], [], ["a1", "b1"]]);
});

test("a full batch starts immediately, and never exceeds its size", () => {
  const backlog = backlogOf(pop("a1 a2 b1 c1 c2"), { size: 4, waitMs: 5000 });
  assert.deepEqual([backlog.take(0), backlog.take(0)].map(namesOf), [["a1 a2", "b1"], []]);
});
