// A test's own queue, workers and proxy. The first letter of a job's id is its partition.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import http2 from "node:http2";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import pg from "pg";
import { Regent } from "regent-client";

const TIMEOUT_MS = 120_000;
/** A job that waits for such a lease or delay makes its test time out. */
export const LONG_SECONDS = 600;
export const admin = new Regent();
export const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL, allowExitOnIdle: true });
export const never = () => new Promise(() => {});
export const aborted = ({ signal }) => signal.aborted || once(signal, "abort");

export function scenario(name, body, ordered = true) {
  test(name, { timeout: TIMEOUT_MS }, async (t) => {
    const s = new Scenario(t, ordered);
    // Without a limit, a failing job would hold its ordered partition.
    await s.queue.declare({ ordered, retryLimit: 3 });
    await body(s);
  });
}

export function onBothKinds(name, body) {
  for (const ordered of [true, false]) scenario(`${name} (${ordered ? "ordered" : "unordered"})`, body, ordered);
}

export async function transaction(body, ending = "COMMIT") {
  const client = await pool.connect();
  try {
    await client.query("BEGIN");
    await body(client);
    await client.query(ending);
  } finally {
    await client.query("ROLLBACK");
    client.release();
  }
}

class Scenario {
  name = randomUUID();
  warnings = [];
  /** The requests that have reached a proxy. */
  requests = [];
  /** The key and the certificate of its proxies, if they use TLS. */
  tls;
  #stop = new AbortController();
  #workers = [];

  constructor(t, ordered) {
    Object.assign(this, { t, ordered });
    this.connect();
    t.after(() => this.#stop.abort());
  }

  connect(options) {
    this.regent = new Regent({ logger: { warn: (message) => this.warnings.push(message) }, ...options });
    this.queue = this.regent.queue(this.name);
  }

  /**
   * Connects through a proxy. If `rule` returns a status, a body and perhaps a content type and headers, the proxy responds with those.
   * With TLS, it also offers HTTP/2, as most proxies do.
   */
  async proxy(rule = () => {}, tls = this.tls) {
    const server = tls ? http2.createSecureServer({ ...tls, allowHTTP1: true }) : http.createServer();
    server.on("request", async (incoming, response) => {
      const { url: path, method, headers } = incoming;
      const body = await text(incoming).catch(() => "");
      const request = { route: path.split(/[/?]/)[3], path, headers, body: body && JSON.parse(body), url, clientPort: incoming.socket.remotePort };
      this.requests.push(request);
      const [status, page, type = "text/html", more] = (await rule(request)) || [];
      if (status) return response.writeHead(status, { "content-type": type, ...more }).end(page);
      const upstream = http.request(process.env.REGENT_URL + request.path, { method, headers, agent: false });
      upstream.on("response", (reply) => (request.status = reply.statusCode));
      upstream.on("response", (reply) => reply.pipe(response.writeHead(reply.statusCode, reply.headers)));
      upstream.on("error", () => response.destroy()).end(body);
      response.on("close", () => upstream.destroy());
    });
    await once(server.listen(0, "127.0.0.1").unref(), "listening");
    const url = `${tls ? "https" : "http"}://127.0.0.1:${server.address().port}`;
    this.connect({ url });
    return url;
  }

  seen(route) {
    return this.requests.filter((request) => request.route === route);
  }

  get acks() {
    return this.seen("ack").flatMap((request) => request.body.acknowledgments);
  }

  warned(pattern) {
    return this.warnings.filter((warning) => pattern.test(warning)).length;
  }

  push(...ids) {
    return admin.queue(this.name).pushMany(ids.map((id) => ({ id, data: id, partition: id[0] })));
  }

  options(more) {
    return { group: "g", leaseSeconds: LONG_SECONDS, shutdownSeconds: 0, retryDelaysMs: [], signal: this.#stop.signal, ...more };
  }

  work(handler, options, method = "work") {
    this.#workers.push(this.queue[method](handler, this.options(options)));
    return this.#workers.at(-1);
  }

  workBatch(handler, options) {
    return this.work(handler, options, "workBatch");
  }

  async stop() {
    this.#stop.abort();
    await Promise.allSettled(this.#workers);
    this.#stop = new AbortController();
  }

  /** Runs a program with the variable `queue` in a process of its own, and collects its lines. */
  spawn(code) {
    const program = `import { Regent } from "regent-client"; const regent = new Regent(), queue = regent.queue("${this.name}"); ${code}`;
    const child = spawn(process.execPath, ["--input-type=module", "-e", program], { stdio: ["ignore", "pipe", "ignore"] });
    Object.assign(child, { lines: [], ended: once(child, "close") });
    child.stdout.on("data", (chunk) => child.lines.push(...String(chunk).trim().split("\n")));
    this.t.after(() => child.kill("SIGKILL"));
    return child;
  }

  async until(condition) {
    for (let pause = 50; !(await condition()); pause = Math.min(pause * 1.3, 1000)) await sleep(pause, null, { signal: this.t.signal });
  }

  depth() {
    return admin.request("GET", `/api/v1/resources/queues/${this.name}/depth?group=g`);
  }

  /** Waits until no job is left, and checks the dead letters against patterns by id. */
  async settle(dead = {}) {
    await this.until(async () => (await this.depth()).pending === 0);
    const { messages } = await admin.request("GET", `/api/v1/dlq?queue=${this.name}`);
    assert.deepEqual(messages.map((letter) => letter.transactionId).sort(), Object.keys(dead).sort(), this.warnings.join("\n"));
    for (const letter of messages) assert.match(letter.errorMessage, dead[letter.transactionId]);
  }

  /** Completes at least `count` jobs and all that remain, and returns them. */
  async receive(count) {
    const jobs = [];
    this.work((job) => jobs.push(job));
    await this.until(() => jobs.length >= count);
    await this.settle();
    await this.stop();
    return jobs;
  }
}
