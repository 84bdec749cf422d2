import { validateHeaderName, validateHeaderValue } from "node:http";
import { unescape } from "node:querystring";
import { isDeepStrictEqual } from "node:util";
import { clearTimeout, clock, setTimeout, sleep } from "./clock.js";
import { errorText } from "./error-text.js";
import { AuthError, UnavailableError } from "./errors.js";
import type { Log } from "./log.js";
import { readResponse, type Expectation, type Reply } from "./responses.js";
import { transportFor, type Attempt, type Transport, type TransportOptions } from "./transport.js";

export interface HttpOptions extends TransportOptions {
  /** The broker, or several brokers of one database to fail over between. Default: `REGENT_URL`, or `http://127.0.0.1:6632`. */
  url?: string | readonly string[];
  /** A bearer token, or a function that is called for each request. Default: one in `headers`, or `REGENT_TOKEN`. */
  token?: string | (() => string | Promise<string>);
  /** Further HTTP headers, such as `x-queen-tenant`. */
  headers?: Record<string, string>;
  /** How long a request is retried. Default: 30 seconds. */
  timeoutMs?: number;
}

interface SendOptions extends Expectation {
  /** How long to retry. */
  totalMs?: number;
  attemptMs?: number;
  signal?: AbortSignal;
  /** If false, the request is repeated only if it is known to have changed nothing. */
  idempotent?: boolean;
  /** Sees the response's body as it arrives. Each piece restarts the attempt's timeout. */
  onData?: (chunk: Uint8Array) => void;
  /** Sees each successful response. It throws an `UnavailableError` if the request must be repeated for a part of its items. */
  onResponse?: (response: unknown) => void;
}

/** A function gives each attempt its own text. */
type PerAttempt = string | (() => string);

interface Broker {
  /** It has no credentials, so it can be logged. */
  url: string;
  authorization?: string;
  transport: Transport;
}

/** The token function has no valid token at present, so the request changed nothing. */
class TokenError extends UnavailableError {}

const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 2000;
/** A renewal or an ack waits at most this long for its next attempt, whatever `Retry-After` says. */
const LEASED_DELAY_MAX_MS = 5000;

/** Sends requests, with retries and failover. */
export class Http {
  readonly timeoutMs: number;
  readonly #options: HttpOptions;
  readonly #brokers: Broker[];
  /** Without its database, a broker fails other requests but may spool pushes. Those keep their order only within one spool. */
  readonly #current = { push: 0, work: 0, other: 0 };
  #hasSucceeded = false;

