//! The keys that tokens are checked with: given ones first, then those of an identity provider.

use std::sync::Arc;

use jsonwebtoken::{Algorithm, DecodingKey};

use super::published_keys::PublishedKeys;
use super::refusal::Refusal;
use crate::config::AuthenticationConfig;

/// Signatures that are checked with the same sort of key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// HS256, HS384, HS512.
    Secret,
    /// RS256, RS384, RS512, PS256, PS384, PS512.
    Rsa,
    /// ES256.
    P256,
    /// ES384.
    P384,
    /// EdDSA.
    Ed,
}

impl Family {
    /// That of an accepted algorithm.
    pub fn of(algorithm: Algorithm) -> Family {
        match algorithm {
            Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512 => Family::Secret,
            Algorithm::EdDSA => Family::Ed,
            Algorithm::ES256 => Family::P256,
            Algorithm::ES384 => Family::P384,
            _ => Family::Rsa,
        }
    }

    /// The answer when the key that was given is none of this sort.
    pub fn bad_key(self) -> Refusal {
        match self {
            Family::Secret => Refusal::NoSecret,
            Family::Rsa => Refusal::RsaKey,
            Family::P256 | Family::P384 => Refusal::Algorithm,
            Family::Ed => Refusal::EdKey,
        }
    }
}

/// See the module.
pub struct Keys {
    secret: Option<DecodingKey>,
    /// As RSA, ECDSA and Ed25519 key. A bad one is an error of this broker: the published keys are no way around it.
    given: Option<[Option<DecodingKey>; 3]>,
    published: Option<Arc<PublishedKeys>>,
}

impl Keys {
    /// As configured.
    pub fn new(config: &AuthenticationConfig) -> Keys {
        let given = config.public_key_pem().map(|pem| {
            let keys = [DecodingKey::from_rsa_pem, DecodingKey::from_ec_pem, DecodingKey::from_ed_pem].map(|read| read(pem.as_bytes()).ok());
            if keys.iter().all(Option::is_none) {
                tracing::error!(
                    "JWT_PUBLIC_KEY is not an RSA, ECDSA or Ed25519 public key in PEM format, so it cannot verify any token"
                );
            }
            keys
        });
        Keys {
            // None of an empty one.
            secret: config.jwt_secret.as_ref().and_then(|s| DecodingKey::from_secret(s.expose().as_bytes()).ok()),
            given,
            published: config.jwt_jwks_url.as_ref().and_then(|url| PublishedKeys::new(url, config)).map(Arc::new),
        }
    }

    /// The keys of the identity provider.
    pub fn published(&self) -> Option<&Arc<PublishedKeys>> {
        self.published.as_ref()
    }

    /// Changes whenever a key may have gone.
    pub fn age(&self) -> u64 {
        self.published.as_ref().map_or(0, |published| published.age())
    }

    /// The key for a token that names it, or names none.
    ///
    /// # Errors
    /// There is none.
    pub fn find(&self, algorithm: Algorithm, id: Option<&str>) -> Result<DecodingKey, Refusal> {
        let family = Family::of(algorithm);
        let given = match (family, &self.given) {
            (Family::Secret, _) => Some(&self.secret),
            (Family::Rsa, Some([rsa, _, _])) => Some(rsa),
            (Family::P256 | Family::P384, Some([_, ec, _])) => Some(ec),
            (Family::Ed, Some([_, _, ed])) => Some(ed),
            (_, None) => None,
        };
        match given {
            Some(key) => key.clone().ok_or(family.bad_key()),
            None => self.published.as_ref().and_then(|keys| keys.find(algorithm, id)).ok_or(Refusal::UnknownKey),
        }
    }
}
