//! Encrypts payloads at rest with AES-256-GCM.
//!
//! An encrypted payload is stored as a JSON envelope, and a separate flag marks it as encrypted. The shape of a payload
//! is not enough to tell, because a client can push JSON that looks like an envelope.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aes_gcm::Aes256Gcm;
use aes_gcm::aead::{Aead, KeyInit, Payload};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;

use crate::ids::{QueueName, TenantId};

const IV_BYTES: usize = 16;
const NONCE_BYTES: usize = 12;
const TAG_BYTES: usize = 16;
/// A queue counts as lacking its key for this long after the last failure.
const LACKING_FOR: Duration = Duration::from_mins(2);
const LACKING_MAX: usize = 100;

/// The error message for a push to an encrypted queue when the broker has no key.
pub const NO_KEY: &str = "the queue encrypts payloads and this broker has no REGENT_ENCRYPTION_KEY";

/// Like [`NO_KEY`], when the broker's key is not the one that the database has recorded.
const FOREIGN_KEY: &str =
    "the queue encrypts payloads, and this broker's REGENT_ENCRYPTION_KEY is not the key of the stored data";
const KEY_CHECK_OWNER: QueueName<&str> = QueueName { tenant: TenantId::DEFAULT, name: "key check" };

/// The error message for a stored payload that was encrypted with another key.
const WRONG_KEY: &str = "the payload cannot be decrypted with this broker's encryption key";

/// The stored form of an encrypted payload (an "envelope"): a JSON object with base64 fields.
#[derive(Serialize, Deserialize)]
struct Envelope {
    encrypted: String,
    iv: String,
    #[serde(rename = "authTag")]
    auth_tag: String,
}

/// Encrypts and decrypts payloads with one key. Without a key, both fail. Clones share their state.
#[derive(Clone)]
pub struct Encryption {
    cipher: Option<Aes256Gcm>,
    /// When work on each queue last failed for lack of its key.
    lacking: Arc<Mutex<HashMap<QueueName, Instant>>>,
    /// Set once something has been encrypted.
    used: Arc<SetOnce<()>>,
    is_distrusted: Arc<AtomicBool>,
}

impl std::fmt::Debug for Encryption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Encryption({})", if self.cipher.is_some() { "<key>" } else { "<no key>" })
    }
}

/// Whether a payload looks like the JSON object in which encrypted payloads are stored.
pub fn is_envelope(payload: &[u8]) -> bool {
    serde_json::from_slice::<Envelope>(payload).is_ok()
}

impl Encryption {
    pub fn new(key: Option<[u8; 32]>) -> Encryption {
        let cipher = key.map(|key| Aes256Gcm::new(&key.into()));
        Encryption { cipher, lacking: Arc::default(), used: Arc::default(), is_distrusted: Arc::default() }
    }

    /// Whether there is a key to encrypt with. Without one, pushes to encrypted queues are rejected.
    pub fn has_key(&self) -> bool {
        self.cipher.is_some() && !self.is_key_distrusted()
    }

    /// From now on, the key only decrypts (`key_record.rs`).
    pub fn distrust_key(&self) {
        self.is_distrusted.store(true, Ordering::Relaxed);
    }

    pub fn is_key_distrusted(&self) -> bool {
        self.is_distrusted.load(Ordering::Relaxed)
    }

    /// Waits until the key has encrypted any data.
    pub async fn first_use(&self) {
        self.used.wait().await;
    }

    /// Encrypts an empty text, so that another broker can test whether it has the same key. Returns `None` without a key.
    pub fn key_check(&self) -> Option<String> {
        self.seal_with(&associated_data(KEY_CHECK_OWNER), b"", rand::random()).map(|envelope| STANDARD.encode(envelope))
    }

    pub fn has_same_key(&self, key_check: &str) -> bool {
        STANDARD.decode(key_check).is_ok_and(|envelope| self.open(KEY_CHECK_OWNER, &envelope).is_some())
    }

    /// Records that this broker has left work on a queue undone for lack of its key, which becomes a problem.
    pub fn report_missing_key(&self, queue: QueueName<&str>) {
        let (queue, mut lacking) = (queue.to_owned(), self.lacking.lock());
        if lacking.len() < LACKING_MAX || lacking.contains_key(&queue) {
            lacking.insert(queue, Instant::now());
        }
    }

    pub fn queues_lacking_key(&self) -> Vec<QueueName> {
        let mut lacking = self.lacking.lock();
        lacking.retain(|_, at| at.elapsed() < LACKING_FOR);
        lacking.keys().cloned().collect()
    }

    /// Encrypts a payload so that it can be decrypted only for this queue. Returns `None` if there is no key or
    /// encryption fails.
    pub fn seal(&self, queue: QueueName<&str>, payload: &[u8]) -> Option<Vec<u8>> {
        if !self.has_key() {
            return None;
        }
        // This fails at every call but the first.
        let _ = self.used.set(());
        self.seal_with(&associated_data(queue), payload, rand::random())
    }

