"""The statements that push and acknowledge on the application's own connection."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from ._json import Json, encode
from ._message import Message, PushResult

# This saves a sixth of PostgreSQL's work for a single message without options.
PUSH_ONE = "CAST(queen.push(CAST(%s AS text), CAST(%s AS text), CAST(%s AS text), CAST(%s AS text)) AS text)"
UNDECIDED = "undecided"
# The setting lists this transaction's latest ack of each partition. Unlike a transaction id, it also rolls back with a savepoint.
ACK_AFTER = f"""CASE
    WHEN m->>3 IS NULL OR strpos(current_setting('regent_client.acks', true), m->>4) > 0
        OR pg_xact_status(CAST(m->>3 AS xid8)) = 'committed'
    THEN (ARRAY[
        CAST(pg_current_xact_id() AS text),
        CAST(queen.ack_offset(m->>0, m->>1, CAST(m->>2 AS bigint)) AS text),
        set_config('regent_client.acks', concat(replace(current_setting('regent_client.acks', true), m->>4, ''), m->>5), true)])[1]
    WHEN CAST(m->>3 AS xid8) <> pg_current_xact_id() AND pg_xact_status(CAST(m->>3 AS xid8)) <> 'aborted' THEN '{UNDECIDED}'
END"""
ACK_BATCH = """CAST(queen.ack_offsets(string_to_array(CAST(%s AS text), ','), string_to_array(CAST(%s AS text), ','),
    CAST(string_to_array(CAST(%s AS text), ',') AS bigint[])) AS text)"""
# Like ACK_AFTER for a batch, which can follow an earlier ack in each of its partitions.
ACK_BATCH_AFTER = f"""(SELECT CASE
    WHEN bool_or(earlier = pg_current_xact_id() OR pg_xact_status(earlier) = 'aborted') THEN ''
    WHEN count(earlier) > 0 THEN '{UNDECIDED}'
    ELSE (ARRAY[
        CAST(pg_current_xact_id() AS text),
        {ACK_BATCH},
        set_config('regent_client.acks', concat(current_setting('regent_client.acks', true), CAST(%s AS text)), true)])[1]
END
FROM (SELECT CAST(m->>0 AS xid8), m->>1 FROM jsonb_array_elements(CAST(CAST(%s AS text) AS jsonb)) m) given (earlier, earlier_mark)
WHERE (strpos(current_setting('regent_client.acks', true), earlier_mark) > 0 OR pg_xact_status(earlier) = 'committed') IS NOT TRUE)"""


class Statement(NamedTuple):
    """An SQL expression with a `%s` for each value. The values are text, because drivers differ in how they encode JSON and arrays."""

    expression: str
    values: list[str]
    has_result: bool = False
    checks_tenant: bool = False
    """Whether the connection's role must belong to the client's tenant."""


def _for_each(call: str, rows: Sequence[object], has_result: bool = False) -> Statement:
    """Runs `call` with each row as the JSON array `m`."""
    expression = f"(SELECT max(CAST({call} AS text)) FROM jsonb_array_elements(CAST(CAST(%s AS text) AS jsonb)) m)"
    return Statement(expression, [encode(rows)], has_result)


def push(messages: list[Message[Any]]) -> Statement:
    def row(item: Json) -> list[Any]:
        options = {name: item[name] for name in ("headers", "delayMs", "deliverAt", "timerKey") if name in item}
        return [item["queue"], item.get("partition", ""), encode(item["payload"]), item["transactionId"], options]

    rows = [row(message.item) for message in messages]
    if len(rows) == 1 and not rows[0][-1]:
        return Statement(PUSH_ONE, rows[0][:-1], checks_tenant=True)
    return _for_each("queen.push(m->>0, m->>1, m->>2, m->>3, m->4)", rows)._replace(checks_tenant=True)


def for_tenant(statement: Statement, tenant: str) -> Statement:
    expression = f"(SELECT {statement.expression} WHERE queen.require_tenant(CAST(CAST(%s AS text) AS jsonb)))"
    return statement._replace(expression=expression, values=[*statement.values, tenant])


def staged(messages: list[Message[Any]]) -> list[PushResult]:
    return [PushResult(message.item["transactionId"], "staged") for message in messages]


def cancel(queue: str, key: str) -> Statement:
    return _for_each("queen.cancel_timer(m->>0, m->>1)", [[queue, key]])._replace(checks_tenant=True)


def ack(delivery: Json) -> Statement:
    row = [delivery["leaseId"], delivery["partitionId"], delivery["offset"]]
    return _for_each("queen.ack_offset(m->>0, m->>1, CAST(m->>2 AS bigint))", [row])


def ack_after(delivery: Json, previous: Json | None, transaction: str | None, is_last: bool) -> Statement:
    """Acknowledges a job of an ordered batch, provided that the ack of the previous job, which ran in `transaction`, stands.

    The result is the id of the current transaction, empty if that ack has rolled back, or `UNDECIDED` while its transaction is open.
    """
    marks = [_mark(one) if one else "" for one in (previous, None if is_last else delivery)]
    return _for_each(ACK_AFTER, [[delivery["leaseId"], delivery["partitionId"], delivery["offset"], transaction, *marks]], True)


def ack_batch(deliveries: list[Json], earlier: list[tuple[Json, str | None]], followed: list[Json]) -> Statement:
    """Acknowledges jobs, provided that the `earlier` acks stand, each of which comes with its transaction.

    A later ack may rely on those of the jobs in `followed`. Unless there are neither, the result is that of `ack_after`.
    """
    values = [",".join([str(one[name]) for one in deliveries]) for name in ("leaseId", "partitionId", "offset")]
    if not (earlier or followed):
        return Statement(ACK_BATCH, values)
    conditions = [[transaction, _mark(one)] for one, transaction in earlier if transaction]
    return Statement(ACK_BATCH_AFTER, [*values, "".join(map(_mark, followed)), encode(conditions)], True)


def _mark(delivery: Json) -> str:
    return f"<{delivery['partitionId']} {delivery['offset']}>"
