//! A typed HTTP client. Methods such as `push` and `ack` assert the HTTP status of a successful request. Responses are
//! also checked against the OpenAPI document.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::{HeaderMap, HeaderName};
use reqwest::{Body, Method};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Checker, Pop, Popped};

const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Percent-encodes a path segment or query value.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, SEGMENT).to_string()
}

/// Returns `prefix0`, `prefix1` and so on, for use as transaction ids.
pub fn numbered(prefix: &str, range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|n| format!("{prefix}{n}")).collect()
}

/// One item of a push response. An unknown field fails the test.
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct PushResult {
    pub index: i64,
    pub message_id: String,
    pub transaction_id: String,
    #[serde(rename = "queueName")]
    pub queue: String,
    pub status: String,
    pub offset: Option<i64>,
    pub error: Option<String>,
}

/// One item of an ack response. An unknown field fails the test.
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AckResult {
    pub index: i64,
    pub transaction_id: String,
    pub success: bool,
    pub error: Option<String>,
    pub code: Option<String>,
    pub lease_released: bool,
    pub dlq: bool,
    pub noop: bool,
    /// Present only in the result of an ack that ends a lease with conflation.
    pub conflated: Option<i64>,
}

/// An HTTP response with any status.
#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub text: String,
}

impl Reply {
    /// Parses the body as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        self.decode()
    }

    /// Deserializes the JSON body, and fails the test if that is not possible.
    #[track_caller]
    pub fn decode<T: DeserializeOwned>(&self) -> T {
        serde_json::from_str(&self.text).unwrap_or_else(|e| panic!("{e} in {} {}", self.status, self.text))
    }

    /// Fails the test unless the response has this status.
    #[track_caller]
    pub fn expect(self, status: u16) -> Reply {
        let start: String = self.text.chars().take(2000).collect();
        assert_eq!(self.status, status, "{start}");
        self
    }

    /// Fails the test unless the status is `400` and the body's `error` field contains all of `words`.
    #[track_caller]
    pub fn expect_refusal(self, words: &[&str]) -> Reply {
        let reply = self.expect(400);
        let body = reply.json();
        let text = body["error"].as_str().unwrap_or_else(|| panic!("no error text in {}", reply.text));
        for word in words {
            assert!(text.contains(word), "{word:?} is not in {text:?}");
        }
        reply
    }
}

/// An HTTP client for one broker.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    checker: Arc<Checker>,
    /// The broker's address.
    pub address: SocketAddr,
}

pub fn http_builder() -> reqwest::ClientBuilder {
    // The pool can open a spare connection, which the broker closes if it carries no request for 20 seconds. A long
    // poll of that length would end just in time to send the next request into the closing connection.
    reqwest::Client::builder().timeout(Duration::from_secs(60)).pool_idle_timeout(Duration::from_secs(10)).no_proxy()
}

impl Client {
    pub fn new(address: SocketAddr) -> Client {
        Client { http: http_builder().build().unwrap(), checker: Arc::default(), address }
    }

