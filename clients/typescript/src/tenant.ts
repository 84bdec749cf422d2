// Tells PostgreSQL for which tenant the client acts, so that it can refuse a connection of another one.
import { mayAddToken, tokenOf, type Http, type HttpOptions } from "./http.js";
import { hasField } from "./responses.js";

const HEADER = "x-queen-tenant";
const UUID = /^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/i;

/** The argument of `queen.require_tenant`, or undefined if the client names no tenant. */
type Description = string | undefined;

export class ClientTenant {
  /** A client serves one tenant, so one token of a function is enough. Later pushes then do not depend on that function. */
  #token: string | undefined;

  /** These include the credentials, which must not appear when an application logs a queue. */
  readonly #options: HttpOptions;
  readonly #http: Http;
  /** The tenant that the broker has named, or null before it is asked. */
  #reported: Description | Promise<Description> | null = null;

  constructor(options: HttpOptions, http: Http) {
    this.#options = options;
    this.#http = http;
  }

  /** Returns a promise only until an asynchronous token function has succeeded, or the broker has named the tenant. */
  describe(): Description | Promise<Description> {
    const token = tokenOf(this.#options);
    if (mayAddToken(this.#options) && !this.#describe(undefined)) return this.#reported === null ? this.#ask() : this.#reported;
    if (typeof token !== "function") return this.#describe(token);
    const given = this.#token ?? token();
    const keep = (text: string) => this.#describe((this.#token = text));
    return typeof given === "string" ? keep(given) : Promise.resolve(given).then(keep);
  }

  #ask(): Promise<Description> {
    const asked = this.#http.send<{ tenant?: string }>("GET", "/auth/me", undefined, { accepts: hasField("multiTenant") });
    return (this.#reported = asked.then(
      ({ tenant = "" }) => (this.#reported = UUID.test(tenant) ? JSON.stringify({ tenant }) : undefined),
      (error: unknown) => {
        this.#reported = null;
        throw error;
      },
    ));
  }

  #describe(token: string | undefined): Description {
    const tenant = (this.#options.headers && new Headers(this.#options.headers).get(HEADER)) || undefined;
    const claims = uuidsIn(claimsOf(token), "");
    return tenant || claims.length > 0 ? JSON.stringify({ tenant, claims: Object.fromEntries(claims) }) : undefined;
  }
}

function claimsOf(token: string | undefined): unknown {
  const payload = token?.split(".")[1];
  try {
    return payload && JSON.parse(Buffer.from(payload, "base64url").toString());
  } catch {
    // A gateway may use tokens of another format.
    return undefined;
  }
}

/** Only the broker's settings say which claim is the tenant. Claims that cannot be one stay out of the database's log. */
function uuidsIn(value: unknown, path: string): [string, string][] {
  if (typeof value === "string") return UUID.test(value) ? [[path, value]] : [];
  if (typeof value !== "object" || value === null || Array.isArray(value)) return [];
  return Object.entries(value).flatMap(([name, inner]) => uuidsIn(inner, path ? `${path}.${name}` : name));
}
