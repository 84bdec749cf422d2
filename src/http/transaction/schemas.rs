//! The OpenAPI schemas of `POST /api/v1/transaction`. They are written by hand, like the route's JSON code.

use crate::http::kv::schemas as kv;
use crate::http::routes::message_schemas::{ACK_REQUEST, KEEP_LEASES, PUSH_ITEM};
use crate::http::schema::{
    BOOLEAN, FALSE, Field, INTEGER, NULL, Schema, TEXT, TRUE, array, component, fields_of, one_of, optional,
    optional_fields_of, required, tagged, words,
};
use crate::http::timers::schemas as timers;

const ITEM: Schema = component(
    "TransactionPushItem",
    "A message to push in a transaction.",
    &[fields_of(PUSH_ITEM), optional("traceId", TEXT, "A UUID to store with the message")],
);

const PUSH: Schema = component(
    "PushOperation",
    "Pushes messages.",
    &[required("type", words(&["push"]), ""), required("items", array(&ITEM), "")],
);

const ACK: Schema = component(
    "AckOperation",
    "Acknowledges a message.",
    &[required("type", words(&["ack"]), ""), fields_of(ACK_REQUEST)],
);

const OPERATION: Schema = tagged("TransactionOperation", "A push or an ack.", "type", &[PUSH, ACK]);

pub const REQUEST: Schema = component(
    "TransactionRequest",
    "Operations that are committed together or not at all.",
    &[
        required("operations", array(&OPERATION), ""),
        optional(
            "requiredLeases",
            array(&TEXT),
            "Ids of the leases under which the messages were popped, for acks that have no `leaseId`",
        ),
        KEEP_LEASES,
        optional("kv", array(&kv::OPERATION), "Operations on keys, except `getPrefix`"),
        optional("timers", array(&timers::OPERATION), "Operations on timers"),
    ],
);

const INDEX: Field =
    required("index", INTEGER, "Position among all results. Each pushed message has a result of its own");
const OP_INDEX: Field = required("opIndex", INTEGER, "Position of the operation in `kv` or `timers`");
const KV: Field = required("type", words(&["kv"]), "");

const PUSHED: Schema = component(
    "TransactionPushResult",
    "A message that a transaction pushed.",
    &[
        INDEX,
        required("type", words(&["push"]), ""),
        required("success", TRUE, ""),
        required("transactionId", TEXT, "Transaction id under which the message is stored"),
        required("messageId", TEXT, ""),
        required("queueName", TEXT, ""),
        optional("duplicate", TRUE, "Present if an earlier item of the request has the same transaction id"),
    ],
);

const ACKED: Schema = component(
    "TransactionAckResult",
    "A message that a transaction acknowledged.",
    &[
        INDEX,
        required("type", words(&["ack"]), ""),
        required("success", TRUE, ""),
        required("transactionId", TEXT, "Transaction id of the message"),
        required("error", NULL, ""),
        required("dlq", BOOLEAN, "Whether the message was moved to the dead-letter queue"),
    ],
);

const RESULT: Schema = one_of(
    "TransactionResult",
    "The result of one operation. `type` and, for keys, `op` identify the variant.",
    &[
        PUSHED,
        ACKED,
        component(
            "TransactionKvGetResult",
            "A key that a transaction read.",
            &[fields_of(kv::GET_RESULT), OP_INDEX, KV],
        ),
        component(
            "TransactionKvGetManyResult",
            "Keys that a transaction read.",
            &[fields_of(kv::GET_MANY_RESULT), OP_INDEX, KV],
        ),
        component(
            "TransactionKvWriteResult",
            "A key that a transaction wrote or checked.",
            &[fields_of(kv::WRITE_RESULT), OP_INDEX, KV],
        ),
        component(
            "TransactionTimerResult",
            "A timer that a transaction scheduled or cancelled.",
            &[INDEX, OP_INDEX, required("type", words(&["timer"]), ""), fields_of(timers::RESULT)],
        ),
    ],
);

const COMMITTED: Schema = component(
    "TransactionCommitted",
    "A committed transaction.",
    &[
        required("transactionId", TEXT, "An id for this request"),
        required("success", TRUE, ""),
        required("results", array(&RESULT), "Pushes and acks in request order, then keys, then timers"),
    ],
);

const ROLLED_BACK: Schema = component(
    "TransactionRolledBack",
    "A transaction that changed nothing. The fields about a key are present if `reason` is `kv_precondition`.",
    &[
        required("transactionId", TEXT, "An id for this request"),
        required("success", FALSE, ""),
        optional("ok", FALSE, ""),
        required(
            "reason",
            TEXT,
            "`duplicate`, `ack_rejected`, `kv_precondition`, `payload_too_large`, `timer_horizon_exceeded` or `db_error`",
        ),
        required("error", TEXT, "The reason in words"),
        required("results", array(&RESULT), "Always empty"),
        optional_fields_of(kv::FAILED_WRITE),
    ],
);

pub const TRANSACTION_ERROR: Schema = component(
    "TransactionError",
    "A transaction that was rejected, or whose outcome is unknown.",
    &[
        fields_of(kv::STATE_ERROR),
        optional("transactionId", TEXT, "An id for this request"),
        optional("success", FALSE, ""),
        optional("results", array(&RESULT), "Always empty"),
    ],
);

pub const RESPONSE: Schema = one_of(
    "TransactionResponse",
    "The transaction was committed or rolled back. Check `success`.",
    &[COMMITTED, ROLLED_BACK],
);
