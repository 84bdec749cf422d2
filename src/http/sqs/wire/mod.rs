//! The two wire protocols. Actions see only the JSON form, to and from which the Query protocol is converted.

pub mod json;
pub mod output;
pub mod params;
pub mod query;
pub mod response;
mod xml;

use std::borrow::Cow;

use super::error::{SqsError, invalid};

pub const TARGET_HEADER: &str = "x-amz-target";

/// The most values in a request, which bounds the memory of its decoded form. The largest valid batch has about 700.
pub const VALUES_MAX: usize = 5_000;

pub type Fields = serde_json::Map<String, serde_json::Value>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Json,
    Query,
}

fn too_many_values() -> SqsError {
    invalid(format!("The request has more than {VALUES_MAX} parameters."))
}

/// SQS allows the characters of XML 1.0.
fn is_forbidden(character: char) -> bool {
    !matches!(character, '\t' | '\n' | '\r' | ' '..='\u{FFFD}' | '\u{10000}'..)
}

pub fn is_allowed_text(text: &str) -> bool {
    !text.contains(is_forbidden)
}

/// Replaces the characters that XML cannot carry. Native producers and the input quoted by an error can contain them.
pub fn representable(text: &str) -> Cow<'_, str> {
    if is_allowed_text(text) { text.into() } else { text.replace(is_forbidden, "\u{FFFD}").into() }
}

/// Whether `text` is valid as a batch entry's id, a permission's label, or the name of a standard queue.
pub fn is_identifier(text: &str) -> bool {
    (1..=80).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}
