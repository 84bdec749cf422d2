import { setTimeout as sleep } from "node:timers/promises";
import { AuthError, RequestError, TooLargeError, UnavailableError } from "./errors.js";

export interface ClientOptions {
  /** The broker, or several brokers of one database to fail over between. Default: `REGENT_URL`, or `http://127.0.0.1:6632`. */
  url?: string | readonly string[];
  /** A bearer token, or a function that is called for each request. Default: `REGENT_TOKEN`. */
  token?: string | (() => string | Promise<string>);
  /** Further HTTP headers, such as `x-queen-tenant`. */
  headers?: Record<string, string>;
  /** How long a request is retried. Default: 30 seconds. */
  timeoutMs?: number;
  /** Receives failed jobs, lost leases and retried requests. Default: `console`. */
  logger?: { warn(message: string): void };
}

interface Limits {
  /** How long to retry. */
  totalMs?: number;
  attemptMs?: number;
  signal?: AbortSignal;
  /** If false, the request is repeated only after a 429, which guarantees that it changed nothing. */
  idempotent?: boolean;
}

const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 2000;

/** Sends requests, with retries and failover. */
export class Http {
  readonly timeoutMs: number;
  readonly #options: ClientOptions;
  readonly #urls: string[];
  #current = 0;

  constructor(options: ClientOptions) {
    this.#options = options;
    this.timeoutMs = options.timeoutMs ?? 30_000;
    this.#urls = [options.url ?? (process.env.REGENT_URL || "http://127.0.0.1:6632")].flat().map((url) => url.replace(/\/+$/, ""));
    if (this.#urls.length === 0 || !this.#urls.every((url) => /^https?:\/\//.test(url) && URL.canParse(url))) {
      throw new TypeError("url must be an http:// or https:// address");
    }
    if (!(this.timeoutMs > 0 && this.timeoutMs < 2 ** 31)) throw new RangeError("timeoutMs must be positive, and at most 24 days");
  }

  warn(message: string): void {
    (this.#options.logger ?? console).warn(`regent: ${message}`);
  }

  /** Returns the parsed response, or undefined if it has no body. */
  async send<R>(method: string, path: string, body?: string, limits: Limits = {}): Promise<R> {
    const { totalMs = this.timeoutMs, idempotent = true, attemptMs = idempotent ? totalMs / 2 : totalMs, signal } = limits;
    const deadline = performance.now() + totalMs;
    for (let failures = 0; ; failures++) {
      const broker = this.#current;
      try {
        return (await this.#attempt(method, `${this.#urls[broker] ?? ""}${path}`, body, attemptMs, signal)) as R;
      } catch (error) {
        if (!(error instanceof UnavailableError)) throw error;
        if (error.status !== 429) this.#current = (broker + 1) % this.#urls.length;
        const delay = error.retryAfterMs + Math.min(BACKOFF_MIN_MS * 2 ** failures, BACKOFF_MAX_MS) * (0.5 + Math.random() / 2);
        if (!(idempotent || error.status === 429) || performance.now() + delay > deadline) throw error;
        if (failures % 30 === 0) this.warn(`${error.message}; retrying`);
        await sleep(delay, undefined, { signal });
      }
    }
  }

  async #attempt(method: string, url: string, body: string | undefined, timeoutMs: number, signal?: AbortSignal): Promise<unknown> {
    const { token = process.env.REGENT_TOKEN } = this.#options;
    const headers = new Headers(this.#options.headers);
    if (body !== undefined) headers.set("content-type", "application/json");
    if (token) headers.set("authorization", `Bearer ${typeof token === "string" ? token : await token()}`);
    const request = `${method} ${url.replace(/\?.*/, "")}`;

    // AbortSignal.any would leak memory in Node.js 20, because `signal` lives as long as its worker.
    signal?.throwIfAborted();
    const attempt = new AbortController();
    const abort = () => attempt.abort(new Error(`no response within ${Math.round(timeoutMs)} ms`));
    const timer = setTimeout(abort, timeoutMs);
    signal?.addEventListener("abort", abort);
    let response: Response, text: string;
    try {
      response = await fetch(url, { method, headers, body, signal: attempt.signal, redirect: "manual" });
      text = await response.text();
    } catch (error) {
      signal?.throwIfAborted();
      throw new UnavailableError(`${request}: ${String(error instanceof Error ? (error.cause ?? error) : error)}`);
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", abort);
    }
    if (!response.ok) throw errorFor(response, `${request}: HTTP ${response.status}: ${text.slice(0, 1000)}`);
    if (text === "") return undefined;
    return response.headers.get("content-type")?.startsWith("application/json") ? JSON.parse(text) : text;
  }
}

function errorFor({ status, headers }: Response, message: string): Error {
  if (status === 401 || status === 403) return new AuthError(message, status);
  if (status === 413) return new TooLargeError(message, status);
  if (status < 500 && status !== 408 && status !== 429) return new RequestError(message, status);
  return new UnavailableError(message, status, 1000 * (Number(headers.get("retry-after")) || 0));
}
