//! Calls of the API.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, header};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;

use super::output::Failure;

const PATIENCE: Duration = Duration::from_secs(120);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// A broker somewhere.
#[derive(Debug)]
pub struct Broker {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    url: String,
    token: Option<String>,
}

/// A part of a path, or a value of a query.
pub fn escaped(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// A query string out of what is given.
pub fn query(pairs: &[(&str, Option<&str>)]) -> String {
    let given = pairs.iter().filter_map(|(name, value)| Some(format!("{name}={}", escaped((*value)?))));
    let given: Vec<String> = given.collect();
    if given.is_empty() { String::new() } else { format!("?{}", given.join("&")) }
}

/// An object that has fields, with one more as it was written: a `Value` would round long numbers.
pub fn with_raw(object: &Value, name: &str, raw: &RawValue) -> String {
    let text = object.to_string();
    format!(r#"{},"{name}":{raw}}}"#, text.strip_suffix('}').unwrap_or(&text))
}

/// Parses a response, or a part of one.
pub fn decoded<T: DeserializeOwned>(answer: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(answer)
        .map_err(|error| Failure::Failed(format!("cannot parse the broker's response: {error}")))
}

impl Broker {
    pub fn at(url: &str, token: Option<String>) -> Result<Broker, Failure> {
        if !["http://", "https://"].iter().any(|scheme| url.starts_with(scheme)) {
            return Err(Failure::Usage(format!("--url must begin with http:// or https://, not {url:?}")));
        }
        let connector = HttpsConnectorBuilder::new().with_webpki_roots().https_or_http().enable_http1().build();
        let client = Client::builder(TokioExecutor::new()).build(connector);
        Ok(Broker { client, url: url.trim_end_matches('/').to_owned(), token })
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

    /// Hands over each line of an answer as it comes.
    pub async fn lines<T: DeserializeOwned>(
        &self,
        path: &str,
        mut each: impl FnMut(T) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut body, mut begun) = (self.send(Method::GET, path, None).await?, Vec::new());
        while let Some(frame) = self.in_time(async { body.frame().await.transpose() }).await? {
            for piece in frame.into_data().unwrap_or_default().split_inclusive(|byte| *byte == b'\n') {
                begun.extend_from_slice(piece);
                if begun.ends_with(b"\n") {
                    if begun.len() > 1 {
                        each(decoded(&begun)?)?;
                    }
                    begun.clear();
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
        let body = self.in_time(self.send(method, path, body).await?.collect()).await?.to_bytes();
        decoded(&body)
    }

    async fn in_time<T, E: std::error::Error + 'static>(
        &self,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        let late = |_| Failure::Unreachable(format!("the broker at {} did not respond in time", self.url));
        tokio::time::timeout(PATIENCE, step).await.map_err(late)?.map_err(|error| self.unreachable(&error))
    }

    /// The body of an answer that is no refusal.
    async fn send(&self, method: Method, path: &str, body: Option<String>) -> Result<Incoming, Failure> {
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.url));
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        if body.is_some() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        let body = body.map_or(Bytes::new(), Bytes::from);
        let request = request.body(Full::new(body)).map_err(|error| Failure::Usage(error.to_string()))?;
        let answer = self.in_time(self.client.request(request)).await?;
        let status = answer.status();
        if status.is_success() {
            return Ok(answer.into_body());
        }
        let body = self.in_time(answer.into_body().collect()).await?.to_bytes();
        let told: Value = serde_json::from_slice(&body).unwrap_or_default();
        let why = told["detail"]
            .as_str()
            .or(told["error"].as_str())
            .map_or_else(|| String::from_utf8_lossy(&body).into_owned(), str::to_owned);
        Err(Failure::Failed(format!("{why} ({status})")))
    }

    fn unreachable(&self, error: &(dyn std::error::Error + 'static)) -> Failure {
        let mut cause = error;
        while let Some(deeper) = cause.source() {
            cause = deeper;
        }
        Failure::Unreachable(format!(
            "cannot reach a broker at {}: {cause}. Start one with regent serve, or set --url or REGENT_URL.",
            self.url
        ))
    }
}
