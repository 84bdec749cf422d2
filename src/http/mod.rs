//! The HTTP layer. It decodes requests, calls the broker and encodes responses, and contains no SQL.
//!
//! A module may import only from modules listed before it, which `tests/tidy` enforces.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `json` | Writing JSON by hand, and limits for reading it |
//! | `fields` | Reading the fields of a JSON object in a request body |
//! | `schema` | Descriptions of JSON bodies for the OpenAPI document |
//! | `names` | Refusing the names in a request that must not be ignored |
//! | `error` | Error responses |
//! | `paths` | Finding the path template of a request |
//! | `access` | The role and scope that a route requires |
//! | `authentication` | Checking tokens, roles and tenants |
//! | `state` | The state that all handlers share |
//! | `routes` | Declaring a route, and the parameters and schemas that several routes share |
//! | `request` | Extractors for the caller, query and body; memory for responses; auditing |
//! | `permits` | Checking the queues and groups of a request against its token's permissions |
//! | `push`, `ack`, `lease`, `pop` | Handlers for messages |
//! | `kv`, `timers` | Handlers for keys, locks and timers |
//! | `streams` | Handlers for stream queries |
//! | `transaction` | The handler for transactions |
//! | `sqs` | The Amazon SQS protocol |
//! | `inspect` | Handlers for read-only queries |
//! | `admin` | Handlers for administrative changes |
//! | `server` | Handlers for the health, metrics and status of brokers |
//! | `console` | The pages of the web console |
//! | `openapi` | Converting route declarations to the OpenAPI document |
//! | `table` | The list of all routes |
//! | `middleware` | The checks, metrics and traces around handlers |
//! | `throttle` | Slowing down clients that send many bad requests |
//! | `router` | Assembling the routes and the middleware |
//! | `connection` | Accepting and serving connections, with TLS and HTTP/2 |

pub mod access;
pub mod ack;
pub mod admin;
pub mod authentication;
pub mod connection;
pub mod console;
pub mod error;
mod fields;
pub mod inspect;
pub mod json;
pub mod kv;
pub mod lease;
mod middleware;
pub mod names;
pub mod openapi;
mod paths;
mod permits;
pub mod pop;
pub mod push;
pub mod request;
mod router;
pub mod routes;
pub mod schema;
pub mod server;
mod sqs;
pub mod state;
pub mod streams;
pub mod table;
pub mod throttle;
pub mod timers;
pub mod transaction;
