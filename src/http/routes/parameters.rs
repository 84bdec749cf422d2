//! Query parameters, as `/openapi.json` describes them, and those that several routes share. A test holds what routes declare
//! against what their handlers read.

use utoipa::openapi::schema::{KnownFormat, Object, ObjectBuilder, SchemaFormat, Type};

/// A query parameter; none is required but where its text says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parameter {
    /// Its key.
    pub name: &'static str,
    /// What its value is.
    pub kind: Kind,
    /// One line for readers: meaning, unit, default.
    pub about: &'static str,
}

/// What a value is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Any text.
    Text,
    /// A whole number.
    Integer,
    /// A number.
    Number,
    /// true/false, 1/0, yes/no or on/off.
    Boolean,
    /// ISO-8601.
    Instant,
    /// One of these.
    OneOf(&'static [&'static str]),
}

impl Kind {
    /// As a schema.
    pub fn schema(self) -> Object {
        let of = |kind| ObjectBuilder::new().schema_type(kind);
        match self {
            Kind::Text => of(Type::String),
            Kind::Integer => of(Type::Integer),
            Kind::Number => of(Type::Number),
            Kind::Boolean => of(Type::Boolean),
            Kind::Instant => of(Type::String).format(Some(SchemaFormat::KnownFormat(KnownFormat::DateTime))),
            Kind::OneOf(words) => of(Type::String).enum_values(Some(words.iter().copied())),
        }
        .build()
    }
}

impl Parameter {
    /// A parameter.
    pub const fn new(name: &'static str, kind: Kind, about: &'static str) -> Parameter {
        Parameter { name, kind, about }
    }
}

/// Filter by queue.
pub const QUEUE: Parameter = Parameter::new("queue", Kind::Text, "Filter by queue name");
/// The queue that a route is about.
pub const QUEUE_REQUIRED: Parameter =
    Parameter::new("queue", Kind::Text, "Queue that the dead letters belong to (required)");
/// Filter by consumer group.
pub const CONSUMER_GROUP: Parameter = Parameter::new("consumerGroup", Kind::Text, "Filter by consumer group");
/// What the rows of a report stand for.
pub const GROUP_BY: Parameter =
    Parameter::new("groupBy", Kind::OneOf(&["namespace", "task", "queue"]), "Field to group the rows by");
/// Labels of queues.
pub const LABELS: &[Parameter] = &[NAMESPACE, TASK];
/// Queues by name or label.
pub const FILTER: &[Parameter] = &[QUEUE, NAMESPACE, TASK];
/// A page of a listing.
pub const PAGING: &[Parameter] = &[
    Parameter::new("limit", Kind::Integer, "Maximum number of rows to return"),
    Parameter::new("offset", Kind::Integer, "Number of rows to skip; default 0"),
];
/// A time range.
pub const WINDOW: &[Parameter] = &[
    Parameter::new("from", Kind::Instant, "Start of the time range"),
    Parameter::new("to", Kind::Instant, "End of the time range; default now"),
];

const NAMESPACE: Parameter = Parameter::new("namespace", Kind::Text, "Only queues with this namespace");
const TASK: Parameter = Parameter::new("task", Kind::Text, "Only queues with this task");
