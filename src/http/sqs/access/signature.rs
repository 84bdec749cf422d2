//! Verifies AWS Signature Version 4, in the `Authorization` header or in a presigned URL.

use axum::http::request::Parts;
use chrono::NaiveDateTime;
use hmac::Mac;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::{Digest, Sha256};

use super::key::{AccessKey, keyed_hash, secret_of};
use crate::config::Secret;
use crate::http::authentication::token::Token;
use crate::http::sqs::error::{Fault, SqsError, SqsResult};
use crate::http::sqs::wire::TARGET_HEADER;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const SKEW_SECONDS_MAX: i64 = 15 * 60;
const PRESIGNED_SECONDS_MAX: i64 = 7 * 24 * 3600;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED.remove(b'/');

/// A signature that has passed the checks that need no body.
pub struct Signature {
    key: AccessKey,
    secret: String,
    /// `<date>/<region>/sqs/aws4_request`
    scope: String,
    time: String,
    signed_headers: String,
    digest: String,
}

fn mismatch(why: &str) -> SqsError {
    Fault::SignatureDoesNotMatch.because(why)
}

fn query(head: &Parts) -> form_urlencoded::Parse<'_> {
    form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes())
}

fn presigned(head: &Parts, name: &str) -> Option<String> {
    query(head).find(|(own, _)| own.strip_prefix("X-Amz-") == Some(name)).map(|(_, value)| value.into_owned())
}

/// Returns the credential, the signed headers, the signature and the time. Those that are missing are empty.
fn stated(head: &Parts) -> [String; 4] {
    let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let Some(fields) = header("authorization").strip_prefix(ALGORITHM) else {
        return ["Credential", "SignedHeaders", "Signature", "Date"]
            .map(|name| presigned(head, name).unwrap_or_default());
    };
    let field = |name: &str| fields.split(',').find_map(|field| field.trim().strip_prefix(name)).unwrap_or_default();
    [field("Credential="), field("SignedHeaders="), field("Signature="), header("x-amz-date")].map(str::to_owned)
}

impl Signature {
    /// `now` is in Unix seconds.
    pub fn read(head: &Parts, master: Option<&Secret>, now: i64) -> SqsResult<Signature> {
        let [credential, signed_headers, digest, time] = stated(head);
        if credential.is_empty() {
            return Err(
                Fault::MissingAuthenticationToken.because("The request must be signed with Signature Version 4.")
            );
        }
        let bad_key = |why: &str| Fault::InvalidClientTokenId.because(why);
        let master = master
            .ok_or_else(|| bad_key("The broker accepts no keys until --sqs-secret (REGENT_SQS_SECRET) is set."))?;
        let (id, scope) = credential.split_once('/').unwrap_or((credential.as_str(), ""));
        let key = AccessKey::parse(id)
            .ok_or_else(|| bad_key("The key id is invalid. Get one with: regent sqs credentials"))?;
        if now > key.expires_at {
            return Err(bad_key("The key has expired."));
        }
        check_time(head, &time, now)?;
        let parts: Vec<&str> = scope.splitn(4, '/').collect();
        if !matches!(parts[..], [date, _, "sqs", "aws4_request"] if time.get(..8) == Some(date)) {
            return Err(mismatch("The credential's scope must be <date of X-Amz-Date>/<region>/sqs/aws4_request."));
        }
        let is_signed = |name: &str| signed_headers.split(';').any(|signed| signed == name);
        if !is_signed("host") || head.headers.contains_key(TARGET_HEADER) && !is_signed(TARGET_HEADER) {
            return Err(mismatch("The headers Host and X-Amz-Target must be signed."));
        }
        // A repeated name would let a small request make the broker hash a large header many times.
        let is_sorted = signed_headers.split(';').is_sorted_by(|first, second| first < second);
        if !is_sorted || signed_headers.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return Err(mismatch("SignedHeaders must be distinct, sorted and in lower case."));
        }
        Ok(Signature { key, secret: secret_of(id, master)?, scope: scope.to_owned(), time, signed_headers, digest })
    }

    pub fn verify(self, head: &Parts, body: &[u8]) -> SqsResult<Token> {
        let request = hex::encode(Sha256::digest(self.canonical_request(head, body)));
        let mut signing_key = format!("AWS4{}", self.secret).into_bytes();
        for part in self.scope.split('/') {
            signing_key = keyed_hash(&signing_key, part)?.finalize().into_bytes().to_vec();
        }
        // `verify_slice` compares in constant time.
        keyed_hash(&signing_key, &format!("{ALGORITHM}\n{}\n{}\n{request}", self.time, self.scope))?
            .verify_slice(&hex::decode(&self.digest).unwrap_or_default())
            .map_err(|_| {
                mismatch("The signature is wrong. Check the secret key, and that no proxy changes the Host header.")
            })?;
        Ok(self.key.into_token())
    }

    fn canonical_request(&self, head: &Parts, body: &[u8]) -> String {
        let escaped = |text: &str| utf8_percent_encode(text, ESCAPED).to_string();
        let pairs = query(head).filter(|(name, _)| name != "X-Amz-Signature");
        let mut pairs: Vec<[String; 2]> = pairs.map(|(name, value)| [escaped(&name), escaped(&value)]).collect();
        pairs.sort_unstable();
        let mut lines = vec![
            head.method.to_string(),
            utf8_percent_encode(head.uri.path(), ESCAPED_IN_PATH).to_string(),
            pairs.iter().map(|pair| pair.join("=")).collect::<Vec<_>>().join("&"),
        ];
        for name in self.signed_headers.split(';') {
            let values = head.headers.get_all(name).into_iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
            let values: Vec<String> =
                values.map(|value| value.split_ascii_whitespace().collect::<Vec<_>>().join(" ")).collect();
            lines.push(format!("{name}:{}", values.join(",")));
        }
        lines.extend([String::new(), self.signed_headers.clone(), hex::encode(Sha256::digest(body))]);
        lines.join("\n")
    }
}

fn check_time(head: &Parts, time: &str, now: i64) -> SqsResult<()> {
    let signed_at = NaiveDateTime::parse_from_str(time, "%Y%m%dT%H%M%SZ");
    let age = now - signed_at.map_err(|_| mismatch("X-Amz-Date is missing or malformed."))?.and_utc().timestamp();
    let lifetime = presigned(head, "Expires").map(|seconds| seconds.parse::<i64>().unwrap_or(i64::MIN));
    if age < -SKEW_SECONDS_MAX || lifetime.is_none() && age > SKEW_SECONDS_MAX {
        return Err(mismatch("Signature expired: X-Amz-Date differs from the broker's time by more than 15 minutes."));
    }
    if lifetime.is_some_and(|seconds| age > seconds.min(PRESIGNED_SECONDS_MAX)) {
        return Err(mismatch("Signature expired: the URL is older than X-Amz-Expires allows, or than seven days."));
    }
    Ok(())
}
