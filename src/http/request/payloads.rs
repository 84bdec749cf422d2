//! The extractor that tells a handler whether to leave out application data (`authentication/payloads.rs`).

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;

use crate::http::authentication::RequestIdentity;
use crate::http::state::AppState;

/// Whether the response to a request may contain application data.
#[derive(Clone, Copy, Debug)]
pub struct SeesPayloads(pub bool);

impl SeesPayloads {
    pub fn of(parts: &Parts, state: &AppState) -> SeesPayloads {
        let token = parts.extensions.get::<RequestIdentity>().and_then(|identity| identity.token.as_ref());
        let guarded = state.guard.as_ref().zip(token);
        SeesPayloads(guarded.is_none_or(|(guard, token)| guard.shows_payloads(parts.uri.path(), token.roles)))
    }
}

impl FromRequestParts<AppState> for SeesPayloads {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, state: &AppState) -> Result<SeesPayloads, Infallible> {
        Ok(SeesPayloads::of(parts, state))
    }
}
