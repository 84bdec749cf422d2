//! Reads the column `reason`, which on an encrypted queue holds the error message in encrypted form.
//!
//! That form is [`SEALED`], an envelope with the first [`HEAD_CHARS`] characters, and for a longer message a line feed
//! and a second envelope with the rest. A list that shows only the start of a message thus reads only the first line.

use regex::Regex;

use crate::ids::TenantId;

pub const SEALED: &str = "[encrypted] ";
pub const HEAD_CHARS: usize = 1000;
/// Stands in for an error message that this broker cannot decrypt.
const UNREADABLE: &str = "(encrypted with a key that this broker does not have)";

pub trait ReasonKey: Sync {
    /// Decrypts what follows [`SEALED`].
    fn open_reason(&self, tenant: TenantId, envelopes: &str) -> Option<String>;
}

/// Returns what follows [`SEALED`], or `None` for a message in clear.
pub fn envelopes(stored: &str) -> Option<&str> {
    stored.strip_prefix(SEALED).filter(|rest| rest.starts_with(r#"{"encrypted":"#))
}

/// Extends a search pattern for PostgreSQL so that it lets every encrypted reason pass, for [`Search`] to decide.
pub(in crate::store) fn or_sealed(pattern: &str) -> String {
    format!(r#"^\[encrypted\] \{{"encrypted":|{pattern}"#)
}

/// Decrypts a stored reason in place, if it is encrypted.
pub fn open(key: &dyn ReasonKey, tenant: TenantId, reason: &mut String) {
    if let Some(envelopes) = envelopes(reason) {
        *reason = key.open_reason(tenant, envelopes).unwrap_or_else(|| UNREADABLE.to_owned());
    }
}

/// Like [`open`], but keeps only the first `chars` characters.
pub fn open_start(key: &dyn ReasonKey, tenant: TenantId, reason: &mut String, chars: usize) {
    open(key, tenant, reason);
    *reason = start(reason, chars).to_owned();
}

pub fn start(text: &str, chars: usize) -> &str {
    text.char_indices().nth(chars).map_or(text, |(end, _)| &text[..end])
}

/// Applies to encrypted reasons the text filter that PostgreSQL applies to the others.
pub(in crate::store) struct Search<'a> {
    key: &'a dyn ReasonKey,
    tenant: TenantId,
    pattern: Option<Result<Regex, regex::Error>>,
}

impl Search<'_> {
    pub fn new<'a>(key: &'a dyn ReasonKey, tenant: TenantId, pattern: Option<&str>) -> Search<'a> {
        Search { key, tenant, pattern: pattern.map(Regex::new) }
    }

    /// Returns the first `chars` characters of a reason that a query has returned, unless it lacks the text.
    pub fn matching(&self, reason: String, chars: usize) -> sqlx::Result<Option<String>> {
        let Some(envelopes) = envelopes(&reason) else { return Ok(Some(reason)) };
        let opened = self.key.open_reason(self.tenant, envelopes);
        let is_match = match &self.pattern {
            None => true,
            Some(Ok(pattern)) => opened.as_ref().is_some_and(|reason| pattern.is_match(reason)),
            Some(Err(_)) => return Err(sqlx::Error::InvalidArgument("the search text is too long".to_owned())),
        };
        Ok(is_match.then(|| start(opened.as_deref().unwrap_or(UNREADABLE), chars).to_owned()))
    }

    pub fn can_read(&self, reason: &str) -> bool {
        envelopes(reason).is_none_or(|envelopes| self.key.open_reason(self.tenant, envelopes).is_some())
    }
}
