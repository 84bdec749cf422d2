//! Parses and validates query parameters, JSON bodies and names. Each error names the invalid field.

use std::borrow::Cow;
use std::ops::Range;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use chrono::{DateTime, Utc};
use serde_json::{Map, Value};

use crate::http::error::{ApiError, ApiResult};
use crate::http::json;
use crate::ids::NAME_BYTES_MAX;
use crate::input::duration::{self, Unit};
use crate::input::{self, time};

/// The decoded query string of a request. If a key is repeated, its last value counts.
#[derive(Debug, Default)]
pub struct Query {
    /// All decoded keys and values, concatenated to avoid an allocation for each. `pairs` holds their byte ranges.
    decoded: String,
    pairs: Vec<(Range<usize>, Range<usize>)>,
}

impl Query {
    /// Decodes a raw query string; a broken escape is a 400.
    pub fn parse(raw: Option<&str>) -> ApiResult<Query> {
        let raw = raw.unwrap_or_default();
        // A query without escapes is its own decoded form.
        let has_escapes = raw.contains('%') || raw.contains('+');
        let mut decoded = if has_escapes { String::with_capacity(raw.len()) } else { raw.to_owned() };
        let (mut pairs, mut start) = (Vec::with_capacity(8), 0);
        let mut resolve = |range: Range<usize>| {
            if !has_escapes {
                return Ok(range);
            }
            let start = decoded.len();
            decoded.push_str(&decode_form(&raw[range])?);
            Ok::<_, ApiError>(start..decoded.len())
        };
        for pair in raw.as_bytes().split(|byte| *byte == b'&') {
            let end = start + pair.len();
            let key_end = pair.iter().position(|byte| *byte == b'=').map_or(end, |at| start + at);
            if !pair.is_empty() {
                pairs.push((resolve(start..key_end)?, resolve(end.min(key_end + 1)..end)?));
            }
            start = end + 1;
        }
        Ok(Query { decoded, pairs })
    }

    fn get(&self, key: &str) -> Option<&str> {
        let (_, value) =
            self.pairs.iter().rfind(|(name, _)| name.len() == key.len() && self.decoded[name.clone()] == *key)?;
        self.decoded.get(value.clone())
    }

    /// Returns a parameter's value. An empty value counts as absent.
    pub fn text(&self, key: &str) -> Option<&str> {
        self.get(key).filter(|text| !text.is_empty())
    }

    /// Whether the key is present, even with an empty value.
    pub fn given(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.pairs.iter().filter_map(|(name, _)| self.decoded.get(name.clone()))
    }

    /// Like [`Query::text`], but also validates the value with [`check_name`].
    pub fn name(&self, key: &str) -> ApiResult<Option<&str>> {
        self.text(key).map(|text| check_name(key, text).map(|()| text)).transpose()
    }

    pub fn integer(&self, key: &str) -> ApiResult<Option<i64>> {
        let Some(text) = self.get(key) else { return Ok(None) };
        let wrong = || ApiError::BadRequest(format!("{key} must be an integer, got {text:?}"));
        input::whole(text.trim()).map(Some).ok_or_else(wrong)
    }

    /// A duration, counted in `unit`: an integer, or a number with a unit such as `30s`.
    pub fn duration(&self, key: &str, unit: Unit) -> ApiResult<Option<i64>> {
        self.get(key).map(|text| duration_of(key, text, unit)).transpose()
    }

    /// A boolean: true/false, 1/0, yes/no, on/off, in any case. The empty string counts as absent.
    pub fn boolean(&self, key: &str) -> ApiResult<Option<bool>> {
        let Some(text) = self.text(key) else { return Ok(None) };
        let wrong = || ApiError::BadRequest(format!("{key} must be a boolean, got {text:?}"));
        input::boolean(text).map(Some).ok_or_else(wrong)
    }
}

impl<S: Sync> FromRequestParts<S> for Query {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> ApiResult<Query> {
        Query::parse(parts.uri.query())
    }
}

/// Parses a timestamp. `field` names it in the error.
pub fn time_of(field: &str, text: &str) -> ApiResult<DateTime<Utc>> {
    time::parse(text)
        .map_err(|why| ApiError::BadRequest(format!("{field} is not a valid timestamp: {why}; got {text:?}")))
}

