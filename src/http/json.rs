//! Helpers for reading and writing JSON by hand, so that large responses are written straight into their buffer.

use core::fmt::NumBuffer;
use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use chrono::{DateTime, Utc};
use serde::de::{Deserialize, Deserializer, Error, Expected, SeqAccess, Unexpected, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;
use uuid::Uuid;

use crate::input;

pub fn response(status: StatusCode, body: bytes::Bytes) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, const { HeaderValue::from_static("application/json") });
    response
}

/// A `200` response whose body is JSON text.
pub fn json_bytes(body: Vec<u8>) -> Response {
    response(StatusCode::OK, body.into())
}

/// The maximum length of a JSON array in a request. A tiny element can take hundreds of bytes once decoded.
pub const ELEMENTS_MAX: usize = 100_000;

/// The elements of an array, at most [`ELEMENTS_MAX`].
#[derive(Debug)]
pub struct Elements<T>(pub Vec<T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Elements<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ElementsVisitor<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for ElementsVisitor<T> {
            type Value = Elements<T>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an array")
            }
            fn visit_str<E: Error>(self, _: &str) -> Result<Elements<T>, E> {
                Err(unexpected_string(&self))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Elements<T>, A::Error> {
                let mut elements = Vec::new();
                while let Some(element) = array.next_element()? {
                    if elements.len() == ELEMENTS_MAX {
                        return Err(too_many());
                    }
                    elements.push(element);
                }
                Ok(Elements(elements))
            }
        }
        deserializer.deserialize_any(ElementsVisitor(PhantomData))
    }
}

/// Returns the error for an array with more than [`ELEMENTS_MAX`] elements.
pub fn too_many<E: Error>() -> E {
    E::custom(format_args!("a request may have at most {ELEMENTS_MAX} elements"))
}

/// Returns the error for a JSON string where another type is expected. Unlike serde's own error, it does not quote the
/// string, which could be huge.
pub fn unexpected_string<E: Error>(expected: &dyn Expected) -> E {
    E::invalid_type(Unexpected::Other("string"), expected)
}

/// Fails if a lenient part of a request that can delete data sets `dryRun` or `before`.
pub fn refuse_safeguards(dry_run: Option<&RawValue>, before: Option<&RawValue>) -> Result<(), String> {
    let field = match (dry_run.map(RawValue::get), before.map(RawValue::get)) {
        (None | Some("false" | "null"), None | Some("null")) => return Ok(()),
        (None | Some("false" | "null"), _) => "before",
        _ => "dryRun",
    };
    Err(format!("this route does not support the body field {field}; nothing was changed"))
}

/// Returns the unparsed elements of a body that is an array, or an object with that array under `operations`.
pub fn operations(body: &[u8]) -> serde_json::Result<Vec<&RawValue>> {
    #[derive(serde::Deserialize)]
    struct Call<'a> {
        #[serde(borrow)]
        operations: Elements<&'a RawValue>,
    }
    if body.trim_ascii_start().starts_with(b"{") {
        serde_json::from_slice::<Call<'_>>(body).map(|call| call.operations.0)
    } else {
        serde_json::from_slice::<Elements<&RawValue>>(body).map(|elements| elements.0)
    }
}

/// Formats a JSON parse error. For common mistakes, such as comments or trailing commas, it adds a hint in plain words.
pub fn explain(body: &[u8], error: &serde_json::Error) -> String {
    if let Err(encoding) = input::text::decode(body) {
        return encoding.to_string();
    }
    let lines = body.split_inclusive(|byte| *byte == b'\n').take(error.line().saturating_sub(1));
    let at = lines.map(<[u8]>::len).sum::<usize>() + error.column().saturating_sub(1);
    let (before, rest) = body.split_at(at.min(body.len()));
    let starts = |texts: &[&str]| texts.iter().any(|text| rest.starts_with(text.as_bytes()));
    let cause = match rest.first() {
        _ if body.trim_ascii().is_empty() => "the body is empty",
        _ if error.is_eof() || error.to_string().starts_with("invalid escape") => return error.to_string(),
        _ if starts(&["```"]) => "remove the Markdown code fence",
        _ if starts(&["//", "/*", "#"]) => "JSON has no comments",
        _ if starts(&["NaN", "Infinity"]) => "JSON has no NaN or Infinity; send null or a string",
        _ if starts(&["True", "False", "None"]) => "JSON writes true, false and null in lower case",
        _ if starts(&["'", "“", "”", "‘"]) => "JSON strings need straight double quotes",
        Some(b'}' | b']') if before.trim_ascii_end().ends_with(b",") => "remove the comma before the bracket",
        _ => return error.to_string(),
    };
    format!("{error} ({cause})")
}

