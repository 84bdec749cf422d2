// JSON that keeps 64-bit integers, and refuses the values that JSON.stringify would silently lose.
import { randomUUID } from "node:crypto";
import { types } from "node:util";

/** Node.js 20 can neither read nor write the text of a number, so that text passes through JSON as a string with this prefix. */
const MARK = randomUUID();
const MARKED = new RegExp(`"${MARK}([^"]+)"`, "g");
const LONG_NUMBER = /(?:^|[:,[\s])-?\d{16}/;
const ESCAPE_QUOTE_OR_NUMBER = /\\.|"|-?\d[\d.eE+-]*/g;

export function encode(value: unknown): string {
  return JSON.stringify(value, replace).replace(MARKED, "$1");
}

function replace(this: Record<string, unknown>, key: string, value: unknown): unknown {
  if (typeof value === "string") return value;
  const loss = lossOf(value, this, key);
  if (loss) throw new TypeError(`JSON cannot represent ${loss}${key && ` at "${key}"`}; convert it before the push`);
  if (typeof value === "bigint") return `${MARK}${value}`;
  // The exponent keeps it from arriving as a bigint.
  if (typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER) return MARK + value.toExponential();
  return value;
}

/** Names a value that would not arrive. JSON.stringify has already applied its `toJSON`. */
function lossOf(value: unknown, parent: Record<string, unknown>, key: string): string | undefined {
  if (value === undefined) return Array.isArray(parent) ? "undefined in an array" : undefined;
  if (value === null) return types.isDate(parent[key]) ? "an invalid Date" : undefined;
  if (typeof value === "number") return Number.isFinite(value) ? undefined : String(value);
  if (typeof value === "function" || typeof value === "symbol") return `a ${typeof value}`;
  if (typeof value !== "object" || Array.isArray(value)) return undefined;
  const kind = Object.prototype.toString.call(value).slice("[object ".length, -1);
  if (kind === "Object" || types.isBoxedPrimitive(value)) return undefined;
  const isOpaque = kind === "Error" || Symbol.iterator in value || Object.keys(value).length === 0;
  return isOpaque ? `a value of the type ${kind}` : undefined;
}

/** Parses JSON. An integer beyond `Number.MAX_SAFE_INTEGER` becomes a bigint. */
export function decode(text: string): unknown {
  if (!LONG_NUMBER.test(text)) return JSON.parse(text);
  let inString = false;
  const marked = text.replace(ESCAPE_QUOTE_OR_NUMBER, (token) => {
    if (token === '"') inString = !inString;
    return !inString && /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${MARK}${token}"` : token;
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