  constructor(
    options: HttpOptions,
    readonly log: Log,
  ) {
    this.#options = options;
    this.timeoutMs = Number(options.timeoutMs ?? 30_000);
    const urls = [options.url ?? (process.env.REGENT_URL || "http://127.0.0.1:6632")].flat();
    if (urls.length === 0 || !urls.every((url) => /^https?:\/\//.test(url) && URL.canParse(url))) {
      throw new TypeError("url must be an http:// or https:// address");
    }
    if (options.ca && !urls.some((url) => url.startsWith("https:"))) throw new TypeError("ca has no effect without an https:// url");
    if (!(this.timeoutMs > 0 && this.timeoutMs < 2 ** 31)) throw new RangeError("timeoutMs must be positive, and at most 24 days");
    this.#brokers = urls.map((url) => brokerAt(new URL(url), options));
  }

  /** Whether both send to the same brokers, with the same token and tenant. */
  sendsLike(other: Http): boolean {
    const route = (http: Http) => {
      const tenant = new Headers(http.#options.headers).get("x-queen-tenant");
      return [http.#brokers.map(({ url }) => url).sort(), tokenOf(http.#options), tenant];
    };
    return this === other || isDeepStrictEqual(route(this), route(other));
  }

  /** Returns the parsed response, or undefined if it has no body. */
  async send<R>(method: string, target: PerAttempt, content?: PerAttempt, options: SendOptions = {}): Promise<R> {
    const { totalMs = this.timeoutMs, idempotent = true, attemptMs = idempotent ? totalMs / 2 : totalMs } = options;
    const { purpose = "other", signal } = options;
    const deadline = clock.now() + totalMs;
    let refusedAt: number | undefined;
    for (let failures = 0; ; failures++) {
      const index = this.#current[purpose];
      const broker = this.#brokers[index] as Broker;
      const path = typeof target === "string" ? target : target();
      const body = typeof content === "function" ? content() : content;
      const request = `${method} ${broker.url}${path.replace(/\?.*/, "")}`;
      try {
        const reply = await withTimeout(attemptMs, options, (attempt) => this.#attempt(request, broker, method, path, body, attempt));
        const response = readResponse(request, reply, options);
        this.#hasSucceeded = true;
        options.onResponse?.(response);
        return response as R;
      } catch (thrown) {
        signal?.throwIfAborted();
        const awaitsToken = purpose === "work" && this.#isStaleToken(thrown);
        // Only consecutive refusals count, because a token can expire again during a long outage.
        refusedAt = awaitsToken ? (refusedAt ?? clock.now()) : undefined;
        if (refusedAt !== undefined && clock.now() - refusedAt > this.timeoutMs) throw thrown;
        const error = awaitsToken ? new TokenError(thrown.message, thrown.status) : thrown;
        if (!(error instanceof UnavailableError)) throw error;
        const changedNothing = error.status === 429 || error instanceof TokenError;
        if (!changedNothing) this.#current[purpose] = (index + 1) % this.#brokers.length;
        const jitter = 0.5 + Math.random() / 2;
        let delay = error.retryAfterMs + Math.min(BACKOFF_MIN_MS * 2 ** failures, BACKOFF_MAX_MS) * jitter;
        // Apart from its pops, a worker's requests concern jobs that it holds, and that would run again if it waited too long.
        if (purpose === "work" && method !== "GET") delay = Math.min(delay, leasedDelayMax(deadline - clock.now()) * jitter);
        if (!(idempotent || changedNothing) || clock.now() + delay > deadline) throw error;
        if (failures % 30 === 0) this.log.warn(`${error.message}; retrying`);
        await sleep(delay, undefined, { signal });
      }
    }
  }

  /** A function that has worked before may soon replace an expired token. */
  #isStaleToken(error: unknown): error is AuthError {
    const isRenewed = typeof this.#options.token === "function" || mayAddToken(this.#options);
    return error instanceof AuthError && error.status === 401 && this.#hasSucceeded && isRenewed;
  }

  async #attempt(
    request: string,
    broker: Broker,
    method: string,
    path: string,
    body: string | undefined,
    attempt: Attempt,
  ): Promise<Reply> {
    const headers = checkedHeaders(this.#options.headers);
    const token = await this.#token(attempt);
    const authorization = token ? `Bearer ${token}`.trim() : broker.authorization;
    // The error of `fetch` would quote the token.
    if (authorization && /[^ -~]/.test(authorization)) throw new TypeError("the token has a character that is not allowed in a header");
    if (authorization) headers.authorization = authorization;
    if (body !== undefined) headers["content-type"] = "application/json";
    const { abortedBy } = attempt;
    // What the transport throws is a fault of the settings, and is not retried.
    const replied = abortedBy ? Promise.reject(abortedBy) : broker.transport(broker.url + path, { method, headers, body }, attempt);
    try {
      return await replied;
    } catch (error) {
      throw new UnavailableError(`${request}: ${errorText((error as Error).cause ?? error)}`);
    }
  }

  async #token(attempt: Attempt): Promise<string | undefined> {
    const token = tokenOf(this.#options);
    if (typeof token !== "function") return token;
    try {
      return await Promise.race([token(), new Promise<never>((_, reject) => (attempt.onAbort = reject))]);
    } catch (cause) {
      throw new TokenError(`the token function failed: ${errorText(cause)}`, undefined, 0, { cause });
    }
  }
}

/** The token that decides the client's tenant. */
export function tokenOf({ token, headers }: Pick<HttpOptions, "token" | "headers">): HttpOptions["token"] {
  if (token !== undefined) return token;
  const { authorization } = checkedHeaders(headers);
  return authorization ? /^Bearer +(.+)/i.exec(authorization)?.[1] : process.env.REGENT_TOKEN;
}

/** Whether the application's `fetch` may add a token that the client cannot see. */
export function mayAddToken(options: HttpOptions): boolean {
  return Boolean(options.fetch) && !tokenOf(options);
}

/** Leaves time for several more attempts. */
function leasedDelayMax(leftMs: number): number {
  return Math.max(Math.min(leftMs / 3, LEASED_DELAY_MAX_MS), BACKOFF_MIN_MS);
}

/** Accepts what `fetch` accepts. An invalid header throws here, because an error of the transport would be retried. */
function checkedHeaders(given: Record<string, string> | Iterable<[string, string]> | undefined): Record<string, string> {
  const headers: Record<string, string> = {};
  if (!given) return headers;
  for (const [name, value] of Symbol.iterator in given ? given : Object.entries(given)) {
    const text = String(value).trim();
    validateHeaderName(name);
    validateHeaderValue(name, text);
    headers[name.toLowerCase()] = text;
  }
  return headers;
}

function brokerAt(url: URL, options: TransportOptions): Broker {
  const { origin, pathname, username, password } = url;
  return {
    url: origin + pathname.replace(/\/+$/, ""),
    authorization: username || password ? `Basic ${Buffer.from(unescape(`${username}:${password}`)).toString("base64")}` : undefined,
    transport: transportFor(url, options),
  };
}

/** It passes an `Attempt` instead of the result of `AbortSignal.any`, because a signal for each request costs much more. */
async function withTimeout<R>(timeoutMs: number, { signal, onData }: SendOptions, run: (attempt: Attempt) => Promise<R>): Promise<R> {
  signal?.throwIfAborted();
  const attempt: Attempt = {};
  const abort = () => {
    attempt.abortedBy = new Error(`no response within ${Math.round(timeoutMs)} ms`);
    attempt.onAbort?.(attempt.abortedBy);
  };
  const timer = setTimeout(abort, timeoutMs);
  if (onData) {
    attempt.onData = (chunk) => {
      if (attempt.abortedBy) return;
      timer.refresh();
      onData(chunk);
    };
  }
  signal?.addEventListener("abort", abort);
  try {
    return await run(attempt);
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
  }
}
