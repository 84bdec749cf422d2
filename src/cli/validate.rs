//! Checks requests without running them, so that a dry run refuses the input that the real command would refuse.

use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use super::client::Broker;
use super::output::{CliResult, Failure};
use crate::http::error::{ApiError, ApiResult};
use crate::http::push::Body;
use crate::http::request::extract::check_name;

/// Has the broker validate a key or timer operation, because the limits depend on its settings.
///
/// These routes have no dry run, but they validate all operations before they run any, and name the first invalid one.
/// With an invalid second operation, nothing is written, and an error about the second means that the first is valid.
pub async fn operation(broker: &Broker, path: &str, operation: &str) -> CliResult {
    match broker.call::<Value>(Method::POST, path, Some(format!("[{operation},{{}}]"))).await {
        Err(Failure::Refused { text, status, .. })
            if status == StatusCode::BAD_REQUEST && !text.starts_with("operations[0]") =>
        {
            Ok(())
        }
        // A read-only token may preview a change, although it cannot have it validated.
        Err(Failure::Refused { text, .. }) if text.starts_with("Insufficient permissions") => Ok(()),
        other => other.map(drop),
    }
}

/// Checks the names, headers and delay of one message of a push request.
pub async fn push_item(broker: &Broker, item: &Value) -> CliResult {
    let body = json!({ "items": [item] }).to_string();
    accepted(Body::parse(body.as_bytes()).and_then(|parsed| parsed.items().map(drop)))?;
    let Some(delay) = item.get("delayMs") else { return Ok(()) };
    // A delayed message is a timer. Other failures are ignored, because a producer may lack the right to set timers.
    let timer =
        json!({"op": "schedule", "queue": "q", "timerKey": "k", "txn": "t", "payload": "MQ==", "delayMs": delay});
    match operation(broker, "/api/v1/timers", &timer.to_string()).await {
        Err(Failure::Refused { text, .. }) if text.starts_with("operations[0]") => {
            Err(Failure::Failed(text.replacen("operations[0]", "--delay", 1)))
        }
        _ => Ok(()),
    }
}

pub fn name(subject: &str, name: &str) -> CliResult {
    accepted(check_name(subject, name))
}

fn accepted(decoded: ApiResult<()>) -> CliResult {
    match decoded {
        Err(ApiError::BadRequest(why)) => Err(Failure::Failed(why)),
        _ => Ok(()),
    }
}
