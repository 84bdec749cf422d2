// Tells PostgreSQL for which tenant the client acts, so that it can refuse a connection of another one.
import { tokenOf, type HttpOptions } from "./http.js";

const HEADER = "x-queen-tenant";
const UUID = /^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/i;

/** The argument of `queen.require_tenant`, or undefined if the client names no tenant. */
type Description = string | undefined;

export class ClientTenant {
  /** A client serves one tenant, so one token of a function is enough. Later pushes then do not depend on that function. */
  #token: string | undefined;

  /** These include the credentials, which must not appear when an application logs a queue. */
  readonly #options: Pick<HttpOptions, "headers" | "token">;

  constructor(options: Pick<HttpOptions, "headers" | "token">) {
    this.#options = options;
  }

  /** Returns a promise only until an asynchronous token function has succeeded. */
  describe(): Description | Promise<Description> {
    const token = tokenOf(this.#options);
    if (typeof token !== "function") return this.#describe(token);
    const given = this.#token ?? token();
    const keep = (text: string) => this.#describe((this.#token = text));
    return typeof given === "string" ? keep(given) : Promise.resolve(given).then(keep);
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
