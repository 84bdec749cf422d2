import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { clock } from "../dist/clock.js";
import { Company } from "../dist/company.js";
import { SharedRequests } from "../dist/shared-requests.js";

const RESPONSE_MS = 1.5;
const HOUR_MS = 3_600_000;

/** Ten seconds in simulated time. Calls arrive at the times in `due`, and each answered caller calls again after `pauseMs()`. */
function simulate(due, pauseMs) {
  const [company, counts] = [new Company(), { calls: 0, requests: 0, waits: 0 }];
  const arrive = (until) => due.splice(0, due.findLastIndex((at) => at <= until) + 1).map(() => company.noteCall()).length;
  for (let now = 0, waiting = 0; now < 10_000 && (waiting > 0 || due.length > 0); counts.requests++) {
    if (waiting === 0) now = Math.max(now, due[0]);
    if (company.waitMs(now) > 0) [now, counts.waits] = [now + company.waitMs(now), counts.waits + 1];
    const sent = waiting + arrive(now);
    company.noteRequest(now);
    waiting = arrive((now += RESPONSE_MS));
    company.noteResponse(now);
    counts.calls += sent;
    if (pauseMs) due = [...due, ...Array.from({ length: sent }, () => now + pauseMs())].sort((a, b) => a - b);
  }
  return counts;
}

function seededRandom(seed = 1) {
  return () => (seed = (seed * 48_271) % 2_147_483_647) / 2_147_483_647;
}

function stream(perSecond) {
  const random = seededRandom();
  let at = 0;
  return Array.from({ length: 10 * perSecond }, () => (at -= (Math.log(random()) * 1000) / perSecond));
}

test("a slow stream of calls hardly ever waits, and a fast one shares its requests", () => {
  const [slow, fast] = [simulate(stream(300)), simulate(stream(2000))];
  assert.ok(slow.waits < slow.requests / 100, JSON.stringify(slow));
  assert.ok(fast.requests < fast.calls / 10, JSON.stringify(fast));
});

test("a fixed number of callers that pause between their calls hardly ever waits", () => {
  for (const callers of [1, 2, 4, 16, 64]) {
    const { requests, waits } = simulate(Array(callers).fill(0), ((random) => () => 2 * random())(seededRandom()));
    assert.ok(waits <= (callers > 2 ? requests / 50 : 0), `${callers} callers: ${waits} of ${requests} requests have waited`);
  }
});

test("in a crowd, calls wait until a caller that was just answered calls again", { timeout: 60_000 }, async (t) => {
  let now = HOUR_MS;
  t.mock.method(clock, "now", () => now);
  const open = [];
  const send = (items) => new Promise((resolve) => open.push({ names: items.map((item) => item.json).join(""), resolve }));
  const shared = new SharedRequests({ send, refusals: [], waitsForCompany: true });
  const call = (json, line = "q") => shared.add(line, { json });
  const request = async () => {
    while (open.length === 0) await nextTurn();
    return open.shift();
  };
  let last = call("a");
  for (let count = 0; count < 8; count++) {
    const { resolve } = await request();
    last = [..."abc"].map((name) => call(name)).at(-1);
    now += 10;
    resolve([]);
  }
  const { resolve } = await request();
  // From here on, a request that waits would do so for an hour.
  now = 0;
  void last.then(() => call("e"));
  void call("d");
  resolve([]);
  const hurried = await request();
  assert.equal(hurried.names, "de");

  now = -HOUR_MS;
  void call("f");
  hurried.resolve([]);
  for (let turn = 0; turn < 9; turn++) await nextTurn();
  void call("g", "other");
  assert.equal((await request()).names, "g");
  void call("x".repeat(300_000));
  assert.equal((await request()).names, "f");
});
