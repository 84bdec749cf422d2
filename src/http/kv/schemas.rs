//! The OpenAPI schemas of the key-value routes. They are written by hand, like the JSON code of these routes.

use crate::broker::kv::LIFE_SECONDS_MAX;
use crate::http::error::ERROR;
use crate::http::schema::{
    ANY, BOOLEAN, FALSE, Field, INTEGER, NUMBER, Schema, TEXT, TIME, array, between, component, fields_of, nullable,
    one_of, optional, optional_fields_of, required, tagged, words,
};

const NAMESPACE: Schema = Schema::Plain(r#"{"type": "string", "pattern": "^[a-z0-9][a-z0-9._-]{0,63}$"}"#);

pub const STATE_ERROR: Schema = component(
    "StateError",
    "A request about keys, locks or timers that was rejected or that failed.",
    &[
        fields_of(ERROR),
        optional("detail", TEXT, "The reason in words. If it is present, `error` and `reason` are identifiers"),
    ],
);

const NAME: Schema =
    component("KvName", "The name of a key.", &[required("ns", NAMESPACE, "Namespace"), required("key", TEXT, "Key")]);

const LIFETIME: Schema = component(
    "KvLifetime",
    "How long a key lives. Exactly one of the fields must be given.",
    &[
        optional(
            "ttlSeconds",
            between(1, LIFE_SECONDS_MAX),
            "Seconds until the key expires. Either this or `forever` is required",
        ),
        optional("forever", BOOLEAN, "Store the key without an expiry"),
    ],
);

const REQUIRED: Field = optional("required", BOOLEAN, "If this operation is not applied, roll back the whole request");
const VERSION: Schema = between(0, (1 << 53) - 1);
const EXPECT: Field = optional(
    "expect",
    VERSION,
    "Apply the operation only if the key has this version; 0 means that the key must not exist",
);

pub const PUT_REQUEST: Schema = component(
    "KvPutRequest",
    "A value to store.",
    &[required("value", ANY, "Any JSON value"), fields_of(LIFETIME), EXPECT, REQUIRED],
);

pub const DELETE_REQUEST: Schema = component("KvDeleteRequest", "A condition for deleting a key.", &[EXPECT, REQUIRED]);

const PAGING: Schema = component(
    "KvPaging",
    "The page of a listing.",
    &[
        optional("after", TEXT, "Return only keys that sort after this one; pass `nextAfter` from the previous page"),
        optional("limit", INTEGER, "Maximum number of keys; default 100, at most 1000"),
        optional("keysOnly", BOOLEAN, "Return keys without their values"),
    ],
);

const GET: Schema = component("KvGet", "Reads a key.", &[required("op", words(&["get"]), ""), fields_of(NAME)]);

const GET_MANY: Schema = component(
    "KvGetMany",
    "Reads several keys of a namespace.",
    &[
        required("op", words(&["getMany"]), ""),
        required("ns", NAMESPACE, "Namespace"),
        required("keys", array(&TEXT), "At least one key"),
    ],
);

const GET_PREFIX: Schema = component(
    "KvGetPrefix",
    "Reads a page of the keys that start with a prefix.",
    &[
        required("op", words(&["getPrefix"]), ""),
        required("ns", NAMESPACE, "Namespace"),
        required("prefix", TEXT, "Must not be empty"),
        fields_of(PAGING),
    ],
);

const PUT: Schema = component(
    "KvPut",
    "Stores a value. `putIfAbsent` is a `put` with `expect: 0`.",
    &[required("op", words(&["put", "putIfAbsent"]), ""), fields_of(NAME), fields_of(PUT_REQUEST)],
);

pub const DELETE: Schema = component(
    "KvDelete",
    "Deletes a key.",
    &[required("op", words(&["delete"]), ""), fields_of(NAME), fields_of(DELETE_REQUEST)],
);

const INCREMENT: Schema = component(
    "KvIncrement",
    "Adds to a counter.",
    &[
        required("op", words(&["incr"]), ""),
        fields_of(NAME),
        required("delta", NUMBER, "The number to add"),
        optional("min", NUMBER, "Do not apply the operation if the result would be less"),
        optional("max", NUMBER, "Do not apply the operation if the result would be greater"),
        fields_of(LIFETIME),
        REQUIRED,
    ],
);

pub const CHECK: Schema = component(
    "KvCheck",
    "Checks the version of a key and changes nothing.",
    &[
        required("op", words(&["check"]), ""),
        fields_of(NAME),
        required("expect", VERSION, "The version that the key must have; 0 means that it must not exist"),
        REQUIRED,
    ],
);

pub const OPERATION: Schema =
    tagged("KvOperation", "An operation on keys.", "op", &[GET, GET_MANY, GET_PREFIX, PUT, DELETE, INCREMENT, CHECK]);

const OBSTACLE: Schema = words(&["exists", "absent", "version", "limit", "type"]);

pub const REQUEST: Schema = component(
    "KvRequest",
    "Operations that are applied atomically. A key can appear only once.",
    &[required("operations", array(&OPERATION), "")],
);

pub const LIST_REQUEST: Schema = component(
    "KvListRequest",
    "The keys to list.",
    &[
        required("namespace", NAMESPACE, "Namespace to list"),
        optional("prefix", TEXT, "Return only keys with this prefix"),
        fields_of(PAGING),
        optional("includeExpired", BOOLEAN, "Include expired keys"),
    ],
);

const STORED: Schema = component(
    "KvValue",
    "The value of a key.",
    &[
        optional("value", ANY, "Absent with `keysOnly`"),
        required("version", INTEGER, "Increases with every write"),
        required("expiresAt", nullable(&TIME), "Null if the key never expires"),
        required("updatedAt", TIME, ""),
    ],
);

const ENTRY: Schema = component("KvEntry", "A key and its value.", &[required("key", TEXT, ""), fields_of(STORED)]);

pub const GET_RESULT: Schema = component(
    "KvGetResult",
    "The result of `get`. The fields of the value are present if `found` is true.",
    &[
        required("index", INTEGER, "Position among the results"),
        required("op", words(&["get"]), ""),
        required("found", BOOLEAN, ""),
        required("key", TEXT, ""),
        optional_fields_of(STORED),
    ],
);

pub const GET_MANY_RESULT: Schema = component(
    "KvGetManyResult",
    "The result of `getMany`.",
    &[
        required("index", INTEGER, "Position among the results"),
        required("op", words(&["getMany"]), ""),
        required("rows", array(&ENTRY), ""),
        required("missing", array(&TEXT), "Keys that do not exist"),
        required("truncated", BOOLEAN, "Whether some existing keys were left out because of the size limit"),
    ],
);

const CONTINUATION: Schema = component(
    "KvContinuation",
    "Where a listing continues.",
    &[
        required("truncated", BOOLEAN, "Whether there are more keys"),
        required("nextAfter", nullable(&TEXT), "Pass this as `after` to get the next page"),
    ],
);

const GET_PREFIX_RESULT: Schema = component(
    "KvGetPrefixResult",
    "The result of `getPrefix`.",
    &[
        required("index", INTEGER, "Position among the results"),
        required("op", words(&["getPrefix"]), ""),
        required("rows", array(&ENTRY), ""),
        fields_of(CONTINUATION),
    ],
);

pub const WRITE_RESULT: Schema = component(
    "KvWriteResult",
    "The result of a write or a check.",
    &[
        required("index", INTEGER, "Position among the results"),
        required("op", words(&["put", "delete", "incr", "check"]), "`put` for `putIfAbsent` as well"),
        required("applied", BOOLEAN, ""),
        optional("reason", OBSTACLE, "Why the operation was not applied"),
        required("key", TEXT, ""),
        optional("value", ANY, "Absent after a successful check"),
        required("version", INTEGER, ""),
    ],
);

const RESULT: Schema = tagged(
    "KvResult",
    "The result of one operation.",
    "op",
    &[GET_RESULT, GET_MANY_RESULT, GET_PREFIX_RESULT, WRITE_RESULT],
);

const RESULTS: Schema =
    component("KvResults", "The results of a request, in request order.", &[required("results", array(&RESULT), "")]);

pub const FAILED_WRITE: Schema = component(
    "KvFailedWrite",
    "A required operation that was not applied.",
    &[
        required("failedIndex", INTEGER, "Position of the required operation that was not applied"),
        required("kvReason", OBSTACLE, "Why it was not applied"),
        required("version", INTEGER, "Current version of its key"),
        required("value", ANY, "Current value of its key"),
    ],
);

const ROLLED_BACK: Schema = component(
    "KvRolledBack",
    "A request that changed nothing, because a required operation was not applied.",
    &[required("ok", FALSE, ""), required("reason", words(&["kv_precondition"]), ""), fields_of(FAILED_WRITE)],
);

const LISTED_ENTRY: Schema =
    component("KvListedEntry", "A key in a listing.", &[fields_of(ENTRY), required("expired", BOOLEAN, "")]);

pub const PAGE: Schema = component(
    "KvPage",
    "One page of the keys of a namespace.",
    &[
        required("rows", array(&LISTED_ENTRY), ""),
        fields_of(CONTINUATION),
        required("bytes", INTEGER, "Total size of the values on this page"),
    ],
);

pub const RESPONSE: Schema = one_of(
    "KvResponse",
    "The request was processed. Check `applied` or `found` in each result.",
    &[RESULTS, ROLLED_BACK],
);

pub const WRITE_RESPONSE: Schema =
    one_of("KvWriteResponse", "The request was processed. Check `applied`.", &[WRITE_RESULT, ROLLED_BACK]);
