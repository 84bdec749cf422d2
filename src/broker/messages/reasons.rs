//! Encrypts the error messages of dead letters and of the message history, which often quote the payload.
//! `store/dead_letters/reasons.rs` describes the stored form.

use crate::broker::messages::encryption::Encryption;
use crate::ids::{QueueName, TenantId};
use crate::store::dead_letters::reasons::{HEAD_CHARS, ReasonKey, SEALED, envelopes, start};

/// An ack must succeed on a broker without the key too.
const DISCARDED: &str = "(not stored, because the broker had no encryption key)";

/// A reason is bound to its tenant, so it survives the renaming of its queue. No queue's name contains NUL, so a reason
/// cannot pass for a payload.
fn owner(tenant: TenantId) -> QueueName<&'static str> {
    QueueName { tenant, name: "\0reason" }
}

impl Encryption {
    /// Returns the form in which an error message is stored.
    pub fn stored_reason(&self, encrypts: bool, tenant: TenantId, mut reason: String) -> String {
        // Otherwise a client could report a stolen ciphertext as its error, and read it back decrypted.
        if envelopes(&reason).is_some() {
            reason.insert(0, ' ');
        }
        if encrypts { self.seal_reason(tenant, &reason).unwrap_or_else(|| DISCARDED.to_owned()) } else { reason }
    }

    fn seal_reason(&self, tenant: TenantId, reason: &str) -> Option<String> {
        let seal = |text: &str| String::from_utf8(self.seal(owner(tenant), text.as_bytes())?).ok();
        let (head, rest) = reason.split_at(start(reason, HEAD_CHARS).len());
        let head = seal(head)?;
        Some(if rest.is_empty() { format!("{SEALED}{head}") } else { format!("{SEALED}{head}\n{}", seal(rest)?) })
    }
}

impl ReasonKey for Encryption {
    fn open_reason(&self, tenant: TenantId, envelopes: &str) -> Option<String> {
        let open = |envelope: &str| String::from_utf8(self.open(owner(tenant), envelope.as_bytes())?).ok();
        envelopes.split('\n').map(open).collect()
    }
}
