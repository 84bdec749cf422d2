// Normalises options before a path is chosen, because HTTP, timers and SQL would each read other types in their own way.
import { types } from "node:util";

/** An id, a partition or a key. A number becomes text. */
export type Name = string | number | bigint;

const ON = /^\s*(true|1|yes|on)\s*$/i;

/** Converts a name or an id, such as a row's number or an object with `toJSON`. */
export function text(name: string, given: unknown): string {
  const value = typeof given === "object" ? unwrap(given) : given;
  if (typeof value === "string") return wellFormed(name, value);
  if (typeof value === "bigint" || typeof value === "boolean") return String(value);
  if (typeof value === "number" && Number.isFinite(value)) return String(value);
  throw new TypeError(`${name} must be a string or a number, not ${describe(value)}`);
}

/** Converts a partition or an id, which may be composite, such as `["shop", 7]`. An empty text counts as omitted, as in the broker. */
export function optionalText(name: string, given: unknown): string | undefined {
  if (given == null) return undefined;
  if (typeof given === "string") return wellFormed(name, given) || undefined;
  const value = typeof given === "object" ? unwrap(given) : given;
  // Other objects, such as a Map or a promise, would all get the same name.
  const isComposite = Array.isArray(value) || Object.prototype.toString.call(value) === "[object Object]";
  if (isComposite || Number.isFinite(value)) return jsonbText(JSON.parse(JSON.stringify(value, refuseOpaque(name))));
  return text(name, value) || undefined;
}

/** UTF-8 has no form for half of a surrogate pair. With a replacement, two ids could become the same, and one job would be dropped. */
function wellFormed(name: string, value: string): string {
  if (value.isWellFormed()) return value;
  throw new TypeError(`${name} is not valid Unicode, because it has half of a surrogate pair, as after cutting through an emoji`);
}

/** A replacer that refuses instances with only hidden state, such as private fields, because they would all get the same name. */
function refuseOpaque(name: string): (key: string, value: unknown) => unknown {
  return (_, value) => {
    if (typeof value !== "object" || !value || Array.isArray(value) || types.isBoxedPrimitive(value)) return value;
    const isInstance = Reflect.getPrototypeOf(Reflect.getPrototypeOf(value) ?? value) !== null;
    if (isInstance && Object.keys(value).length === 0) throw new TypeError(`${name} holds an object that has no fields in JSON`);
    return value;
  };
}

/** The text that PostgreSQL writes for a JSON value. Earlier releases left the conversion to it, and partitions must keep their names. */
function jsonbText(value: unknown): string {
  if (typeof value === "number") return withoutExponent(value);
  if (typeof value !== "object" || !value) return JSON.stringify(value);
  if (Array.isArray(value)) return `[${value.map(jsonbText).join(", ")}]`;
  const inOrder = (a: Buffer, b: Buffer) => a.length - b.length || a.compare(b);
  const entries = Object.entries(value).sort(([a], [b]) => inOrder(Buffer.from(a), Buffer.from(b)));
  return `{${entries.map(([key, inner]) => `${JSON.stringify(key)}: ${jsonbText(inner)}`).join(", ")}}`;
}

function withoutExponent(value: number): string {
  const [, sign = "", first, rest = "", power] = /^(-?)(\d)\.?(\d*)e(.+)$/.exec(String(value)) ?? [];
  if (!first) return String(value);
  const exponent = Number(power);
  return sign + (exponent < 0 ? `0.${"0".repeat(-exponent - 1)}${first}${rest}` : first + rest.padEnd(exponent, "0"));
}

/** `fetch` and proxies resolve dots in a path, even encoded ones, so the request would reach another route. */
export function pathSegment(name: string): string {
  if (name === "" || name === "." || name.split("/").includes("..")) throw new TypeError(`the name "${name}" cannot be part of a URL's path`);
  return encodeURIComponent(name);
}

/** A text such as "false", from an environment variable, would otherwise turn the option on. */
export function flag(name: string, given: unknown): boolean | undefined {
  if (typeof given === "string" && given !== "" && !ON.test(given)) {
    throw new TypeError(`${name} must be true or false, not the text "${given}"`);
  }
  return given == null ? undefined : Boolean(given);
}

/** Accepts an object, a `Map`, `Headers` or a list of pairs, and omits the headers without a value. */
export function textHeaders(name: string, given: unknown): Record<string, string> | undefined {
  if (!given) return undefined;
  const source = typeof given === "object" && !(Symbol.iterator in given) ? unwrap(given) : given;
  if (typeof source !== "object" || !source) throw new TypeError(`${name} must be an object, not ${describe(source)}`);
  const pairs = Symbol.iterator in source ? [...(source as Iterable<unknown>)] : Object.entries(source);
  if (!pairs.every(isPair)) throw new TypeError(`${name} must have names and values`);
  return Object.fromEntries(pairs.filter(([, value]) => value != null).map(([key, value]) => [key, text(`the header ${key}`, value)]));
}

function isPair(entry: unknown): entry is [string, unknown] {
  return Array.isArray(entry) && entry.length === 2 && typeof entry[0] === "string";
}

function unwrap(value: object | null): unknown {
  if (typeof (value as { toJSON?: unknown } | null)?.toJSON === "function") return (value as { toJSON(): unknown }).toJSON();
  return types.isBoxedPrimitive(value) ? value?.valueOf() : value;
}

function describe(value: unknown): string {
  return value == null || typeof value === "number" ? String(value) : `a value of the type ${typeof value}`;
}
