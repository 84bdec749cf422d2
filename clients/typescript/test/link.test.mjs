import assert from "node:assert/strict";
import { test } from "node:test";
import { clock } from "../dist/clock.js";
import { Link } from "../dist/link.js";

/** Downloads a response with messages of 100 KB at this rate, and returns the limits of the next pop. */
function download(link, messages, bytesPerSecond) {
  link.begin(100);
  clock.now = () => 0;
  link.onData(Buffer.alloc(100_000 * messages - 1));
  clock.now = () => (1e8 * messages) / bytesPerSecond;
  link.onData(Buffer.alloc(1));
  link.complete();
  return link.begin(100);
}

test("a pop asks for what the link carries in five seconds", () => {
  const link = new Link(30, () => {});
  assert.equal(download(link, 20, 250_000), "&batch=100&partitions=100&maxBytes=1250000");
  assert.equal(download(link, 1, 1000), "&batch=100&partitions=100&maxBytes=16384");
  assert.equal(download(link, 1, 1e9), "&batch=100&partitions=100&maxBytes=800000");
  assert.equal(download(link, 8, 1e9), "&batch=100&partitions=100&maxBytes=6400000");
  assert.equal(download(link, 1, 1e9), "&batch=100&partitions=100&maxBytes=6400000");
});
