import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { buffer } from "node:stream/consumers";
import { describe } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { admin, scenario } from "./scenario.mjs";

const WAIT_MS = 600_000;

/** Connects through a proxy, and lets `carry` write the body of the first pop that has jobs. */
async function slowLink(s, carry, options) {
  const upstream = await s.proxy();
  let isFirst = true;
  const server = http.createServer((request, response) => {
    const forwarded = http.request(upstream + request.url, { method: request.method, headers: request.headers }, async (reply) => {
      const body = await buffer(reply);
      response.writeHead(reply.statusCode, reply.headers);
      if (!isFirst || !body.includes('"messages":[{')) return response.end(body);
      isFirst = false;
      await carry(body, response);
    });
    request.pipe(forwarded.on("error", () => response.destroy()));
    response.on("close", () => forwarded.destroy());
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  s.connect({ url: `http://127.0.0.1:${server.address().port}`, ...options });
}

describe("a slow link", { concurrency: true }, () => {
  scenario("with fetch, a download outlasts its lease and the timeout of its pop", async (s) => {
    const attempts = [];
    await s.queue.declare({ leaseTime: 6 });
    await s.queue.push("x".repeat(10_000));
    await slowLink(s, async (body, response) => {
      let sent = 0;
      for (; s.seen("lease").length < 6 && !response.destroyed; await sleep(200)) response.write(body.subarray(sent, (sent += sent < 600 ? 150 : 1)));
      response.end(body.subarray(sent));
    }, { fetch });
    await s.workBatch((jobs) => attempts.push(jobs[0].attempt), { leaseSeconds: undefined, untilEmpty: true });
    await s.settle();
    assert.deepEqual([attempts, s.warnings], [[1], []]);
  });

  scenario("only the first batch on a fast link is cut, and it does not wait for jobs that cannot join it", async (s) => {
    const sizes = [];
    for (let count = 0; count < 50; count++) await admin.queue(s.name).push("x".repeat(100_000));
    s.workBatch((jobs) => sizes.push(jobs.length), { size: 30, waitMs: WAIT_MS });
    await s.settle();
    assert.deepEqual(sizes, [20, 30]);
  });
});
