import type { Execute } from "./connection.js";
import { encode } from "./json.js";
import type { Delivery } from "./lease.js";
import type { Message } from "./message.js";

// The parameters are text, because drivers differ in how they encode JSON, arrays and large integers.
const PUSH = "SELECT queen.push(m->>0, m->>1, m->>2, m->>3, m->4) FROM jsonb_array_elements($1::text::jsonb) m";
const CANCEL = "SELECT queen.cancel_timer($1::text, $2::text)";
const ACK = "SELECT queen.ack_offset($1::text, $2::text, $3::text::bigint)";
const ACK_BY_ID = "SELECT queen.ack($1::text, $2::text, partition_id => $3::text)";

export async function pushInTransaction(execute: Execute, messages: Message[]): Promise<void> {
  const rows = messages.map(({ queue, partition, payload, transactionId, headers, delayMs, deliverAt, key }) => {
    const options = { headers, delayMs: key && !deliverAt ? (delayMs ?? 0) : delayMs, deliverAt, timerKey: key };
    return [queue, partition, encode(payload), transactionId, options];
  });
  await execute(PUSH, [JSON.stringify(rows)]);
}

export async function cancelInTransaction(execute: Execute, queue: string, key: string): Promise<void> {
  await execute(CANCEL, [queue, key]);
}

export async function ackInTransaction(execute: Execute, { leaseId, transactionId, partitionId, offset }: Delivery): Promise<void> {
  if (offset === undefined) await execute(ACK_BY_ID, [leaseId, transactionId, partitionId]);
  else await execute(ACK, [leaseId, partitionId, String(offset)]);
}