    /// Encrypts the payload if `encrypts` is set, and returns `None` otherwise. The error is a message for the client.
    pub fn seal_if(
        &self,
        encrypts: bool,
        queue: QueueName<&str>,
        payload: &[u8],
    ) -> Result<Option<Vec<u8>>, &'static str> {
        match encrypts {
            false => Ok(None),
            true if !self.has_key() => {
                self.report_missing_key(queue);
                Err(if self.is_key_distrusted() { FOREIGN_KEY } else { NO_KEY })
            }
            true => self.seal(queue, payload).map(Some).ok_or("encryption failed"),
        }
    }

    fn seal_with(&self, associated_data: &[u8], payload: &[u8], iv: [u8; IV_BYTES]) -> Option<Vec<u8>> {
        let nonce = iv.first_chunk::<NONCE_BYTES>()?.into();
        let sealed = self.cipher.as_ref()?.encrypt(nonce, Payload { msg: payload, aad: associated_data }).ok()?;
        let (text, tag) = sealed.split_at_checked(sealed.len().checked_sub(TAG_BYTES)?)?;
        serde_json::to_vec(&Envelope {
            encrypted: STANDARD.encode(text),
            iv: STANDARD.encode(iv),
            auth_tag: STANDARD.encode(tag),
        })
        .ok()
    }

    /// Decrypts a stored payload of this queue, or returns `None` if that fails. Payloads from older versions, which
    /// did not bind the ciphertext to a queue, are accepted too.
    pub fn open(&self, queue: QueueName<&str>, stored: &[u8]) -> Option<Vec<u8>> {
        let cipher = self.cipher.as_ref()?;
        let envelope: Envelope = serde_json::from_slice(stored).ok()?;
        let iv = STANDARD.decode(envelope.iv).ok().filter(|iv| iv.len() == IV_BYTES)?;
        let tag = STANDARD.decode(envelope.auth_tag).ok().filter(|tag| tag.len() == TAG_BYTES)?;
        let mut sealed = STANDARD.decode(envelope.encrypted).ok()?;
        sealed.extend_from_slice(&tag);
        let nonce = iv.first_chunk::<NONCE_BYTES>()?.into();
        let open = |aad: &[u8]| cipher.decrypt(nonce, Payload { msg: &sealed, aad }).ok();
        open(&associated_data(queue)).or_else(|| open(&[]))
    }

    /// Returns the plaintext of a stored payload, for copying it to another queue. Fails if it cannot be decrypted,
    /// because the ciphertext is bound to its queue and would be unreadable elsewhere.
    pub fn plain<'a>(
        &self,
        is_sealed: bool,
        queue: QueueName<&str>,
        stored: &'a [u8],
    ) -> Result<Cow<'a, [u8]>, &'static str> {
        match self.open_if(is_sealed, queue, stored) {
            Some(opened) => Ok(opened.into()),
            None if is_sealed && is_envelope(stored) => Err(WRONG_KEY),
            None => Ok(stored.into()),
        }
    }

    /// Decrypts a stored payload if its flag `is_sealed` is set. `None` means that the stored bytes should be returned
    /// unchanged.
    pub fn open_if(&self, is_sealed: bool, queue: QueueName<&str>, stored: &[u8]) -> Option<Vec<u8>> {
        if is_sealed { self.open(queue, stored) } else { None }
    }
}

/// Returns the AES-GCM associated data that binds a ciphertext to its queue: the fixed-length tenant id, followed by
/// the queue name.
fn associated_data(queue: QueueName<&str>) -> Vec<u8> {
    [queue.tenant.0.as_bytes(), queue.name.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::ids::TenantId;

    const Q: QueueName<&str> = QueueName { tenant: TenantId::DEFAULT, name: "q" };

    fn key() -> [u8; 32] {
        std::array::from_fn(|i| i as u8)
    }

    #[test]
    fn the_published_vector_holds() {
        let encryption = Encryption::new(Some(key()));
        let iv = std::array::from_fn(|i| 0xa0 + i as u8);
        let sealed = encryption.seal_with(&[], br#"{"hello":"world"}"#, iv).unwrap();
        let envelope: Envelope = serde_json::from_slice(&sealed).unwrap();
        assert_eq!(envelope.encrypted, "nToUSCmnbZ1YR/C8dRak/A0=");
        assert_eq!(envelope.iv, "oKGio6SlpqeoqaqrrK2urw==");
        assert_eq!(envelope.auth_tag, "49ynwxxkbvBtsXGR8yWUTQ==");
        assert_eq!(encryption.open(Q, &sealed).unwrap(), br#"{"hello":"world"}"#, "of an earlier version");
    }

    #[test]
    fn an_envelope_opens_for_its_queue_only() {
        let encryption = Encryption::new(Some(key()));
        let sealed = encryption.seal(Q, b"1").unwrap();
        assert_eq!(encryption.open(Q, &sealed).unwrap(), b"1");
        for other in [QueueName { name: "other", ..Q }, QueueName { tenant: TenantId(Uuid::max()), ..Q }] {
            assert_eq!(encryption.open(other, &sealed), None);
        }
        assert_eq!(encryption.open_if(false, Q, &sealed), None, "pushed as it is");
    }

    #[test]
    fn other_payloads_and_envelopes_of_other_keys_are_not_decrypted() {
        let encryption = Encryption::new(Some(key()));
        let other = Encryption::new(Some([9; 32]));
        let sealed = other.seal(Q, b"1").unwrap();
        assert_eq!(encryption.open(Q, &sealed), None);
        assert_eq!(Encryption::new(None).open(Q, &sealed), None);
        assert_eq!(Encryption::new(None).seal(Q, b"1"), None);
        for plain in ["null", "{}", r#"{"authTag":"x"}"#, r#"{"encrypted":"a","iv":"b","authTag":"c"}"#] {
            assert_eq!(encryption.open(Q, plain.as_bytes()), None, "{plain}");
        }
    }
}
