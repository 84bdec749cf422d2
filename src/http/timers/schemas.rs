//! The OpenAPI schemas of timer operations. They are written by hand, because the timer routes parse and build that
//! JSON by hand.

use crate::http::schema::{
    BOOLEAN, HEADERS, INTEGER, NUMBER, Schema, TEXT, TIME, array, component, fields_of, optional, required, tagged,
    words,
};

pub const REPEAT: Schema = component(
    "TimerRepeat",
    "The schedule of a repeating timer. Give either `everySeconds` or `cron`.",
    &[
        optional("everySeconds", INTEGER, "Interval between messages, in seconds"),
        optional(
            "cron",
            TEXT,
            "Cron expression with five fields (minute, hour, day, month, weekday), or six with seconds first",
        ),
        optional("timeZone", TEXT, "IANA time zone in which `cron` is evaluated; default UTC"),
        optional(
            "missed",
            words(&["once", "all", "none"]),
            "How many messages to send for the times at which the timer could not fire; default `once`",
        ),
    ],
);

const NAME: Schema = component(
    "TimerName",
    "The name of a timer.",
    &[
        required("queue", TEXT, "Queue that receives the message"),
        required("timerKey", TEXT, "Name of the timer, unique per queue"),
    ],
);

const KIND: Schema = words(&["once", "repeating"]);

const SCHEDULE: Schema = component(
    "TimerSchedule",
    "Schedules a message, and replaces a pending timer of the same name.",
    &[
        required("op", words(&["schedule", "reschedule"]), ""),
        fields_of(NAME),
        optional(
            "delayMs",
            NUMBER,
            "Milliseconds until the timer fires. Required unless `deliverAt` or `repeat` is given",
        ),
        optional(
            "deliverAt",
            TIME,
            "When the timer fires. It takes precedence over `delayMs`, and a past time means now",
        ),
        required("txn", TEXT, "Transaction id of the message"),
        required("payload", TEXT, "JSON payload of the message, encoded in base64"),
        optional("partition", TEXT, "Partition that receives the message; default `Default`"),
        optional("payloadZstd", BOOLEAN, "Whether the payload is compressed with zstd"),
        optional(
            "encrypted",
            BOOLEAN,
            "Whether the client has encrypted the payload; the broker delivers it unchanged",
        ),
        optional("headers", HEADERS, "Headers of the message; never encrypted"),
        optional("repeat", REPEAT, ""),
        optional(
            "kind",
            KIND,
            "Kind of this timer. If given, the request fails rather than replace a timer of the other kind",
        ),
        optional(
            "requestId",
            TEXT,
            "UUID by which the broker recognises a repetition of this operation for ten minutes",
        ),
    ],
);

pub const CANCEL: Schema = component(
    "TimerCancel",
    "Cancels a timer.",
    &[
        required("op", words(&["cancel"]), ""),
        fields_of(NAME),
        optional("txn", TEXT, "Transaction id to echo in the result if the timer does not exist"),
        optional("kind", KIND, "If given, the request fails rather than cancel a timer of the other kind"),
    ],
);

pub const OPERATION: Schema = tagged("TimerOperation", "An operation on a timer.", "op", &[SCHEDULE, CANCEL]);

pub const REQUEST: Schema = component(
    "TimerRequest",
    "Operations that are applied atomically. A timer can appear only once.",
    &[required("operations", array(&OPERATION), "")],
);

pub const RESULT: Schema = component(
    "TimerResult",
    "The result of an operation on a timer.",
    &[
        required("ok", BOOLEAN, "False if the status is `absent`"),
        required(
            "status",
            words(&["scheduled", "rescheduled", "repeated", "cancelled", "absent"]),
            "`absent` means that the timer to cancel does not exist. It may have fired. `repeated` means that the `requestId` is known",
        ),
        fields_of(NAME),
        optional("txn", TEXT, "Transaction id of the message"),
        optional("messageId", TEXT, "Id of the scheduled message"),
        optional("deliverAt", TIME, "When the scheduled timer fires"),
    ],
);

pub const RESULTS: Schema = component(
    "TimerResults",
    "The results of a request, in request order. Check `status` of each.",
    &[required("results", array(&RESULT), "")],
);
