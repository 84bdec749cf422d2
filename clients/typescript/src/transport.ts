// Makes single HTTP requests, with `node:http` or with the application's `fetch`.
import http from "node:http";
import https from "node:https";
import { isIP } from "node:net";
import { clearTimeout, setTimeout } from "./clock.js";
import { field, type Reply } from "./responses.js";

/** The package's types do not import those of Node.js, which an application may lack. */
interface Agent {
  maxSockets: number;
}

/** The part of `fetch` that the client uses, which both the global function and that of undici provide. */
type Fetch = (
  url: string,
  init: Request & { signal: AbortSignal; redirect: "manual"; cache: "no-store" },
) => Promise<{ status: number; headers: { get(name: string): string | null }; body?: unknown; text(): Promise<string> }>;

export interface TransportOptions {
  /** The certificate authorities to trust instead of the public ones, in PEM format. */
  ca?: string | Uint8Array;
  /** Replaces the global agent of `node:http` or `node:https`. Give it `keepAlive: true`. */
  agent?: Agent;
  /** Sends requests with this function instead of `node:http`, for a dispatcher or a mock. */
  fetch?: Fetch;
}

interface Request {
  method: string;
  /** The names are in lower case. Names and values have been validated. */
  headers: Record<string, string>;
  body?: string;
}

/** Ends a request early. Whoever currently waits sets `onAbort`. This is much cheaper than an `AbortSignal` for each request. */
export interface Attempt {
  abortedBy?: Error;
  onAbort?: (reason: Error) => void;
  /** The transport calls it with each piece of the response's body. */
  onData?: (chunk: Uint8Array) => void;
}

/** It throws if the request cannot be made with these settings, and rejects if the network has failed. */
export type Transport = (url: string, request: Request, attempt: Attempt) => Promise<Reply>;

/** `fetch` drops or refuses these. */
const NODE_HEADERS = ["host", "keep-alive"];
/** The global agent closes an idle connection after the same time. */
const IDLE_MS = 5000;
/** A smaller body is written in one step, before a server can refuse it. */
const LARGE_BYTES = 64 << 10;
/** A server may ignore `Expect`. */
const CONTINUE_MS = 1000;

/** `fetch` is not the default, because it never gives up an HTTP/2 connection that has died, and because frameworks cache it. */
export function transportFor({ protocol, hostname, port }: URL, { ca, agent: given, fetch }: TransportOptions): Transport {
  if (fetch != null) {
    if (typeof fetch !== "function") throw new TypeError("fetch must be a function, such as globalThis.fetch");
    if (ca || given) throw new TypeError(`${ca ? "ca" : "agent"} has no effect with fetch; remove one, or configure fetch's dispatcher`);
    return fetchTransport(fetch);
  }
  const agent = (given ?? undefined) as http.Agent | undefined;
  const authorities = ca ? Buffer.from(ca) : undefined;
  if (authorities?.includes("-----BEGIN ") === false) throw new TypeError("ca must be the content of a PEM file, not its path");
  if (agent && typeof field(agent, "addRequest") !== "function") {
    throw new TypeError("agent must be an Agent of node:http or node:https; for one of undici, use the option fetch instead");
  }
  const options = { protocol, hostname: hostname.replace(/^\[|\]$/g, ""), port, agent };
  // Node.js would otherwise check the certificate against a `host` header.
  const servername = isIP(options.hostname) ? "" : hostname;
  return protocol === "https:" ? nodeTransport(https, { ...options, ca: authorities, servername }) : nodeTransport(http, options);
}

function fetchTransport(fetch: Fetch): Transport {
  async function exchange(url: string, request: Request, signal: AbortSignal, { onData }: Attempt): Promise<Reply> {
    const response = await fetch(url, { ...request, signal, redirect: "manual", cache: "no-store" });
    const { status, headers, body } = response;
    // A mock may have no stream.
    const text = await (onData && isStream(body) ? readStream(body, onData) : response.text());
    return { status, contentType: headers.get("content-type"), retryAfter: headers.get("retry-after"), text };
  }

  return (url, request, attempt) => {
    const header = NODE_HEADERS.find((name) => name in request.headers);
    if (header) throw new TypeError(`fetch cannot send the header ${header}; remove that header, or the option fetch`);
    if (request.method === "GET" && request.body) throw new TypeError("fetch cannot send a body with GET");
    // `fetch` asks for the encodings that it can decode, and would return any other one as it is.
    if (request.headers["accept-encoding"] !== "identity") delete request.headers["accept-encoding"];
    const controller = new AbortController();
    return new Promise((resolve, reject) => {
      attempt.onAbort = (reason) => {
        // A wrapper of `fetch` may drop the signal.
        reject(reason);
        controller.abort(reason);
      };
      exchange(url, request, controller.signal, attempt).then(resolve, reject);
    });
  };
}