/// Parses an optional timestamp from the query string.
pub fn instant_of(query: &Query, key: &str) -> ApiResult<Option<DateTime<Utc>>> {
    query.text(key).map(|text| time_of(key, text)).transpose()
}

/// Parses a duration into a count of `unit`. Only a bare number can be negative.
pub fn duration_of(field: &str, text: &str, unit: Unit) -> ApiResult<i64> {
    let wrong = |why| {
        ApiError::BadRequest(format!(
            "{field} must be a number of {} or a duration: {why}; got {text:?}",
            unit.into_str()
        ))
    };
    match input::whole(text.trim()) {
        Some(number) => Ok(number),
        None => duration::count(text, unit).map(|count| i64::try_from(count).unwrap_or(i64::MAX)).map_err(wrong),
    }
}

/// Returns all non-empty values of a repeatable query parameter, each validated with [`check_name`].
pub fn every(raw: Option<&str>, key: &str) -> ApiResult<Vec<String>> {
    let pairs = raw.unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    let values = pairs.filter(|(name, value)| *name == key && !value.is_empty());
    values
        .map(|(_, value)| decode_form(value).and_then(|text| check_name(key, &text).map(|()| text.into_owned())))
        .collect()
}

fn decode_form(text: &str) -> ApiResult<Cow<'_, str>> {
    if !text.contains(['%', '+']) {
        return Ok(text.into());
    }
    decode(&text.replace('+', " ")).map(Cow::Owned)
}

fn decode(text: &str) -> ApiResult<String> {
    if !escapes_are_whole(text) {
        return Err(ApiError::BadRequest(format!("invalid percent escape in {text:?}")));
    }
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| ApiError::BadRequest(format!("{text:?} is not UTF-8")))
}

/// Whether every `%` starts an escape of two hex digits.
pub fn escapes_are_whole(text: &str) -> bool {
    text.match_indices('%').all(|(at, _)| {
        text.as_bytes().get(at + 1..at + 3).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    })
}

/// Parses an optional body as a JSON object. A blank body yields an empty object.
pub fn object(body: &[u8]) -> ApiResult<Map<String, Value>> {
    if body.iter().all(u8::is_ascii_whitespace) {
        return Ok(Map::new());
    }
    serde_json::from_slice(body).map_err(|error| bad_json(body, &error))
}

/// The 400 for a body that could not be decoded.
pub fn bad_json(body: &[u8], error: &serde_json::Error) -> ApiError {
    ApiError::bad_body(json::explain(body, error))
}

/// Refuses names that PostgreSQL cannot hold or that are too long.
pub fn check_name(field: impl std::fmt::Display, text: &str) -> ApiResult<()> {
    if text.contains('\0') {
        return Err(ApiError::BadRequest(format!("{field} must not contain NUL")));
    }
    if text.len() > NAME_BYTES_MAX {
        return Err(ApiError::BadRequest(format!("{field} is longer than {NAME_BYTES_MAX} bytes")));
    }
    Ok(())
}

/// Rejects the array `field` if it has more than `max` elements.
pub fn check_count(field: &str, count: usize, max: usize) -> ApiResult<()> {
    if count > max {
        return Err(ApiError::BadRequest(format!("{field} may have at most {max} elements, got {count}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_parameters_are_decoded_and_validated() {
        let query = Query::parse(Some("batch=7&wait=YES&consumerGroup=&q=a%20b+c%2Fd&batch=8&flag")).unwrap();
        assert_eq!(query.integer("batch").unwrap(), Some(8));
        assert_eq!(query.boolean("wait").unwrap(), Some(true));
        assert_eq!(query.text("consumerGroup"), None);
        assert_eq!(query.text("q"), Some("a b c/d"));
        assert_eq!(query.boolean("flag").unwrap(), None);
        for raw in ["batch=abc", "batch=", "batch=1.5"] {
            assert!(Query::parse(Some(raw)).unwrap().integer("batch").is_err(), "{raw}");
        }
        assert!(Query::parse(Some("wait=maybe")).unwrap().boolean("wait").is_err());
        assert_eq!(every(Some("c=1&d=2&c=&c=a%20b"), "c").unwrap(), ["1", "a b"]);
        assert!(every(Some("c=1&c=a%00b"), "c").is_err());
        for raw in ["a=%", "a=%z1", "a=%1", "a=%ff"] {
            assert!(Query::parse(Some(raw)).is_err(), "{raw}");
        }
    }
}
