import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { Batcher } from "../dist/batcher.js";

test("entries that arrive during a request share the next one", async () => {
  const events = [];
  const batcher = new Batcher(async (batch) => {
    if (events.push(batch.map((entry) => entry.json).join("")) === 1) for (const json of "cd") batcher.add({ json });
    await nextTurn().then(nextTurn);
    events.push("sent");
  });
  for (const json of "ab") batcher.add({ json });
  await batcher.draining;
  assert.deepEqual(events, ["ab", "sent", "cd", "sent"]);
});

test("requests are limited in size, and a larger entry travels alone", async () => {
  const sizes = [];
  const batcher = new Batcher(async (batch) => sizes.push(batch.map((entry) => entry.json.length / 1000)));
  for (const size of [100, 100, 100, 900, 1]) batcher.add({ json: "x".repeat(size * 1000) });
  await batcher.draining;
  assert.deepEqual(sizes, [[100, 100], [100], [900], [1]]);
});
