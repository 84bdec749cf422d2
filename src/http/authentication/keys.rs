//! The keys that verify token signatures. Configured keys take precedence over an identity provider's.

use std::sync::Arc;

use jsonwebtoken::{Algorithm, DecodingKey};

use super::family::Family;
use super::published_keys::PublishedKeys;
use super::refusal::Refusal;
use crate::config::AuthenticationConfig;

pub struct Keys {
    secret: Option<DecodingKey>,
    /// The configured public key, parsed once each as RSA, ECDSA and Ed25519. If it is set, the identity provider's
    /// keys are never used, even for a token that needs another key type.
    configured: Option<[Option<DecodingKey>; 3]>,
    published: Option<Arc<PublishedKeys>>,
}

impl Keys {
    pub fn new(config: &AuthenticationConfig) -> Keys {
        Keys {
            // An empty secret yields no key.
            secret: config.jwt_secret.as_ref().and_then(|s| DecodingKey::from_secret(s.expose().as_bytes()).ok()),
            configured: config.public_keys(),
            published: config.jwt_jwks_url.as_ref().and_then(|url| PublishedKeys::new(url, config)).map(Arc::new),
        }
    }

    pub fn published(&self) -> Option<&Arc<PublishedKeys>> {
        self.published.as_ref()
    }

    /// Returns how often the identity provider's keys were fetched. When this number changes, cached tokens are
    /// verified again.
    pub fn generation(&self) -> u64 {
        self.published.as_ref().map_or(0, |published| published.generation())
    }

    /// Finds the key for a token's algorithm and optional key id.
    pub fn find(&self, algorithm: Algorithm, id: Option<&str>) -> Result<DecodingKey, Refusal> {
        let family = Family::of(algorithm);
        let configured = match (family, &self.configured) {
            (Family::Secret, _) => Some(&self.secret),
            (Family::Rsa, Some([rsa, _, _])) => Some(rsa),
            (Family::P256 | Family::P384, Some([_, ec, _])) => Some(ec),
            (Family::Ed, Some([_, _, ed])) => Some(ed),
            (_, None) => None,
        };
        match configured {
            Some(key) => key.clone().ok_or(family.bad_key()),
            None => self.published.as_ref().ok_or(Refusal::UnknownKey)?.find(algorithm, id),
        }
    }
}
