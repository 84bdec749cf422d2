import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { Agent } from "node:https";
import { describe } from "node:test";
import { setDefaultCACertificates } from "node:tls";
import { inspect } from "node:util";
import { never, scenario, transaction } from "./scenario.mjs";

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

const BUSY = [503, '{"error": "Service Unavailable"}', "application/json", { "retry-after": "3600" }];
const TRUSTED = selfSigned("trusted");
setDefaultCACertificates([TRUSTED.cert]);

function selfSigned(name) {
  const command = `req -x509 -newkey ed25519 -nodes -keyout - -subj /CN=${name} -addext subjectAltName=IP:127.0.0.1`;
  const key = execFileSync("openssl", command.split(" "), { encoding: "utf8", stdio: "pipe" });
  return { key, cert: key.slice(key.indexOf("-----BEGIN CERTIFICATE")) };
}

function alsoOverTls(name, body) {
  scenario(name, body);
  scenario(`${name} (TLS)`, (s) => body(Object.assign(s, { tls: TRUSTED })));
}

const outcomes = async (calls) => (await Promise.allSettled(calls)).map(({ reason }) => reason?.name ?? "done");

describe("the network", { concurrency: true }, () => {
  for (const page of PAGES) {
    alsoOverTls(`a worker outlasts a proxy's ${page[0]} ${page[1]} on a pop, a renewal and an ack`, async (s) => {
      let runs = 0;
      await s.proxy(({ route }) => s.seen(route).length === 1 && page);
      await s.push("a");
      s.work(() => ++runs && s.until(() => s.seen("lease").length > 1), { leaseSeconds: 12 });
      await s.settle();
      assert.equal(runs, 1);
    });
  }

  alsoOverTls("a push, a schedule and a declaration do not take a maintenance page for success", async (s) => {
    await s.proxy(({ route }) => s.seen(route).length === 1 && [200, "<h1>Back soon</h1>"]);
    await Promise.all([s.queue.push(1), s.queue.schedule("k", "0 0 29 2 *", 1), s.queue.declare()]);
    assert.deepEqual(
      ["push", "timers", "configure"].filter((route) => s.seen(route).length < 2),
      [],
    );
  });

  alsoOverTls("a long Retry-After on a renewal and an ack does not make a job run again", async (s) => {
    let runs = 0;
    await s.proxy(({ route }) => route !== "pop" && s.seen(route).length === 1 && BUSY);
    await s.push("a");
    s.work(() => ++runs && s.until(() => runs > 1 || s.seen("lease").length > 1), { leaseSeconds: 12 });
    await s.settle();
    assert.equal(runs, 1);
  });

  alsoOverTls("a request leaves a connection that has died without a reset", async (s) => {
    let deadPort;
    await s.proxy(({ clientPort }) => clientPort === deadPort && never());
    await s.queue.push(1);
    deadPort = s.requests.pop().clientPort;
    await s.queue.push(2);
    assert.ok(s.requests.some(({ clientPort }) => clientPort === deadPort));
  });

  scenario("an outage during the search for a refused push fails the rest of the request", async (s) => {
    await s.proxy(() => [[413, ""], undefined, [413, ""], BUSY][s.requests.length - 1]);
    const calls = [1, 2, 3, 4].map((data) => s.queue.push(data));
    assert.deepEqual(await outcomes(calls), ["done", "done", "UnavailableError", "UnavailableError"]);
  });

  scenario("a change that gives up fails the later changes of its key, but not its repetition", async (s) => {
    await s.proxy(() => s.requests.length === 1 && BUSY);
    const first = s.queue.cancel("k");
    const later = Array.from({ length: 20 }, () => s.queue.push(1, { key: "k", delayMs: 3_600_000 }));
    const calls = [first.catch(() => s.queue.cancel("k")), ...later];
    assert.deepEqual(await outcomes(calls), ["done", ...later.map(() => "UnavailableError")]);
  });

  scenario("the broker's own 404 stops a worker", async (s) => {
    s.connect({ url: `${process.env.REGENT_URL}/api/v1` });
    await assert.rejects(
      s.work(() => {}),
      { name: /RequestError|AuthError/ },
    );
  });

  alsoOverTls("a worker outlasts a stale token both before and after an outage", async (s) => {
    const statuses = [204, 401, 502, 502, 502, 401];
    const url = await s.proxy(({ route }) => route === "pop" && [statuses.shift(), ""]);
    s.connect({ url, token: () => process.env.REGENT_TOKEN, timeoutMs: 500 });
    await s.push("a");
    await new Promise((resolve, reject) => s.work(resolve).catch(reject));
    assert.deepEqual(statuses, []);
  });

  scenario("a token that fetch adds may be stale for a moment, and allows a push in a transaction", async (s) => {
    const stale = [];
    const authorize = (init) => ({ ...init, headers: { authorization: `Bearer ${stale.pop() ?? process.env.REGENT_TOKEN}` } });
    s.connect({ token: "", fetch: (url, init) => fetch(url, authorize(init)) });
    await transaction((connection) => s.queue.push(1, { connection }));
    let runs = 0;
    s.work(() => stale.push("expired", "expired") && runs++);
    await s.until(() => runs > 0);
    await s.settle();
    assert.equal(runs, 1);
  });

  scenario("a token function that hangs does not hang a push", async (s) => {
    s.connect({ token: never, timeoutMs: 100 });
    await assert.rejects(s.queue.push(1), { name: "UnavailableError", message: /token function/ });
  });

  alsoOverTls("other failed requests do not move pushes to another broker", async (s) => {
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

  alsoOverTls("a password in the URL is sent, but not logged", async (s) => {
    const url = await s.proxy(() => [s.requests.length === 1 ? 502 : 401, ""]);
    s.connect({ url: url.replace("//", "//shop:open%40sesame@"), token: "" });
    assert.doesNotMatch(inspect([await s.queue.push(1).catch((error) => error), s.warnings, s.queue], { depth: 9 }), /sesame/);
    assert.equal(s.requests[0].headers.authorization, `Basic ${btoa("shop:open@sesame")}`);
  });

  scenario("a private certificate authority is trusted only with ca", async (s) => {
    const { key, cert: ca } = selfSigned("private");
    const url = await s.proxy(undefined, { key, cert: ca });
    await assert.rejects(s.regent.request("POST", "/api/v1/push", {}), /self.signed/);
    assert.throws(() => s.connect({ url, ca: "ca.pem" }), /not its path/);
    for (const options of [{ ca }, { ca, headers: { host: "queue.internal" } }, { ca, agent: new Agent() }, { agent: new Agent({ ca }) }]) {
      s.connect({ url, ...options });
      await s.queue.push("é");
    }
    assert.equal((await s.receive(4))[0].data, "é");
  });
});
