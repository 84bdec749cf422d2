import { encode } from "./json.js";
import type { Delivery, Lane } from "./lease.js";
import type { Message } from "./message.js";
import type { Evaluate } from "./receipts.js";

// The parameters are text, because drivers differ in how they encode JSON, arrays and large integers.
const PUSH = "SELECT count(queen.push(m->>0, m->>1, m->>2, m->>3, m->4)) FROM jsonb_array_elements($1::text::jsonb) m";
/** This saves a sixth of PostgreSQL's work for a single message without options. */
const PUSH_ONE = "queen.push($1::text, $2::text, $3::text, $4::text)";
const CANCEL = "queen.cancel_timer($1::text, $2::text)";
const ACK = "queen.ack_offset($1::text, $2::text, $3::text::bigint)";
const ACK_BATCH = `queen.ack_offsets(
  string_to_array($1::text, ','), string_to_array($2::text, ','), string_to_array($3::text, ',')::bigint[])`;

export const UNDECIDED = "undecided";
export const ROLLED_BACK = "rolled back";
// The setting lists this transaction's latest ack of each partition. Unlike a transaction id, it also rolls back with a savepoint.
const ACK_AFTER = `SELECT CASE
    WHEN earlier IS NULL OR strpos(marks, earlier_mark) > 0 OR pg_xact_status(earlier) = 'committed'
    THEN (ARRAY[
      pg_current_xact_id()::text,
      queen.ack_offset($1::text, $2::text, $3::text::bigint)::text,
      set_config('regent_client.acks', concat(replace(marks, earlier_mark, ''), $4::text), true)])[1]
    WHEN earlier <> pg_current_xact_id() AND pg_xact_status(earlier) <> 'aborted' THEN '${UNDECIDED}'
    ELSE '${ROLLED_BACK}'
  END
  FROM (SELECT nullif($5::text, '')::xid8, $6::text, current_setting('regent_client.acks', true)) given (earlier, earlier_mark, marks)`;
/** The same for a batch, which can follow an earlier ack in each of its partitions. */
const ACK_BATCH_AFTER = `SELECT CASE
    WHEN bool_or(earlier = pg_current_xact_id() OR pg_xact_status(earlier) = 'aborted') THEN '${ROLLED_BACK}'
    WHEN count(earlier) > 0 THEN '${UNDECIDED}'
    ELSE (ARRAY[
      pg_current_xact_id()::text,
      ${ACK_BATCH}::text,
      set_config('regent_client.acks', concat(current_setting('regent_client.acks', true), $4::text), true)])[1]
  END
  FROM (SELECT (m->>0)::xid8, m->>1 FROM jsonb_array_elements($5::text::jsonb) m) given (earlier, earlier_mark)
  WHERE (strpos(current_setting('regent_client.acks', true), earlier_mark) > 0 OR pg_xact_status(earlier) = 'committed') IS NOT TRUE`;

/** An ack that a batch relies on, and the transaction in which it ran. */
export interface EarlierAck {
  delivery: Delivery;
  transaction: string | undefined;
}

export async function pushInTransaction(evaluate: Evaluate, messages: Message[]): Promise<void> {
  await evaluate(...pushStatement(messages), { checksTenant: true });
}

function pushStatement(messages: Message[]): [string, string[]] {
  const [only] = messages;
  if (only && messages.length === 1 && !(only.headers ?? only.delayMs ?? only.deliverAt ?? only.key)) {
    return [PUSH_ONE, [only.queue, only.partition ?? "", encode(only.payload), only.transactionId]];
  }
  const rows = messages.map(({ queue, partition, payload, transactionId, headers, delayMs, deliverAt, key }) => {
    const options = { headers, delayMs: key && !deliverAt ? (delayMs ?? 0) : delayMs, deliverAt, timerKey: key };
    return [queue, partition, encode(payload), transactionId, options];
  });
  return [PUSH, [JSON.stringify(rows)]];
}

export async function cancelInTransaction(evaluate: Evaluate, queue: string, key: string): Promise<void> {
  await evaluate(CANCEL, [queue, key], { checksTenant: true });
}

export async function ackInTransaction(evaluate: Evaluate, { leaseId, partitionId, offset }: Delivery): Promise<void> {
  await evaluate(ACK, [leaseId, partitionId, String(offset)]);
}

/**
 * Acknowledges a job of an ordered batch, provided that the previous job's ack, which ran in the transaction `earlier`, stands.
 * Returns the id of the current transaction, `ROLLED_BACK`, or `UNDECIDED` while the earlier transaction is open.
 */
export async function ackAfter(evaluate: Evaluate, { deliveries }: Lane, index: number, earlier = ""): Promise<string> {
  const { leaseId, partitionId, offset } = deliveries[index] as Delivery;
  const mark = (at: number) => (deliveries[at] && deliveries[at + 1] ? markOf(deliveries[at]) : "");
  return required(await evaluate(ACK_AFTER, [leaseId, partitionId, String(offset), mark(index), earlier, mark(index - 1)]));
}

/**
 * Acknowledges jobs, provided that the `earlier` acks stand. A later ack may rely on those of the jobs in `followed`.
 * Returns what `ackAfter` does, or undefined if there are neither.
 */
export async function ackBatchAfter(
  evaluate: Evaluate,
  deliveries: Delivery[],
  earlier: EarlierAck[],
  followed: Delivery[],
): Promise<string | undefined> {
  const values = (["leaseId", "partitionId", "offset"] as const).map((name) => deliveries.map((delivery) => delivery[name]).join());
  if (earlier.length + followed.length === 0) return evaluate(ACK_BATCH, values).then(() => undefined);
  const conditions = earlier.flatMap(({ delivery, transaction }) => (transaction ? [[transaction, markOf(delivery)]] : []));
  return required(await evaluate(ACK_BATCH_AFTER, [...values, followed.map(markOf).join(""), JSON.stringify(conditions)]));
}

function markOf({ partitionId, offset }: Delivery): string {
  return `<${partitionId} ${offset}>`;
}

function required(outcome: string | undefined): string {
  if (outcome === undefined) throw new TypeError("connection must return the rows of a query");
  return outcome;
}