/// The text of a JSON number as it was written, or `None` for any other value.
pub fn number_text(raw: &RawValue) -> Option<&str> {
    Some(raw.get()).filter(|text| text.starts_with(|c: char| c == '-' || c.is_ascii_digit()))
}

/// A whole number, which may be written as `30.0`.
pub fn whole(value: &Value) -> Option<i64> {
    value.as_i64().or_else(|| input::whole(&value.as_number()?.to_string()))
}

/// Rewrites numbers such as `30.0` as `30`, so that they can be decoded into integer fields. It changes every number, so it
/// is not for bodies that hold a payload.
pub fn with_whole_numbers(body: &[u8]) -> Vec<u8> {
    let (mut out, mut rest, mut is_in_string) = (Vec::with_capacity(body.len()), body, false);
    while let Some(first) = rest.first() {
        let is_number = !is_in_string && matches!(first, b'-' | b'0'..=b'9');
        let length = match first {
            b'\\' => rest.len().min(2),
            _ if is_number => rest.iter().take_while(|byte| b"0123456789+-.eE".contains(byte)).count(),
            _ => 1,
        };
        is_in_string ^= *first == b'"';
        let (token, after) = rest.split_at(length);
        let float = str::from_utf8(token).ok().filter(|text| is_number && text.contains('.'));
        match float.and_then(input::whole) {
            // Pad the number to its original length, so that later parse errors report the right column.
            Some(number) => out.extend_from_slice(format!("{number:<length$}").as_bytes()),
            None => out.extend_from_slice(token),
        }
        rest = after;
    }
    out
}

pub fn value(out: &mut Vec<u8>, value: &Value) {
    // Writing to a vector cannot fail, and a `Value` always serialises.
    let _ = serde_json::to_writer(out, value);
}

/// Writes a quoted and escaped JSON string.
pub fn string(out: &mut Vec<u8>, text: &str) {
    // No early exit, so that the compiler can vectorize the loop.
    if !text.bytes().fold(false, |found, byte| found | (byte < 0x20) | (byte == b'"') | (byte == b'\\')) {
        out.push(b'"');
        out.extend_from_slice(text.as_bytes());
        return out.push(b'"');
    }
    // Writing to a vector cannot fail, and a `str` always serialises.
    if serde_json::to_writer(&mut *out, text).is_err() {
        out.extend_from_slice(b"\"\"");
    }
}

/// Writes the JSON text `prefix`, which ends with a member's key and colon, and then the member's string value.
#[inline]
pub fn string_after(out: &mut Vec<u8>, prefix: &[u8], text: &str) {
    out.extend_from_slice(prefix);
    string(out, text);
}

/// Writes the JSON text `prefix`, which ends with a member's key and colon, and then the member's integer value.
#[inline]
pub fn integer_after(out: &mut Vec<u8>, prefix: &[u8], value: i64) {
    out.extend_from_slice(prefix);
    integer(out, value);
}

/// Writes a JSON array, calling `item` to write each element.
pub fn array<T>(out: &mut Vec<u8>, items: impl Iterator<Item = T>, mut item: impl FnMut(&mut Vec<u8>, T)) {
    out.push(b'[');
    for (nth, one) in items.enumerate() {
        if nth > 0 {
            out.push(b',');
        }
        item(out, one);
    }
    out.push(b']');
}

