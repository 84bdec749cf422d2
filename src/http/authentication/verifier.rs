//! From the `Authorization` header to a [`Token`]. Each token is checked by its key once, and remembered while it holds.

use std::sync::Arc;

use axum::http::HeaderValue;
use futures_util::future::BoxFuture;
use serde_json::{Map, Value};

use super::now;
use super::refusal::Refusal;
use super::remembered::RememberedTokens;
use super::token::{Claims, Token};
use crate::config::AuthenticationConfig;
use crate::supervisor::Supervisor;

/// Checks the signatures of tokens. The outer crate implements it (`signatures.rs`), so that this crate need not wait for the
/// cryptography libraries to compile.
pub trait SignatureCheck: Send + Sync {
    /// The claims of a token whose signature is valid.
    ///
    /// # Errors
    /// The token or its signature is invalid, or there is no usable key for it.
    fn claims(&self, text: &str) -> Result<Map<String, Value>, Refusal>;

    /// Changes whenever a key may have been withdrawn.
    fn keys_version(&self) -> u64;

    /// Starts the task that reads the identity provider's keys periodically, if there is a provider.
    fn keep_keys_fresh(&self, supervisor: &Supervisor);

    /// Reads those keys now, unless that was done a moment ago. `None` if there is no provider.
    fn read_keys(&self) -> Option<BoxFuture<'static, ()>>;
}

/// See the module.
pub struct Verifier {
    pub(super) signatures: Box<dyn SignatureCheck>,
    claims: Claims,
    remembered: RememberedTokens,
}

impl Verifier {
    /// As configured.
    pub fn new(config: &AuthenticationConfig, signatures: Box<dyn SignatureCheck>) -> Verifier {
        Verifier { signatures, claims: Claims::new(config), remembered: RememberedTokens::new() }
    }

    /// The token of a request.
    ///
    /// # Errors
    /// What is wrong with it, or with the keys of this broker.
    pub fn verify(&self, shown: Option<&HeaderValue>) -> Result<Arc<Token>, Refusal> {
        let shown = shown.ok_or(Refusal::Missing)?.to_str().map_err(|_| Refusal::Malformed)?;
        let text = match shown.split_at_checked(7) {
            Some((scheme, text)) if scheme.eq_ignore_ascii_case("bearer ") => text.trim(),
            _ => shown.trim(),
        };
        self.verify_text(text)
    }

    /// The same of the token alone.
    ///
    /// # Errors
    /// As for [`Verifier::verify`].
    pub fn verify_text(&self, text: &str) -> Result<Arc<Token>, Refusal> {
        let (now, keys) = (now(), self.signatures.keys_version());
        let known = self.remembered.find(text, keys);
        if let Some(token) = known.filter(|token| token.holds.0 <= now && now <= token.holds.1) {
            return Ok(token);
        }
        let token = Arc::new(self.claims.read(&self.signatures.claims(text)?, now)?);
        self.remembered.add(text, keys, token.clone());
        Ok(token)
    }
}
