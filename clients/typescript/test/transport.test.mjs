import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import http, { Agent, createServer } from "node:http";
import https from "node:https";
import { test } from "node:test";
import { promisify } from "node:util";
import { gzipSync } from "node:zlib";
import { Regent } from "../dist/index.js";

const JSON_TYPE = { "content-type": "application/json" };

async function serve(t, listener, port = 0) {
  const server = createServer(listener);
  await once(server.listen(port, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

const echoHeaders = (request, response) => response.writeHead(200, JSON_TYPE).end(JSON.stringify(request.headers));

function onBothTransports(name, body) {
  test(`${name} (default)`, (t) => body(t, {}));
  test(`${name} (fetch)`, (t) => body(t, { fetch }));
}

/** Runs a program with the class `Regent` to its end, and returns its output. */
async function output(code, env) {
  const program = `import { Regent } from "${import.meta.resolve("../dist/index.js")}"; ${code}`;
  return (await promisify(execFile)(process.execPath, ["--input-type=module", "-e", program], { env, timeout: 60_000 })).stdout;
}

test("requests use fetch only if the client was given it, and then avoid caches", async (t) => {
  const url = await serve(t, echoHeaders);
  t.mock.method(globalThis, "fetch", async (_, { cache }) => Response.json(cache));
  assert.equal((await new Regent({ url }).request("GET", "/"))["user-agent"], "node");
  assert.equal(await new Regent({ url, fetch }).request("GET", "/"), "no-store");
});

test("settings that fetch would drop are refused", async (t) => {
  const url = await serve(t, echoHeaders);
  assert.throws(() => new Regent({ url, fetch: true }), /fetch must be a function/);
  assert.throws(() => new Regent({ url, fetch, agent: new Agent() }), /agent has no effect/);
  assert.throws(() => new Regent({ url, fetch, ca: "-----BEGIN " }), /ca has no effect/);
  await assert.rejects(new Regent({ url, fetch, headers: { Host: "a" } }).request("GET", "/"), /TypeError: .* the header host/);
  await assert.rejects(new Regent({ url, fetch }).request("GET", "/", 1), /TypeError: .* a body/);
});

test("a fetch that ignores its signal ends at the time limit", async () => {
  const regent = new Regent({ url: "http://127.0.0.1", fetch: () => new Promise(() => {}), timeoutMs: 10 });
  await assert.rejects(regent.request("POST", "/"), /no response within/);
});

test("requests follow the proxy settings of Node.js, and an idle connection does not keep the process alive", async (t) => {
  const url = await serve(t, (_, response) => response.end("direct"));
  const http_proxy = await serve(t, (request, response) => response.end(request.url));
  const code = `
    import http from "node:http";
    const regent = new Regent({ url: "${url}" });
    console.log(await regent.request("GET", "/a"));
    http.globalAgent.maxSockets = 1;
    console.log(await regent.request("GET", "/b"));
    process.on("exit", () => console.log(Object.keys(http.globalAgent.freeSockets).length));`;
  const outputs = await Promise.all([output(code, { http_proxy }), output(code, { http_proxy, NODE_USE_ENV_PROXY: "1" })]);
  assert.deepEqual(outputs, ["direct\ndirect\n1\n", `${url}/a\n${url}/b\n1\n`]);
});

test("a limit on the sockets of the global agent does not let a long poll block other requests", async (t) => {
  const url = await serve(t, (request, response) => request.url === "/ack" && response.end("done"));
  t.mock.property(http.globalAgent, "maxSockets", 1);
  const regent = new Regent({ url });
  new Regent({ url, timeoutMs: 600_000 }).request("POST", "/poll").catch(() => {});
  assert.equal(await regent.request("POST", "/ack"), "done");
});

onBothTransports("a redirect is not followed", async (t, options) => {
  const url = await serve(t, (request, response) => response.writeHead(request.url === "/" ? 307 : 200, { location: "/other" }).end());
  await assert.rejects(new Regent({ ...options, url }).request("GET", "/"), { name: "RequestError", status: 307 });
});

onBothTransports("the token replaces a header of the same name", async (t, options) => {
  const url = await serve(t, echoHeaders);
  const regent = new Regent({ ...options, url, token: "t", headers: { Authorization: "replaced", "X-Tenant": "a" } });
  const { authorization, "x-tenant": tenant } = await regent.request("GET", "/");
  assert.deepEqual([authorization, tenant], ["Bearer t", "a"]);
});

test("a host header and a port that fetch refuses both work", async (t) => {
  const named = new Regent({ url: await serve(t, echoHeaders), headers: { Host: "queue.internal" } });
  assert.equal((await named.request("GET", "/")).host, "queue.internal");
  let url;
  for (const port of [10080, 6566, 6665, 6666, 6667, 6668, 6669]) url ??= await serve(t, echoHeaders, port).catch(() => undefined);
  assert.ok(url, "all ports are in use");
  assert.equal((await new Regent({ url }).request("POST", "/", 1))["content-length"], "1");
});

onBothTransports("a proxy is never asked for an encoding that the client cannot read", async (t, options) => {
  const url = await serve(t, ({ headers }, response) => {
    const encoding = /custom|gzip/.exec(headers["accept-encoding"])?.[0];
    const body = { custom: "?", gzip: gzipSync("1") }[encoding] ?? "1";
    response.writeHead(200, { ...JSON_TYPE, ...(encoding && { "content-encoding": encoding }) }).end(body);
  });
  for (const encoding of ["gzip", "custom"]) {
    assert.equal(await new Regent({ ...options, url, headers: { "Accept-Encoding": encoding } }).request("GET", "/"), 1);
  }
});

onBothTransports("a response that breaks off is an outage, and an invalid header is not", async (t, options) => {
  const url = await serve(t, (_, response) => response.writeHead(200, { "content-length": 9 }).write("[", () => response.destroy()));
  await assert.rejects(new Regent({ ...options, url }).request("POST", "/"), { name: "UnavailableError" });
  await assert.rejects(new Regent({ ...options, url, headers: { "bad name": "" } }).request("GET", "/"), { name: "TypeError" });
});

test("an agent keeps its connection, and one of the wrong kind is no outage", async (t) => {
  const url = await serve(t, (request, response) => response.end(`${request.socket.remotePort}`));
  const regent = new Regent({ url, agent: new Agent({ keepAlive: true }) });
  assert.equal(await regent.request("GET", "/"), await regent.request("GET", "/"));
  await assert.rejects(new Regent({ url, agent: new https.Agent() }).request("GET", "/"), { code: "ERR_INVALID_PROTOCOL" });
  assert.throws(() => new Regent({ url, agent: { dispatch() {} } }), /use the option fetch/);
});

onBothTransports("a path cannot add a header, and a large body arrives whole", async (t, options) => {
  const url = await serve(t, async (request, response) => response.end(`${request.url} ${Buffer.concat(await request.toArray())}`));
  const [regent, body] = [new Regent({ ...options, url }), "é".repeat(500_000)];
  for (const method of ["PUT", "DELETE", ...(options.fetch ? [] : ["GET"])]) {
    assert.equal(await regent.request(method, "/é b\r\nx: 1", body), `/%C3%A9%20bx:%201 "${body}"`);
  }
});

onBothTransports("a request that gets no response ends at its time limit, and closes its connection", async (t, options) => {
  const closes = [];
  const url = await serve(t, (_, response) => closes.push(once(response, "close")));
  // A busy machine can reach a short limit before the request has arrived.
  for (let timeoutMs = 200; closes.length === 0; timeoutMs *= 2) {
    await assert.rejects(new Regent({ ...options, url, timeoutMs }).request("POST", "/"), /no response within/);
  }
  await Promise.all(closes);
});

test("a request that waits for a socket of its agent ends at its time limit", async (t) => {
  const options = { url: await serve(t, () => {}), agent: new Agent({ maxSockets: 1 }) };
  new Regent(options).request("POST", "/").catch(() => {});
  await assert.rejects(new Regent({ ...options, timeoutMs: "100" }).request("POST", "/"), /no response within 100 ms/);
});
