import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { Agent } from "node:https";
import { describe } from "node:test";
import { inspect } from "node:util";
import { never, onBothKinds, scenario } from "./scenario.mjs";

const PAGES = [
  [404, "404 page not found"],
  [404, '{"error": "Not Found"}', "application/json"],
  [200, "<h1>Back soon</h1>"],
  [200, '{"status": "maintenance"}', "application/json"],
  [200, '{"messages": [', "application/json"],
  [200, ""],
  [302, ""],
  [403, "<h1>Closed for maintenance</h1>"],
];

describe("the network", { concurrency: true }, () => {
  for (const page of PAGES) {
    scenario(`a worker outlasts a proxy's ${page[0]} ${page[1]} on a pop, a renewal and an ack`, async (s) => {
      let runs = 0;
      await s.proxy(({ route }) => s.seen(route).length === 1 && page);
      await s.push("a");
      s.work(() => ++runs && s.until(() => s.seen("lease").length > 1), { leaseSeconds: 12 });
      await s.settle();
      assert.equal(runs, 1);
    });
  }

  scenario("a push, a schedule and a declaration do not take a maintenance page for success", async (s) => {
    await s.proxy(({ route }) => s.seen(route).length === 1 && [200, "<h1>Back soon</h1>"]);
    await Promise.all([s.queue.push(1), s.queue.schedule("k", "0 0 29 2 *", 1), s.queue.declare()]);
    assert.deepEqual(
      ["push", "timers", "configure"].filter((route) => s.seen(route).length < 2),
      [],
    );
  });

  scenario("the broker's own 404 stops a worker", async (s) => {
    s.connect({ url: `${process.env.REGENT_URL}/api/v1` });
    await assert.rejects(
      s.work(() => {}),
      { name: /RequestError|AuthError/ },
    );
  });

  scenario("a worker outlasts a token function that fails, or returns a stale token", async (s) => {
    const faults = [];
    s.connect({ token: () => faults.shift()?.() ?? process.env.REGENT_TOKEN });
    await s.push("a1", "a2");
    s.work(() =>
      faults.push(
        () => assert.fail("unreachable"),
        () => "expired",
      ),
    );
    await s.settle();
    assert.ok(s.warned(/token function failed.*unreachable/));
  });

  scenario("a worker outlasts a stale token both before and after an outage", async (s) => {
    const statuses = [204, 401, 502, 502, 502, 401];
    const url = await s.proxy(({ route }) => route === "pop" && [statuses.shift(), ""]);
    s.connect({ url, token: () => process.env.REGENT_TOKEN, timeoutMs: 500 });
    await s.push("a");
    await new Promise((resolve, reject) => s.work(resolve).catch(reject));
    assert.deepEqual(statuses, []);
  });

  scenario("a token function that hangs does not hang a push", async (s) => {
    s.connect({ token: never, timeoutMs: 100 });
    await assert.rejects(s.queue.push(1), { name: "UnavailableError", message: /token function/ });
  });

  scenario("other failed requests do not move pushes to another broker", async (s) => {
    const first = await s.proxy(({ route }) => route !== "push" && [503, '{"error": "pool"}', "application/json"]);
    s.connect({ url: [first, await s.proxy()] });
    await s.queue.push(1);
    await s.receive(1);
    await s.queue.declare();
    await s.queue.push(2);
    assert.deepEqual(
      s.seen("push").map((request) => request.url),
      [first, first],
    );
  });

  scenario("a password in the URL is sent, but not logged", async (s) => {
    const url = await s.proxy(() => [s.requests.length === 1 ? 502 : 401, ""]);
    s.connect({ url: url.replace("//", "//shop:open%40sesame@"), token: "" });
    assert.doesNotMatch(inspect([await s.queue.push(1).catch((error) => error), s.warnings, s.queue], { depth: 9 }), /sesame/);
    assert.equal(s.requests[0].headers.authorization, `Basic ${btoa("shop:open@sesame")}`);
  });

  scenario("a private certificate authority is trusted only with ca", async (s) => {
    const command = "req -x509 -newkey ed25519 -nodes -keyout - -subj /CN=test -addext subjectAltName=IP:127.0.0.1";
    const pem = execFileSync("openssl", command.split(" "), { encoding: "utf8", stdio: "pipe" });
    const ca = pem.slice(pem.indexOf("-----BEGIN CERTIFICATE"));
    const url = await s.proxy(undefined, { key: pem, cert: ca });
    await assert.rejects(s.regent.request("POST", "/api/v1/push", {}), /self.signed/);
    assert.throws(() => s.connect({ url, ca: "ca.pem" }), /not its path/);
    for (const options of [{ ca }, { ca, headers: { host: "queue.internal" } }, { ca, agent: new Agent() }, { agent: new Agent({ ca }) }]) {
      s.connect({ url, ...options });
      await s.queue.push("é");
    }
    assert.equal((await s.receive(4))[0].data, "é");
  });

  scenario("options that defeat each other are logged", async (s) => {
    await s.queue.declare({ delayedProcessing: 20, maxWaitTimeSeconds: 10 });
    assert.equal(s.warned(/before they are delivered/), 1);
  });

  onBothKinds("a broker that is too old stops a worker that has met a newer one", async (s) => {
    const runs = [];
    await s.proxy((request) => void (runs.length > 0 && (request.path = request.path.replace("details=true", ""))));
    await s.push("a1", "b1", "c1");
    await assert.rejects(s.work((job) => runs.push(job.id)), /needs Regent 0\.7\.0 or newer/);
    s.connect();
    assert.deepEqual([runs.length, (await s.receive(2)).length], [1, 2]);
  });
});
