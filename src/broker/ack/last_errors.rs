//! Truncates, encrypts and decrypts the last error of a message that will be retried.

use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::messages::encryption::Encryption;
use crate::ids::{Offset, QueueId, QueueName};
use crate::store::cursors::acks::last_errors::{EncryptingQueues, ErrorWrite, LastError};

/// Short enough to stay inside its row. `queen.keep_error` applies the same limit.
const TEXT_BYTES_MAX: usize = 1000;

/// Returns the unencrypted form of a nack's error text.
pub fn plain(offset: Offset, text: Option<&str>) -> LastError {
    // JSON needs six bytes for most of these characters.
    let is_control = |c: char| c < ' ' && !matches!(c, '\t' | '\n');
    let text = text.map(|text| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(is_control, " "));
    let body = text.and_then(|text| serde_json::to_vec(&text).ok()).unwrap_or_default();
    LastError { offset, is_encrypted: false, body }
}

/// Returns the text of a stored error, unless it has none or this broker lacks the key.
pub fn text_of(encryption: &Encryption, queue: QueueName<&str>, error: &LastError) -> Option<String> {
    serde_json::from_slice(&encryption.plain(error.is_encrypted, queue, &error.body).ok()?).ok()
}

/// A broker without the key discards the text, because the nack must still succeed.
fn seal(encryption: &Encryption, queue: QueueName<&str>, error: &mut LastError) {
    if !error.body.is_empty() {
        error.body = encryption.seal(queue, &error.body).unwrap_or_default();
        error.is_encrypted = !error.body.is_empty();
    }
}

pub fn seal_all(encryption: &Encryption, queues: &EncryptingQueues, writes: &mut [ErrorWrite]) {
    for write in writes {
        if let Some(queue) = queues.get(&write.group) {
            seal(encryption, queue.borrow(), &mut write.error);
        }
    }
}

/// Encrypts errors according to the cached options of their queue. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ErrorSealer {
    pub queues: QueueDirectory,
    pub encryption: Encryption,
}

impl ErrorSealer {
    /// Returns the form to store. It has no text if the queue's options cannot be read.
    pub async fn stored(&self, queue: QueueId, mut error: LastError) -> LastError {
        match Box::pin(self.queues.find_by_id(queue)).await {
            Ok(Some(queue)) if queue.options.encryption_enabled => {
                seal(&self.encryption, queue.qualified_name(), &mut error);
            }
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => error.body.clear(),
        }
        error
    }
}
