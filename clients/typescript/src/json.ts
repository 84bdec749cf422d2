// JSON that keeps 64-bit integers, and refuses the values that JSON.stringify would silently lose.
import { randomUUID } from "node:crypto";
import { types } from "node:util";

/** A number's text passes through JSON as a string with this prefix, because `JSON.rawJSON` refuses `NUMBER_SUFFIX`. */
const MARK = randomUUID();
const MARKED = new RegExp(`"${MARK}[^"]+"`, "g");
/** V8 skips through a text several times faster if a pattern begins with digits that are written out. */
const LONG_NUMBER = new RegExp(String.raw`${"\\d".repeat(16)}(?<=(?:^|[:,[\s])-?\d{16})`);
/** This white space keeps a large number from arriving as a bigint. The broker stores it, and other parsers skip it. */
const NUMBER_SUFFIX = "\t ";
const ESCAPE_QUOTE_OR_NUMBER = new RegExp(String.raw`\\.|"|-?\d[\d.eE+-]*(?:${NUMBER_SUFFIX})?`, "g");

/** This also ends the search in a value that contains itself. */
const PLAIN_DEPTH_MAX = 32;

export function encode(value: unknown): string {
  if (isPlain(value, 0)) return JSON.stringify(value);
  return JSON.stringify(value, replace).replace(MARKED, (marked) => (JSON.parse(marked) as string).slice(MARK.length));
}

/** Whether `replace` would change and refuse nothing. JSON.stringify is several times faster without it. */
function isPlain(value: unknown, depth: number): boolean {
  if (typeof value === "string" || typeof value === "boolean" || value === null) return true;
  if (typeof value === "number") return Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  if (typeof value !== "object" || depth > PLAIN_DEPTH_MAX || "toJSON" in value) return false;
  if (Array.isArray(value)) {
    for (const element of value) if (!isPlain(element, depth + 1)) return false;
    return true;
  }
  if (Object.getPrototypeOf(value) !== Object.prototype || Symbol.iterator in value || Symbol.toStringTag in value) return false;
  for (const key in value) {
    const property = (value as Record<string, unknown>)[key];
    if (property !== undefined && !isPlain(property, depth + 1)) return false;
  }
  return true;
}

function replace(this: Record<string, unknown>, key: string, value: unknown): unknown {
  if (typeof value === "string") return value;
  const loss = lossOf(value, this, key);
  if (loss) throw new TypeError(`JSON cannot represent ${loss}${key && ` at "${key}"`}; convert it before the push`);
  if (typeof value === "bigint") return `${MARK}${value}`;
  if (typeof value !== "number" || Math.abs(value) <= Number.MAX_SAFE_INTEGER || !needsBigint(String(value))) return value;
  // White space around a whole payload is not kept.
  const isWholePayload = key === "" || (key === "payload" && "transactionId" in this);
  return MARK + (isWholePayload ? value.toExponential() : `${value}${NUMBER_SUFFIX}`);
}

/** Whether this is an integer that a number would round, or print with other digits. */
function needsBigint(text: string): boolean {
  const number = Number(text);
  return /^-?\d{16,}$/.test(text) && (String(number) !== text || BigInt(number) !== BigInt(text));
}

function isClassInstance(value: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(value);
  return !Array.isArray(value) && prototype !== null && Object.getPrototypeOf(prototype) !== null;
}

/** Only the source of a class shows its private fields. An instance of a class without any fields is rightly sent as `{}`. */
function hasOnlyPrivateFields(value: object): boolean {
  if (!isClassInstance(value) || Object.keys(value).length > 0) return false;
  for (let type: unknown = value.constructor; typeof type === "function"; type = Object.getPrototypeOf(type)) {
    if (Function.prototype.toString.call(type).includes("this.#")) return true;
  }
  return false;
}

/** Names a value that would not arrive. JSON.stringify has already applied its `toJSON`. */
function lossOf(value: unknown, parent: Record<string, unknown>, key: string): string | undefined {
  if (value === undefined) return Array.isArray(parent) ? "undefined in an array" : undefined;
  if (value === null) return types.isDate(parent[key]) ? "an invalid Date" : undefined;
  if (typeof value === "number") return Number.isFinite(value) ? undefined : String(value);
  // A bound method is no more data than the other methods of its class.
  if (typeof value === "function" && isClassInstance(parent)) return undefined;
  if (typeof value === "function" || typeof value === "symbol") return `a ${typeof value}`;
  if (typeof value !== "object" || Array.isArray(value)) return undefined;
  const kind = Object.prototype.toString.call(value).slice("[object ".length, -1);
  if (kind === "Object") return hasOnlyPrivateFields(value) ? "an object that has only private fields" : undefined;
  if (types.isBoxedPrimitive(value)) return undefined;
  const isOpaque = kind === "Error" || Symbol.iterator in value || Object.keys(value).length === 0;
  return isOpaque ? `a value of the type ${kind}` : undefined;
}

/** Copies a result of `decode`. `structuredClone` is slower, and fails for a deeply nested payload. */
export function copy<T>(value: T): T {
  const root = { value };
  const parents: Record<string, unknown>[] = [root];
  for (let parent; (parent = parents.pop());) {
    for (const key of Object.keys(parent)) {
      const child = parent[key];
      if (typeof child !== "object" || !child) continue;
      parent[key] = Array.isArray(child) ? child.slice() : { ...child };
      parents.push(parent[key] as Record<string, unknown>);
    }
  }
  return root.value;
}

/** Parses JSON. An integer that a number would change becomes a bigint. */
export function decode(text: string): unknown {
  if (!LONG_NUMBER.test(text)) return JSON.parse(text);
  let inString = false;
  const marked = text.replace(ESCAPE_QUOTE_OR_NUMBER, (token) => {
    if (token === '"') inString = !inString;
    return !inString && needsBigint(token) ? `"${MARK}${token}"` : token;
  });
  const root = { value: JSON.parse(marked) as unknown };
  // A reviver is recursive, so one deeply nested payload would fail its whole pop.
  const parents: Record<string, unknown>[] = [root];
  for (let parent; (parent = parents.pop());) {
    for (const [key, value] of Object.entries(parent)) {
      if (typeof value === "string" && value.startsWith(MARK)) parent[key] = BigInt(value.slice(MARK.length));
      else if (typeof value === "object" && value) parents.push(value as Record<string, unknown>);
    }
  }
  return root.value;
}
