//! The HTTP client that commands use to call a broker's API.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode, Uri, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;
use uuid::Uuid;

use super::output::Failure;
use crate::http::authentication::tenants::TENANT_HEADER;
use crate::input::unquoted;
use crate::outbound::{Client, TlsFiles};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
const DEFAULT_PORT: u16 = 6632;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// An HTTP client for one broker address.
#[derive(Debug)]
pub struct Broker {
    client: Client,
    url: String,
    token: Option<String>,
    tenant: Option<Uuid>,
    response_timeout: Duration,
}

/// Percent-encodes a path segment or a query value.
pub fn escaped(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Builds a query string, including the `?`, from the pairs that have a value.
pub fn query(pairs: &[(&str, Option<&str>)]) -> String {
    let given = pairs.iter().filter_map(|(name, value)| Some(format!("{name}={}", escaped((*value)?))));
    let given: Vec<String> = given.collect();
    if given.is_empty() { String::new() } else { format!("?{}", given.join("&")) }
}

/// Serializes a non-empty JSON object with one extra field, whose JSON text is copied unchanged. Converting that field
/// to a `Value` would round long numbers.
pub fn with_raw(object: &Value, name: &str, raw: &RawValue) -> String {
    with_raw_text(object, name, raw.get())
}

/// Like [`with_raw`], for text that is known to be valid JSON.
pub fn with_raw_text(object: &Value, name: &str, raw: &str) -> String {
    let text = object.to_string();
    format!(r#"{},"{name}":{raw}}}"#, text.trim_suffix('}'))
}

pub fn decoded<T: DeserializeOwned>(response: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(response)
        .map_err(|error| Failure::Failed(format!("cannot parse the broker's response: {error}")))
}

/// Normalizes the address that the user typed to a base URL. Without a scheme, it assumes HTTP on the broker's default
/// port.
pub fn base_url(address: &str) -> Result<String, Failure> {
    let address = unquoted(address);
    let url = match address.split_once("://") {
        Some((scheme, rest)) if ["http", "https"].contains(&scheme.to_lowercase().as_str()) => {
            format!("{}://{rest}", scheme.to_lowercase())
        }
        // Only the scheme is printed, because the rest of a database URL contains a password.
        Some((scheme, _)) => {
            let why = format!("--url must be the broker's http:// or https:// address, not a {scheme}:// address");
            return Err(Failure::Usage(why));
        }
        None => {
            let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
            match host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
                Some((_, "443")) => format!("https://{address}"),
                Some(("", _)) => format!("http://127.0.0.1{address}"),
                Some(_) => format!("http://{address}"),
                None => format!("http://{host}:{DEFAULT_PORT}{path}"),
            }
        }
    };
    let is_valid = |uri: &Uri| {
        let (host, authority) = (uri.host().unwrap_or_default(), uri.authority().map_or("", |all| all.as_str()));
        // Reject an invalid port: `Uri` would ignore it, and the request would go to port 80.
        !host.is_empty() && (uri.port().is_some() || authority.ends_with(host))
    };
    if url.parse().is_ok_and(|uri| is_valid(&uri)) {
        return Ok(url.trim_end_matches('/').to_owned());
    }
    Err(Failure::Usage(format!(
        "--url must be an address such as localhost:6632 or https://example.com, not {address:?}"
    )))
}

/// The delays between attempts of a request. They double from 0.1 to 3.2 seconds.
#[derive(Debug, Default)]
pub struct Backoff {
    attempts: u32,
}

impl Backoff {
    /// How long to wait after `failure`. The broker's `Retry-After` is respected up to a minute.
    pub fn after(&mut self, failure: &Failure) -> Duration {
        let own = Duration::from_millis(100 << self.attempts);
        self.attempts = (self.attempts + 1).min(5);
        match failure {
            Failure::Refused { retry_after: Some(asked), .. } => own.max(*asked).min(Duration::from_secs(60)),
            _ => own,
        }
    }
}

impl Broker {
    pub fn at(url: &str, token: Option<String>, ca_file: Option<&Path>) -> Result<Broker, Failure> {
        let url = base_url(url)?;
        // Strip the quotes, whitespace and `Bearer ` prefix of a token that was read from a file or copied from a
        // header.
        let token = token.as_deref().map(unquoted).map(|token| token.trim_start_matches("Bearer ").to_owned());
        let files = TlsFiles { authorities: ca_file.map(Path::to_owned).into_iter().collect(), identity: None };
        let client = Client::new(&url, &files).map_err(|error| Failure::Usage(format!("--ca-file: {error}")))?;
        Ok(Broker { client, url, token, tenant: None, response_timeout: RESPONSE_TIMEOUT })
    }

    /// Returns a client that sends `tenant` in the tenant header of every request.
    pub fn for_tenant(self, tenant: Option<Uuid>) -> Broker {
        Broker { tenant, ..self }
    }

    pub fn tenant(&self) -> Option<Uuid> {
        self.tenant
    }

    /// What to append to a suggested command, so that it acts on the same tenant.
    pub fn tenant_option(&self) -> String {
        self.tenant.map(|tenant| format!(" --tenant {tenant}")).unwrap_or_default()
    }

    pub fn with_response_timeout(self, response_timeout: Duration) -> Broker {
        Broker { response_timeout, ..self }
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    pub async fn get(&self, path: &str) -> Result<Value, Failure> {
        self.call(Method::GET, path, None).await
    }

    pub async fn post(&self, path: &str, body: &Value) -> Result<Value, Failure> {
        self.call(Method::POST, path, Some(body.to_string())).await
    }

    pub async fn delete(&self, path: &str) -> Result<Value, Failure> {
        self.call(Method::DELETE, path, None).await
    }

    /// Sends a GET request, and calls `each` with every line of the JSON Lines response as it arrives.
    pub async fn lines<T: DeserializeOwned>(
        &self,
        path: &str,
        mut each: impl FnMut(T) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut body, mut line) = (self.send(Method::GET, path, None).await?.into_body(), Vec::new());
        while let Some(frame) = self.with_timeout(async { body.frame().await.transpose() }).await? {
            for piece in frame.into_data().unwrap_or_default().split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(piece);
                if line.ends_with(b"\n") {
                    if line.len() > 1 {
                        each(decoded(&line)?)?;
                    }
                    line.clear();
                }
            }
        }
        Ok(())
    }

    pub async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<String>,
    ) -> Result<T, Failure> {
        let response = self.send(method, path, body.map(Bytes::from)).await?;
        if response.status() == StatusCode::NO_CONTENT {
            return decoded(b"null");
        }
        decoded(&self.with_timeout(response.into_body().collect()).await?.to_bytes())
    }

    /// Awaits one step of a request, such as the next frame of its response, for at most the response timeout.
    pub async fn with_timeout<T, E: std::error::Error + 'static>(
        &self,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        let late = |_| Failure::Unreachable(format!("the broker at {} did not respond in time", self.url));
        tokio::time::timeout(self.response_timeout, step).await.map_err(late)?.map_err(|error| self.unreachable(&error))
    }

    /// Sends a request. A response with an error status is a failure.
    pub async fn send(&self, method: Method, path: &str, body: Option<Bytes>) -> Result<Response<Incoming>, Failure> {
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.url));
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        if let Some(tenant) = self.tenant {
            request = request.header(TENANT_HEADER, tenant.to_string());
        }
        if body.is_some() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        let body = body.unwrap_or_default();
        let request = request.body(body).map_err(|error| Failure::Usage(error.to_string()))?;
        let response = self.with_timeout(self.client.send(request)).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let seconds = response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        let body = self.with_timeout(response.into_body().collect()).await?.to_bytes();
        let problem: Value = serde_json::from_slice(&body).unwrap_or_default();
        let why = problem["detail"]
            .as_str()
            .or(problem["error"].as_str())
            .map_or_else(|| String::from_utf8_lossy(&body).into_owned(), str::to_owned);
        Err(Failure::Refused {
            text: format!("{why} ({status})"),
            status,
            retry_after: seconds.map(Duration::from_secs),
            body: Box::new(problem),
        })
    }

    fn unreachable(&self, error: &(dyn std::error::Error + 'static)) -> Failure {
        let mut cause = error;
        while let Some(deeper) = cause.source() {
            cause = deeper;
        }
        let cause = cause.to_string();
        // The TLS library's errors arrive wrapped in several I/O errors, so they are recognised by their text.
        let advice = [
            ("invalid HTTP version", "The server does not speak plain HTTP. If it uses TLS, write https://."),
            ("InvalidContentType", "The server does not speak TLS. Try http:// instead of https://."),
            ("UnknownIssuer", "Pass the authority that signed the broker's certificate with --ca-file."),
            ("invalid peer certificate", "Check the broker's certificate, and the host name in the URL."),
            ("CertificateRequired", "The broker requires a client certificate, which this command cannot present."),
        ];
        let advice = advice.into_iter().find_map(|(sign, advice)| cause.contains(sign).then_some(advice));
        let advice = advice.unwrap_or("Start one with regent serve, or set --url or REGENT_URL.");
        Failure::Unreachable(format!("cannot reach a broker at {}: {cause}. {advice}", self.url))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_completed_or_rejected() {
        for (typed, url) in [
            ("localhost:7000", "http://localhost:7000"),
            ("broker/regent/", "http://broker:6632/regent"),
            (":7000", "http://127.0.0.1:7000"),
            ("[::1]", "http://[::1]:6632"),
            ("[::1]:7000", "http://[::1]:7000"),
            ("example.com:443", "https://example.com:443"),
            (" HTTPS://example.com/\r", "https://example.com"),
        ] {
            assert_eq!(base_url(typed).ok().as_deref(), Some(url));
        }
        for typed in ["", "http://", "a b", "localhost:66320", "http:/localhost", "postgres://user:secret@host/db"] {
            assert!(matches!(base_url(typed), Err(Failure::Usage(why)) if !why.contains("secret")), "{typed}");
        }
    }
}
