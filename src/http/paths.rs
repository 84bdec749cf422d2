//! Finds the path template of a request.

use axum::extract::{MatchedPath, Request};

/// The path template of the request's route, if it has a route.
pub fn path_template(request: &Request) -> Option<&str> {
    request.extensions().get::<MatchedPath>().map(MatchedPath::as_str)
}
