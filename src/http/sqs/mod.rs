//! The Amazon SQS protocol, translated to the broker's own operations. See `docs/guides/sqs.md`.
//!
//! SQS requests bypass the router and its middleware, because the action and the signature may depend on the body.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `error`, `action` | Amazon's errors; the actions with their roles |
//! | `wire` | Decoding and encoding the JSON and the Query protocol |
//! | `access` | Access keys, Signature V4, and the route that issues keys |
//! | `attributes`, `content`, `handle`, `batch` | The rules for queue attributes, messages, receipt handles and batches |
//! | `call` | A decoded request, and the queue that it names |
//! | `queues`, `tags`, `permissions`, `send`, `receive`, `receipts`, `redrive` | The actions |
//! | `serve` | Recognizing a request, and the checks, metrics and audit around its action |

mod access;
mod action;
mod attributes;
mod batch;
mod call;
mod content;
mod error;
mod handle;
mod permissions;
mod queues;
mod receipts;
mod receive;
mod redrive;
mod send;
mod serve;
mod tags;
mod wire;

pub use access::credentials::ROUTES;
pub use serve::{BadRequest, is_request, respond};