function isStream(body: unknown): body is AsyncIterable<Uint8Array> {
  return typeof body === "object" && body !== null && Symbol.asyncIterator in body;
}

async function readStream(body: AsyncIterable<Uint8Array>, onData: (chunk: Uint8Array) => void): Promise<string> {
  const parts: Uint8Array[] = [];
  for await (const part of body) {
    parts.push(part);
    onData(part);
  }
  return Buffer.concat(parts).toString();
}

type NodeModule = Pick<typeof http, "request" | "globalAgent" | "Agent">;

const unlimitedAgents = new WeakMap<http.Agent, http.Agent>();

/** The global agent has the process's proxy settings. If it limits its sockets, long polls could block renewals, so a copy replaces it. */
function defaultAgent({ globalAgent, Agent }: NodeModule): http.Agent | undefined {
  if (!Number.isFinite(globalAgent.maxSockets) && !Number.isFinite(globalAgent.maxTotalSockets)) return undefined;
  if (!unlimitedAgents.has(globalAgent)) {
    const options = field(globalAgent, "options") as http.AgentOptions | undefined;
    unlimitedAgents.set(globalAgent, new Agent({ timeout: IDLE_MS, ...options, maxSockets: Infinity, maxTotalSockets: Infinity }));
  }
  return unlimitedAgents.get(globalAgent);
}

function nodeTransport(module: NodeModule, options: https.RequestOptions): Transport {
  function send(url: string, { method, headers: given }: Request, content: Buffer, attempt: Attempt): Promise<Reply> {
    // Some firewalls refuse a request without a user agent.
    const headers: http.OutgoingHttpHeaders = { "user-agent": "node", ...given, "accept-encoding": "identity" };
    if (content.length > 0) headers["content-length"] = content.length;
    // Given the URL itself, Node.js would copy all of its parts into each of several objects.
    const { pathname, search } = new URL(url);
    const request = module.request({ ...options, agent: options.agent ?? defaultAgent(module), method, path: pathname + search, headers });
    return new Promise((resolve, reject) => {
      attempt.onAbort = (reason) => {
        // A request that waits for one of its agent's sockets reports no error until it has one.
        reject(reason);
        request.destroy(reason);
      };
      request.on("response", (response) => {
        const { statusCode: status = 0, headers: { "content-type": contentType, "retry-after": retryAfter } } = response;
        const parts: Buffer[] = [];
        response.on("data", (part: Buffer) => parts.push(part)).on("error", reject);
        if (attempt.onData) response.on("data", attempt.onData);
        response.on("end", () => {
          resolve({ status, contentType, retryAfter, text: Buffer.concat(parts).toString() });
          // A server that has refused a large body may never read the rest, and the socket would keep the process alive.
          if (status >= 300 && !request.writableFinished) request.destroy();
        });
      });
      request.on("error", reject);
      if (given.expect) sendWhenAsked(request, content);
      else request.end(content);
    });
  }

  return (url, request, attempt) => {
    const content = Buffer.from(request.body ?? "");
    const reply = send(url, request, content, attempt);
    if (content.length < LARGE_BYTES) return reply;
    return reply.catch((error: unknown) => {
      if (field(error, "syscall") !== "write" || attempt.abortedBy) throw error;
      // A server that refuses a body may close the connection, and Node.js then discards its response. This time, it can respond first.
      return send(url, { ...request, headers: { ...request.headers, expect: "100-continue" } }, content, attempt);
    });
  };
}

function sendWhenAsked(request: http.ClientRequest, content: Buffer): void {
  const send = () => void (request.writableEnded || request.end(content));
  const timer = setTimeout(send, CONTINUE_MS);
  const cancel = () => clearTimeout(timer);
  request.on("continue", send).on("response", cancel).on("close", cancel);
}
