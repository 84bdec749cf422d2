//! Authentication and authorization errors. Their messages are part of the protocol.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use thiserror::Error;

use super::permissions::PERMISSIONS_MAX;
use crate::http::error::{count, envelope, retry_after};

#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum Refusal {
    #[error("Authentication required")]
    Missing,
    #[error("Bad token header")]
    Malformed,
    #[error("Unsupported token algorithm")]
    Algorithm,
    #[error("Unknown key ID")]
    UnknownKey,
    /// The token's key is unknown, and the identity provider could not be asked for it.
    #[error("Token keys unavailable")]
    KeysUnavailable,
    #[error("Invalid token signature")]
    Signature,
    #[error("Token has expired")]
    Expired,
    #[error("Token not yet valid")]
    NotYetValid,
    #[error("Token issued in the future")]
    FromTheFuture,
    #[error("Invalid token issuer")]
    Issuer,
    #[error("Invalid token audience")]
    Audience,
    #[error("Token has more than {PERMISSIONS_MAX} permissions")]
    TooManyPermissions,
    /// The token's roles or tenant do not allow the request.
    #[error("Insufficient permissions")]
    Forbidden,
    #[error("HS secret not configured")]
    NoSecret,
    #[error("invalid RSA public key PEM")]
    RsaKey,
    #[error("invalid Ed public key PEM")]
    EdKey,
    #[error("invalid x-queen-tenant header (must be a UUID)")]
    TenantHeader,
    #[error("this broker serves only the default tenant; other tenants require REGENT_TENANCY_HEADER=true")]
    NoTenancy,
    #[error("this route concerns all tenants, so only a request without x-queen-tenant may use it")]
    AllTenants,
}

impl Refusal {
    pub fn status(self) -> StatusCode {
        match self {
            Refusal::Forbidden | Refusal::AllTenants => StatusCode::FORBIDDEN,
            Refusal::TenantHeader | Refusal::NoTenancy => StatusCode::BAD_REQUEST,
            Refusal::KeysUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            Refusal::NoSecret | Refusal::RsaKey | Refusal::EdKey => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::UNAUTHORIZED,
        }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        count(match self.status() {
            StatusCode::FORBIDDEN => "forbidden",
            StatusCode::BAD_REQUEST => "bad_request",
            StatusCode::INTERNAL_SERVER_ERROR | StatusCode::SERVICE_UNAVAILABLE => "failed",
            _ => "unauthorized",
        });
        let response = envelope(self.status(), &self.to_string());
        if self == Refusal::KeysUnavailable { retry_after(response, 5) } else { response }
    }
}
