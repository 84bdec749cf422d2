//! Access keys. `packaging/cells/haproxy.cfg` also decodes a key id, and expects the tenant in its first 16 bytes.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use uuid::Uuid;

use crate::broker::error::{BrokerError, BrokerResult};
use crate::config::Secret;
use crate::http::authentication::token::{Binding, Roles, Token};
use crate::ids::TenantId;

const PREFIX: &str = "RG";

/// What a key id states. It can be trusted only once a signature proves that the client knows the key's secret.
#[derive(Debug, PartialEq, Eq)]
pub struct AccessKey {
    pub tenant: TenantId,
    pub roles: Roles,
    /// In Unix seconds. `i64::MAX` means never.
    pub expires_at: i64,
    pub subject: String,
}

impl AccessKey {
    pub fn id(&self) -> String {
        let Roles { admin, read_write, read_only, write_only } = self.roles;
        let mut bytes = self.tenant.0.as_bytes().to_vec();
        bytes.push(
            [admin, read_write, read_only, write_only].into_iter().fold(0, |bits, held| 2 * bits + u8::from(held)),
        );
        bytes.extend(self.expires_at.to_be_bytes());
        bytes.extend(self.subject.as_bytes());
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    pub fn parse(id: &str) -> Option<AccessKey> {
        let bytes = URL_SAFE_NO_PAD.decode(id.strip_prefix(PREFIX)?).ok()?;
        let (tenant, rest) = bytes.split_first_chunk::<16>()?;
        let (bits, rest) = rest.split_first()?;
        let (expires_at, subject) = rest.split_first_chunk::<8>()?;
        let [admin, read_write, read_only, write_only] = [8u8, 4, 2, 1].map(|bit| bits & bit != 0);
        Some(AccessKey {
            tenant: TenantId(Uuid::from_bytes(*tenant)),
            roles: Roles { admin, read_write, read_only, write_only },
            expires_at: i64::from_be_bytes(*expires_at),
            subject: str::from_utf8(subject).ok()?.to_owned(),
        })
    }

    pub fn into_token(self) -> Token {
        Token {
            sub: Some(self.subject.into_boxed_str()).filter(|subject| !subject.is_empty()),
            roles: self.roles,
            permissions: Default::default(),
            binding: Some(Binding::One(self.tenant)),
            validity: (f64::NEG_INFINITY, self.expires_at as f64),
        }
    }
}

pub fn secret_of(key_id: &str, master: &Secret) -> BrokerResult<String> {
    Ok(hex::encode(keyed_hash(master.expose().as_bytes(), key_id)?.finalize().into_bytes()))
}

pub fn keyed_hash(key: &[u8], text: &str) -> BrokerResult<Hmac<Sha256>> {
    let mac = Hmac::<Sha256>::new_from_slice(key).map_err(|error| BrokerError::Failed(format!("HMAC key: {error}")))?;
    Ok(mac.chain_update(text))
}
