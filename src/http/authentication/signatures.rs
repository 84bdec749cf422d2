//! Checks the signature of a token with the configured or published keys.

use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use super::family::Family;
use super::keys::Keys;
use super::refusal::Refusal;
use crate::config::AuthenticationConfig;

pub struct Signatures {
    accepted: Vec<Algorithm>,
    pub keys: Keys,
}

/// The fields of the JWT header that the broker uses.
#[derive(Deserialize)]
struct Head {
    alg: String,
    kid: Option<String>,
    /// Extensions that a verifier must support. The broker supports none, so it rejects tokens that have this field.
    crit: Option<IgnoredAny>,
}

impl Signatures {
    pub fn new(config: &AuthenticationConfig) -> Signatures {
        let keys = Keys::new(config);
        Signatures { accepted: accepted(config, &keys), keys }
    }

    /// Verifies the signature of a token and returns its claims.
    pub fn claims(&self, text: &str) -> Result<Map<String, Value>, Refusal> {
        let head = head(text).filter(|head| head.crit.is_none()).ok_or(Refusal::Malformed)?;
        let algorithm = Algorithm::from_str(&head.alg).ok().filter(|algorithm| self.accepted.contains(algorithm));
        let algorithm = algorithm.ok_or(Refusal::Algorithm)?;
        let family = Family::of(algorithm);
        let key = self.keys.find(algorithm, head.kid.as_deref().filter(|kid| !kid.is_empty()))?;
        // Check only the signature. `Claims::read` checks expiry and audience, with specific error messages.
        let mut only_signature = Validation::new(algorithm);
        only_signature.required_spec_claims.clear();
        only_signature.validate_exp = false;
        only_signature.validate_nbf = false;
        only_signature.validate_aud = false;
        let read = jsonwebtoken::decode::<Map<String, Value>>(text, &key, &only_signature);
        Ok(read.map_err(|error| refusal_of(error.kind(), family))?.claims)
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

/// Returns the signature algorithms that the configuration allows. A token that uses any other algorithm is rejected.
fn accepted(config: &AuthenticationConfig, keys: &Keys) -> Vec<Algorithm> {
    use Algorithm::{ES256, ES384, EdDSA, HS256, HS384, HS512, PS256, PS384, PS512, RS256, RS384, RS512};
    let asymmetric = [RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, EdDSA];
    match config.jwt_algorithm.as_deref() {
        None if config.jwt_public_key.is_some() || config.jwt_jwks_url.is_none() => {
            asymmetric.into_iter().chain([HS256]).filter(|algorithm| keys.find(*algorithm, None).is_ok()).collect()
        }
        None => asymmetric.into_iter().chain(config.jwt_secret.as_ref().map(|_| HS256)).collect(),
        Some("auto") => asymmetric.into_iter().chain([HS256, HS384, HS512]).collect(),
        Some("RS256") => vec![RS256, RS384, RS512],
        Some(name) => Algorithm::from_str(name).into_iter().collect(),
    }
}
