import type { Delivery } from "./lease.js";
import type { Message } from "./message.js";

/** A client of `pg`, or the `sql` of a transaction of `postgres`. It must be connected to the broker's database. */
export type Connection =
  | { query(text: string, values: string[]): PromiseLike<unknown> }
  | { unsafe(text: string, values: string[]): PromiseLike<unknown> };

// The parameters are text, because drivers differ in how they encode JSON and arrays.
const PUSH = "SELECT queen.push(m->>0, m->>1, m->>2, m->>3, m->4) FROM jsonb_array_elements($1::text::jsonb) m";
const ACK = "SELECT queen.ack($1::text, $2::text, partition_id => $3::text)";

export async function pushInTransaction(connection: Connection, messages: Message[]): Promise<void> {
  const rows = messages.map(({ queue, partition, payload, transactionId, headers, delayMs }) => {
    return [queue, partition, JSON.stringify(payload), transactionId, { headers, delayMs }];
  });
  await execute(connection, PUSH, [JSON.stringify(rows)]);
}

export async function ackInTransaction(connection: Connection, { leaseId, transactionId, partitionId }: Delivery): Promise<void> {
  await execute(connection, ACK, [leaseId, transactionId, partitionId]);
}

function execute(connection: Connection, text: string, values: string[]): PromiseLike<unknown> {
  // A pool would run the statement on any connection, where it would commit even if the caller rolls back.
  const isPool = "idleCount" in connection || ("begin" in connection && !("savepoint" in connection));
  if (isPool) throw new TypeError("connection is a pool; pass the client that runs your transaction");
  if ("unsafe" in connection) return connection.unsafe(text, values);
  if (typeof connection.query === "function") return connection.query(text, values);
  throw new TypeError("connection must be a client of pg or a transaction of postgres");
}