/// Writes `text` as a JSON string, or `id` as one if there is no text.
#[inline]
pub fn string_or_uuid(out: &mut Vec<u8>, text: Option<&str>, id: Uuid) {
    if let Some(text) = text {
        return string(out, text);
    }
    out.push(b'"');
    uuid(out, id);
    out.push(b'"');
}

pub fn optional_string(out: &mut Vec<u8>, text: Option<&str>) {
    match text {
        Some(text) => string(out, text),
        None => out.extend_from_slice(b"null"),
    }
}

/// Writes a comma and the `headers` member, if the message has headers.
pub fn headers(out: &mut Vec<u8>, headers: Option<&str>) {
    if let Some(headers) = headers {
        out.extend_from_slice(b",\"headers\":");
        out.extend_from_slice(headers.as_bytes());
    }
}

pub fn integer(out: &mut Vec<u8>, value: i64) {
    out.extend_from_slice(value.format_into(&mut NumBuffer::new()).as_bytes());
}

/// Writes the 36 characters of a UUID, without quotes.
pub fn uuid(out: &mut Vec<u8>, id: Uuid) {
    out.extend_from_slice(id.as_hyphenated().encode_lower(&mut Uuid::encode_buffer()).as_bytes());
}

/// Formats a time as RFC 3339 in UTC, with microseconds.
pub fn timestamp(at: DateTime<Utc>) -> String {
    at.to_rfc3339_opts(chrono::SecondsFormat::Micros, true)
}

/// Formats a time as RFC 3339 in UTC with milliseconds, as the admin routes return it.
pub fn instant(at: DateTime<Utc>) -> String {
    at.to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}

/// Decodes a free-text string, such as the reason of a failed ack. Returns `None` for other JSON types.
///
/// Unpaired surrogates, which are valid JSON but not Unicode, are replaced. A consumer's error may quote a truncated
/// payload, and its ack must not fail because of that.
pub fn lossy_string(raw: &RawValue) -> Option<Cow<'_, str>> {
    let quoted = raw.get();
    let inner = quoted.strip_circumfix('"', '"')?;
    if !inner.contains('\\') {
        return Some(Cow::Borrowed(inner));
    }
    // Deserializing as bytes decodes the escapes without validating the Unicode.
    let bytes = serde_json::Deserializer::from_str(quoted).deserialize_bytes(Bytes).ok()?;
    Some(Cow::Owned(String::from_utf8_lossy_owned(bytes)))
}

struct Bytes;

impl Visitor<'_> for Bytes {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
        Ok(bytes.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_character_of_a_string_is_written_as_serde_writes_it() {
        for character in ('\0'..='\u{100}').chain(['\u{2028}', '😀']) {
            let (text, mut out) = (format!("{:x<40}{character}y", ""), Vec::new());
            string(&mut out, &text);
            assert_eq!(out, serde_json::to_vec(&text).unwrap(), "{character:?}");
        }
    }

    #[test]
    fn the_usual_mistakes_of_hand_written_json_are_named() {
        let explained = |body: &str| explain(body.as_bytes(), &serde_json::from_str::<Value>(body).unwrap_err());
        for (body, cause) in [
            (" ", "empty"),
            ("```json\n{}\n```", "code fence"),
            ("{\r\n  // why\r\n}", "line 2 column 3 (JSON has no comments"),
            ("{\"é\": NaN}", "NaN"),
            ("[True]", "lower case"),
            ("{“a”: 1}", "straight double quotes"),
            ("[1,\n]", "remove the comma"),
        ] {
            assert!(explained(body).contains(cause), "{}", explained(body));
        }
        assert_eq!(explained("[1 2]"), "expected `,` or `]` at line 1 column 4");
    }

    #[test]
    fn only_whole_numbers_outside_strings_are_rewritten() {
        let body = br#"{"a\"1.0":[30.0,-2.00,0.5,8.64E4,7,true],"b\\":"3.0","c":1.0}"#;
        let clean = br#"{"a\"1.0":[30  ,-2   ,0.5,86400 ,7,true],"b\\":"3.0","c":1  }"#;
        assert_eq!(with_whole_numbers(body), clean);
    }
}