    /// Returns a copy of this client that sends these headers with every request.
    pub fn with(&self, headers: &[(&'static str, &str)]) -> Client {
        let headers = headers.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
        Client { http: http_builder().default_headers(headers.collect()).build().unwrap(), ..self.clone() }
    }

    /// Returns a copy of this client with another time limit for its requests.
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { http: http_builder().timeout(timeout).build().unwrap(), ..self.clone() }
    }

    /// Returns a copy of this client that talks to another broker.
    pub fn at(&self, address: SocketAddr) -> Client {
        Client { address, ..self.clone() }
    }

    /// Sends one request. A connection error is returned instead of failing the test.
    pub async fn try_send(&self, method: Method, target: &str, body: Option<Body>) -> reqwest::Result<Reply> {
        let mut request = self.http.request(method.clone(), format!("http://{}{target}", self.address));
        if let Some(body) = body {
            request = request.header("content-type", "application/json").body(body);
        }
        let response = request.send().await?;
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        let url = response.url().clone();
        let reply = Reply { status, headers, text: response.text().await? };
        self.checker.check(&method, url.path(), &reply);
        Ok(reply)
    }

    pub async fn get(&self, target: &str) -> Reply {
        self.try_send(Method::GET, target, None).await.unwrap()
    }

    pub async fn post(&self, target: &str, body: impl Into<Body>) -> Reply {
        self.try_send(Method::POST, target, Some(body.into())).await.unwrap()
    }

    pub async fn post_json(&self, target: &str, body: &Value) -> Reply {
        self.post(target, body.to_string()).await
    }

    /// The sum of all series of a metric, of which there must be one. Brokers that run inside the test process share their metrics.
    pub async fn metric(&self, name: &str) -> f64 {
        let text = self.get("/metrics/prometheus").await.expect(200).text;
        let of_family = |line: &&str| line.starts_with(&format!("{name} ")) || line.starts_with(&format!("{name}{{"));
        let value = |line: &str| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap();
        let sum = text.lines().filter(of_family).map(value).reduce(|sum, value| sum + value);
        // A statement has no series until it has run.
        let is_named = |statement: &&str| name.ends_with(&format!("{{statement=\"{statement}\"}}"));
        let sum = sum.or_else(|| regent::metrics::STATEMENTS.iter().any(is_named).then_some(0.0));
        sum.unwrap_or_else(|| panic!("the broker has no series {name}"))
    }

    /// Waits until the broker has compared its clock with the database's again.
    pub async fn wait_for_clock_offset(&self, limit: Duration) {
        let passes = async || self.metric(r#"regent_loop_passes_total{loop="spool_clock",result="done"}"#).await;
        // The first pass may have begun before this call.
        let expected = passes().await + 2.0;
        super::eventually(limit, async || passes().await >= expected).await;
    }

    pub async fn is_healthy(&self) -> bool {
        self.try_send(Method::GET, "/health", None).await.is_ok_and(|reply| reply.status == 200)
    }

    /// Pushes `items` and returns the result of each.
    pub async fn push(&self, items: Value) -> Vec<PushResult> {
        self.push_body(json!({ "items": items }).to_string()).await.expect(201).decode()
    }

    pub async fn push_body(&self, body: impl Into<Body>) -> Reply {
        self.post("/api/v1/push", body).await
    }

    /// Pushes new messages with these transaction ids into one partition; all of them must be queued.
    pub async fn push_ids<I>(&self, queue: &str, partition: &str, ids: I) -> Vec<PushResult>
    where
        I: IntoIterator,
        I::Item: AsRef<str>,
    {
        let items: Vec<Value> = ids
            .into_iter()
            .map(|id| {
                let id = id.as_ref();
                json!({ "queue": queue, "partition": partition, "transactionId": id, "payload": { "id": id } })
            })
            .collect();
        let results = self.push(json!(items)).await;
        for result in &results {
            assert_eq!(result.status, "queued", "{result:?}");
        }
        results
    }

    pub async fn pop_reply(&self, pop: &Pop) -> Reply {
        self.get(&pop.target()).await
    }

    /// Sends a pop. A `204` response becomes an empty [`Popped`].
    pub async fn pop(&self, pop: &Pop) -> Popped {
        let reply = self.pop_reply(pop).await;
        if reply.status == 204 {
            return Popped::default();
        }
        let popped: Popped = reply.expect(200).decode();
        assert!(popped.success && !popped.is_empty(), "a 200 without messages: {popped:?}");
        popped
    }

    /// Sends a batch ack for a consumer group. An empty group name means queue mode.
    pub async fn ack(&self, group: &str, items: Vec<Value>) -> Vec<AckResult> {
        let mut body = json!({ "acknowledgments": items });
        if !group.is_empty() {
            body["consumerGroup"] = json!(group);
        }
        self.ack_reply(&body).await.expect(200).decode()
    }

    pub async fn ack_reply(&self, body: &Value) -> Reply {
        self.post_json("/api/v1/ack/batch", body).await
    }

    /// Acks one message through `/api/v1/ack`.
    pub async fn ack_one(&self, group: &str, mut item: Value) -> AckResult {
        if !group.is_empty() {
            item["consumerGroup"] = json!(group);
        }
        let mut results: Vec<AckResult> = self.post_json("/api/v1/ack", &item).await.expect(200).decode();
        assert_eq!(results.len(), 1);
        results.remove(0)
    }

    /// Replaces the options of a queue, and returns the options that were stored.
    pub async fn configure(&self, queue: &str, options: Value) -> Value {
        let body = json!({ "queue": queue, "options": options });
        let answer = self.configure_reply(&body).await.expect(200).json();
        answer["options"].clone()
    }

    pub async fn configure_reply(&self, body: &Value) -> Reply {
        self.post_json("/api/v1/configure", body).await
    }

    /// Extends a lease by `seconds`.
    pub async fn extend(&self, lease: &str, seconds: i64) -> Value {
        let target = format!("/api/v1/lease/{}/extend", encode(lease));
        self.post_json(&target, &json!({ "seconds": seconds })).await.expect(200).json()
    }

    pub async fn delete_queue(&self, queue: &str) -> Value {
        let target = format!("/api/v1/resources/queues/{}", encode(queue));
        self.try_send(Method::DELETE, &target, None).await.unwrap().expect(200).json()
    }
}
