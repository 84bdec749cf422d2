//! The unread rest of a request body that was refused.

use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt;

/// How long a client may take to send it.
const PATIENCE: Duration = Duration::from_secs(5);

/// Reads and discards the rest, because a client that is still sending does not read the response. A slower client is disconnected.
pub async fn let_finish(stream: &mut Body) {
    let rest = async { while let Some(Ok(_)) = stream.frame().await {} };
    let _ = tokio::time::timeout(PATIENCE, rest).await;
}
