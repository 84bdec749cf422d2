//! From the `Authorization` header to a [`Token`]. Each token is checked by its key once, and remembered while it holds.

use std::str::FromStr;
use std::sync::Arc;

use axum::http::HeaderValue;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use super::keys::{Family, Keys};
use super::now;
use super::published_keys::PublishedKeys;
use super::refusal::Refusal;
use super::remembered::RememberedTokens;
use super::token::{Claims, Token};
use crate::config::AuthenticationConfig;

/// See the module.
pub struct Verifier {
    accepted: Vec<Algorithm>,
    keys: Keys,
    claims: Claims,
    remembered: RememberedTokens,
}

/// What of a token's first part counts.
#[derive(Deserialize)]
struct Head {
    alg: String,
    kid: Option<String>,
    /// Extensions that the reader must understand. None are.
    crit: Option<IgnoredAny>,
}

impl Verifier {
    /// As configured.
    pub fn new(config: &AuthenticationConfig) -> Verifier {
        Verifier {
            accepted: accepted(config),
            keys: Keys::new(config),
            claims: Claims::new(config),
            remembered: RememberedTokens::new(),
        }
    }

    /// The keys that an identity provider publishes.
    pub fn published_keys(&self) -> Option<&Arc<PublishedKeys>> {
        self.keys.published()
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
        let (now, keys) = (now(), self.keys.age());
        let known = self.remembered.find(text, keys);
        if let Some(token) = known.filter(|token| token.holds.0 <= now && now <= token.holds.1) {
            return Ok(token);
        }
        let token = Arc::new(self.check(text, now)?);
        self.remembered.add(text, keys, token.clone());
        Ok(token)
    }

    fn check(&self, text: &str, now: f64) -> Result<Token, Refusal> {
        let head = head(text).filter(|head| head.crit.is_none()).ok_or(Refusal::Malformed)?;
        let algorithm = Algorithm::from_str(&head.alg).ok().filter(|algorithm| self.accepted.contains(algorithm));
        let algorithm = algorithm.ok_or(Refusal::Algorithm)?;
        let family = Family::of(algorithm);
        let key = self.keys.find(algorithm, head.kid.as_deref().filter(|kid| !kid.is_empty()))?;
        // Claims are judged below: their refusals have texts of their own.
        let mut only_signature = Validation::new(algorithm);
        only_signature.required_spec_claims.clear();
        only_signature.validate_exp = false;
        only_signature.validate_nbf = false;
        only_signature.validate_aud = false;
        let read = jsonwebtoken::decode::<Map<String, Value>>(text, &key, &only_signature);
        let claims = read.map_err(|error| refusal_of(error.kind(), family))?.claims;
        self.claims.read(&claims, now)
    }
}

fn head(text: &str) -> Option<Head> {
    let mut parts = text.split('.');
    let (Some(head), Some(_), Some(_), None) = (parts.next(), parts.next(), parts.next(), parts.next()) else {
        return None;
    };
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(head).ok()?).ok()
}

fn refusal_of(error: &ErrorKind, family: Family) -> Refusal {
    match error {
        ErrorKind::InvalidSignature | ErrorKind::Base64(_) => Refusal::Signature,
        ErrorKind::InvalidRsaKey(_) | ErrorKind::InvalidEcdsaKey | ErrorKind::InvalidKeyFormat => family.bad_key(),
        _ => Refusal::Malformed,
    }
}

/// The algorithms that the settings allow. A token names one of them, and must then match a key of that kind.
fn accepted(config: &AuthenticationConfig) -> Vec<Algorithm> {
    use Algorithm::{ES256, ES384, EdDSA, HS256, HS384, HS512, PS256, PS384, PS512, RS256, RS384, RS512};
    let asymmetric = [RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA];
    match config.jwt_algorithm.as_deref() {
        None if config.jwt_jwks_url.is_none() => vec![HS256],
        None => asymmetric.into_iter().chain(config.jwt_secret.as_ref().map(|_| HS256)).collect(),
        Some("auto") => asymmetric.into_iter().chain([HS256, HS384, HS512]).collect(),
        Some("RS256") => vec![RS256, RS384, RS512],
        Some(name) => Algorithm::from_str(name).into_iter().collect(),
    }
}
