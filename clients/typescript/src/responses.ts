// Tells the broker's responses from those of a proxy, and refusals from trouble that passes.
import { AuthError, FilterMismatchError, MissingPermissionError, RequestError, TooLargeError, UnavailableError } from "./errors.js";
import { decode } from "./json.js";

export interface Reply {
  status: number;
  contentType?: string | null;
  retryAfter?: string | null;
  text: string;
}

export interface Expectation {
  /** Each purpose fails over by itself. A worker's requests also outlast more kinds of errors. */
  purpose?: "push" | "work" | "other";
  /** Recognises the route's successful response. Without it, any response counts as the broker's. */
  accepts?: (body: unknown) => boolean;
}

/** A maintenance page may announce hours, and be gone much sooner. */
const PROXY_RETRY_AFTER_MAX_MS = 5000;
/** A gateway's JSON can look like the broker's. */
const WORKER_RETRY_AFTER_MAX_MS = 60_000;
const TOO_LARGE = [413, 414, 431];

export function hasField(name: string): (body: unknown) => boolean {
  return (body) => field(body, name) !== undefined;
}

export function field(body: unknown, name: string): unknown {
  return (body as Record<string, unknown> | null | undefined)?.[name];
}

/** Returns the parsed body, or undefined if there is none. Throws an `UnavailableError` if the request is worth repeating. */
export function readResponse(request: string, reply: Reply, { purpose, accepts }: Expectation): unknown {
  const { status } = reply;
  const body = parse(reply, purpose === "push" ? JSON.parse : decode);
  if (status < 300 && (accepts?.(body) ?? true)) return body;

  const message = `${request}: HTTP ${status}${status < 300 ? ", but not from a broker" : ""}: ${reply.text.slice(0, 1000)}`;
  const code = textIn(body, "code");
  const fromBroker = status === 404 ? code === "no_such_route" || code === "no_such_group" : textIn(body, "error") !== undefined;
  if (status === 401) throw new AuthError(message, status, code);
  if (TOO_LARGE.includes(status)) throw new TooLargeError(message, status, code);
  const passes = status < 300 || status >= 500 || status === 408 || status === 429 || (status === 404 && accepts && !fromBroker);
  // After a tenant's move, 421 lasts until the router has caught up.
  if (passes || (purpose === "work" && (status === 421 || !fromBroker))) {
    const workerLimit = fromBroker ? WORKER_RETRY_AFTER_MAX_MS : PROXY_RETRY_AFTER_MAX_MS;
    const askedMs = 1000 * Math.max(Number(reply.retryAfter) || 0, 0);
    throw new UnavailableError(message, status, purpose === "work" ? Math.min(askedMs, workerLimit) : askedMs);
  }
  if (code === "missing_permission") throw new MissingPermissionError(message, textIn(body, "permission") ?? "");
  if (code === "filter_mismatch") throw new FilterMismatchError(message, (field(body, "where") ?? null) as FilterMismatchError["where"]);
  throw new (status === 403 ? AuthError : RequestError)(message, status, code);
}

function textIn(body: unknown, name: string): string | undefined {
  const value = field(body, name);
  return typeof value === "string" ? value : undefined;
}

function parse({ text, contentType }: Reply, parseJson: (text: string) => unknown): unknown {
  if (text === "") return undefined;
  try {
    return contentType?.startsWith("application/json") ? parseJson(text) : text;
  } catch {
    return text;
  }
}
