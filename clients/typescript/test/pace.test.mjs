import assert from "node:assert/strict";
import { test } from "node:test";
import { BATCH_MAX, Pace } from "../dist/pace.js";

function paceAfter(jobs, durationMs, ordered) {
  const pace = Object.assign(new Pace(4), { ordered });
  for (let n = 0; n < jobs; n++) pace.record(durationMs);
  return pace;
}

for (const ordered of [true, false]) {
  test(`unknown and slow jobs are taken only for free slots (ordered: ${ordered})`, () => {
    for (const pace of [paceAfter(0, 0, ordered), paceAfter(50, 500, ordered)])
      assert.deepEqual([pace.batch(3, 0), pace.batch(0, 0)], [3, 0]);
  });

  test(`batches of quick jobs grow to the limit, and shrink in a quiet time (ordered: ${ordered})`, () => {
    const pace = paceAfter(5000, 0, ordered);
    assert.equal(pace.batch(4, 0), BATCH_MAX);
    for (let n = 0; n < 13; n++) pace.decay();
    assert.equal(pace.batch(4, 0), 4);
  });
}

test("an ordered pop fits one slot, and an unordered one all slots", () => {
  assert.deepEqual([paceAfter(500, 9.5, true).batch(1, 0), paceAfter(500, 9.5, false).batch(0, 0)], [10, 40]);
});

test("no pop is sent while most of the prefetched jobs still wait", () => {
  const pace = paceAfter(500, 9.5, false);
  assert.deepEqual([pace.batch(0, 21), pace.batch(0, 20)], [0, 20]);
});

test("after a reset, a pop takes jobs only for free slots", () => {
  const pace = paceAfter(500, 0, false);
  pace.reset();
  assert.deepEqual([pace.batch(0, 0), pace.batch(2, 0)], [0, 2]);
});
