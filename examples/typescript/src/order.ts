/** The payload of a message. `workSeconds` simulates slow work. */
export type Order = { id: string; customer: string; total: number; workSeconds: number };

/** The broker accepts any JSON as a payload, so the application checks its shape. */
export function parseOrder(json: unknown): Order {
  const { id, customer, total, workSeconds = 0 }: Record<string, unknown> = typeof json === "object" ? { ...json } : {};
  if (typeof id !== "string" || !id || typeof customer !== "string" || !customer) throw new Error("every order needs an id and a customer");
  if (typeof total !== "number" || typeof workSeconds !== "number") throw new Error("total and workSeconds must be numbers");
  return { id, customer, total, workSeconds };
}
