//! Encodes and decodes the payloads in export lines, and re-encrypts them when they move to another tenant or queue.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::value::RawValue;

use crate::broker::messages::encryption::{Encryption, NO_KEY};
use crate::ids::{QueueName, TenantId};
use crate::store::dead_letters::reasons::{ReasonKey, envelopes};

const OTHER_KEY: &str = "the payloads are encrypted with a key that this broker does not have. Give it the same \
     REGENT_ENCRYPTION_KEY as the source, or export with --decrypt";
const OTHER_TENANT: &str =
    "the payloads were encrypted for another tenant. Have an operator import the file, or export with --decrypt";

/// Appends a payload to a line of an export. It is written as JSON if it is exactly one JSON value without line breaks,
/// and as base64 otherwise.
pub(super) fn write(out: &mut Vec<u8>, payload: &[u8], is_encrypted: bool) {
    if is_encrypted {
        out.extend_from_slice(br#","encrypted":true"#);
    }
    let is_one_value = serde_json::from_slice::<&RawValue>(payload).is_ok_and(|raw| raw.get().len() == payload.len());
    if is_one_value && !payload.contains(&b'\n') && !payload.contains(&b'\r') {
        out.extend_from_slice(br#","payload":"#);
        out.extend_from_slice(payload);
    } else {
        out.extend_from_slice(br#","payloadBase64":""#);
        out.extend_from_slice(STANDARD.encode(payload).as_bytes());
        out.push(b'"');
    }
}

/// Returns an exported payload from its `payload` or `payloadBase64` field. If both are absent, it is JSON `null`.
pub(super) fn read<'a>(raw: Option<&'a RawValue>, base64: Option<&str>) -> Result<Cow<'a, [u8]>, String> {
    match base64 {
        Some(text) => {
            STANDARD.decode(text).map(Cow::Owned).map_err(|error| format!("payloadBase64 is invalid: {error}"))
        }
        None => Ok(raw.map_or("null", RawValue::get).as_bytes().into()),
    }
}

/// Re-encrypts imported payloads for their destination. Ciphertext is bound to one tenant and queue name.
#[derive(Debug)]
pub(super) struct Rekeying<'a> {
    pub encryption: &'a Encryption,
    pub from: TenantId,
    pub to: TenantId,
    /// The new name of the queue, if it is renamed.
    pub queue: Option<&'a str>,
    /// Whether this broker is known to have the encryption key of the broker that wrote the export.
    pub has_key: bool,
    /// Whether the importing user lacks permission to read the payloads of the exported tenant. Decryption is then
    /// refused, so that a tenant cannot read another tenant's export by importing it.
    pub is_forbidden: bool,
    /// The queues whose plain payloads are to be encrypted, sorted.
    pub encrypting: Vec<String>,
}

impl Rekeying<'_> {
    /// Decrypts an imported payload. `queue` is the name that its queue has in the export.
    pub fn open(&self, queue: &str, payload: &[u8]) -> Result<Vec<u8>, String> {
        if self.is_forbidden {
            return Err(OTHER_TENANT.to_owned());
        }
        self.encryption.open(QueueName { tenant: self.from, name: queue }, payload).ok_or_else(|| OTHER_KEY.to_owned())
    }

    /// Returns the payload encrypted for its destination, or `None` if it can be stored unchanged.
    pub fn convert(&mut self, queue: &str, payload: &[u8], is_encrypted: bool) -> Result<Option<Vec<u8>>, String> {
        let target = QueueName { tenant: self.to, name: self.queue.unwrap_or(queue) };
        if !is_encrypted {
            let encrypts = self.encrypting.binary_search_by(|name| name.as_str().cmp(queue)).is_ok();
            return self.encryption.seal_if(encrypts, target, payload).map_err(str::to_owned);
        }
        let stays = target == QueueName { tenant: self.from, name: queue };
        if stays && self.has_key {
            return Ok(None);
        }
        match self.open(queue, payload) {
            Ok(plain) => {
                self.has_key = true;
                if stays {
                    Ok(None)
                } else {
                    self.encryption.seal(target, &plain).map(Some).ok_or_else(|| NO_KEY.to_owned())
                }
            }
            // Decryption failed although this broker has the exporting broker's key. The payload was therefore already
            // unreadable before the export, so store it unchanged.
            Err(_) if self.has_key && !self.is_forbidden => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Like [`Self::convert`], for a dead letter's reason. `encrypts` says that a reason in clear must be encrypted.
    pub fn convert_reason(&self, reason: String, encrypts: bool) -> Result<Option<String>, String> {
        let Some(envelopes) = envelopes(&reason) else {
            return Ok(encrypts.then(|| self.encryption.stored_reason(true, self.to, reason)));
        };
        if self.from == self.to && self.has_key {
            return Ok(None);
        }
        if self.is_forbidden {
            return Err(OTHER_TENANT.to_owned());
        }
        match self.encryption.open_reason(self.from, envelopes) {
            Some(_) if self.from == self.to => Ok(None),
            Some(plain) => Ok(Some(self.encryption.stored_reason(true, self.to, plain))),
            None if self.has_key => Ok(None),
            None => Err(OTHER_KEY.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(serde::Deserialize)]
    struct Line<'a> {
        #[serde(borrow)]
        payload: Option<&'a RawValue>,
        #[serde(rename = "payloadBase64")]
        base64: Option<&'a str>,
    }

    #[test]
    fn every_payload_keeps_its_bytes_on_one_line() {
        let deep = format!("{}{}", "[".repeat(5000), "]".repeat(5000));
        let texts = ["null", "1e999", "{\"a\": 1}", "{\r\n}", " 1", "1 ", "", "\"\\u0000\\ud800\"", "1,\"a\":2", &deep];
        for payload in texts.map(str::as_bytes).into_iter().chain([&[0xFF, 0][..]]) {
            let mut line = br#"{"type":"message""#.to_vec();
            write(&mut line, payload, false);
            line.push(b'}');
            assert!(!line.contains(&b'\n') && !line.contains(&b'\r'));
            let line: Line<'_> = serde_json::from_slice(&line).unwrap();
            assert_eq!(read(line.payload, line.base64).unwrap(), payload);
        }
    }
}
