// A consumer group's filter on headers.
import { RequestError } from "./errors.js";
import type { Http } from "./http.js";
import { hasField } from "./responses.js";
import { pathSegment, text } from "./values.js";

/** Each named header must have one of its values. A final `*` in a value matches any rest. */
export type Filter = Readonly<Record<string, string | number | readonly (string | number)[]>>;

/** Converts the values as a push converts those of its headers. Returns undefined for no filter. The broker checks the rest. */
export function filterText(where: Filter | null | undefined): string | undefined {
  if (where == null) return undefined;
  // JSON would turn a Map into an empty filter, and drop a header whose value is undefined.
  if (Object.prototype.toString.call(where) !== "[object Object]") throw new TypeError('where must be an object such as { type: "paid" }');
  const entries = Object.entries(where).map(([name, values]) => [name, [values].flat().map((value) => text(`where.${name}`, value))] as const);
  return entries.length > 0 ? JSON.stringify(Object.fromEntries(entries)) : undefined;
}

export async function storeFilter(http: Http, queue: string, group: string, where: string | undefined): Promise<boolean> {
  const path = `/api/v1/consumer-groups/${pathSegment(group)}/queues/${pathSegment(queue)}/filter`;
  try {
    return (await http.send<{ changed: boolean }>("PUT", path, `{"where":${where ?? "null"}}`, { accepts: hasField("changed") })).changed;
  } catch (error) {
    if (error instanceof RequestError && error.code === "no_such_group") return false;
    throw error;
  }
}
