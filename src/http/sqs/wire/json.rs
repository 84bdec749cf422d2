//! Decodes the body of a request in the JSON protocol.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::bytes::{Captures, Regex};

use super::{Fields, VALUES_MAX, too_many_values};
use crate::http::json::explain;
use crate::http::sqs::error::{SqsResult, invalid};

pub fn decode(body: &[u8]) -> SqsResult<Fields> {
    if body.is_empty() {
        return Ok(Fields::new());
    }
    if body.len() > VALUES_MAX && count_values(body) > VALUES_MAX {
        return Err(too_many_values());
    }
    serde_json::from_slice::<Fields>(body)
        .or_else(|_| serde_json::from_slice::<Fields>(&without_lone_surrogates(body)))
        .map_err(|error| invalid(format!("The request body is not a JSON object: {}", explain(body, &error))))
}

fn count_values(body: &[u8]) -> usize {
    let (mut count, mut is_in_string, mut is_escaped) = (0, false, false);
    for byte in body {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            b',' | b'[' | b'{' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Replaces each half of a surrogate pair that stands alone with another forbidden character. The field that has it
/// then gets its own error, and the other entries of a batch succeed.
fn without_lone_surrogates(body: &[u8]) -> Cow<'_, [u8]> {
    static ESCAPE: LazyLock<Option<Regex>> =
        LazyLock::new(|| Regex::new(r"(?i-u)\\\\|\\ud[89ab]\w\w\\ud[c-f]\w\w|(\\ud[89a-f][0-9a-f]{2})").ok());
    let replace = |found: &Captures<'_>| if found.get(1).is_some() { br"\uffff".to_vec() } else { found[0].to_vec() };
    ESCAPE.as_ref().map_or(Cow::Borrowed(body), |escape| escape.replace_all(body, replace))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_in_a_legacy_encoding_is_refused_with_its_cause() {
        let error = decode(b"{\"MessageBody\":\"M\xfcller\"}").unwrap_err();
        assert!(format!("{error:?}").contains("not valid UTF-8"), "{error:?}");
    }

    #[test]
    fn only_lone_surrogates_become_a_forbidden_character() {
        let fields = decode(br#"{"a":"\ud800 \ud83d\ude00 \\ud800"}"#).unwrap();
        assert_eq!(fields["a"], "\u{FFFF} \u{1F600} \\ud800");
    }

    #[test]
    fn the_limit_on_values_ignores_the_content_of_strings() {
        let zeros = "0,".repeat(VALUES_MAX);
        assert!(decode(format!(r#"{{"a":"\"{zeros}"}}"#).as_bytes()).is_ok());
        assert!(decode(format!(r#"{{"a":[{zeros}0]}}"#).as_bytes()).is_err());
    }
}
