//! An SQS client. Parameters and results have their JSON form in both protocols. It checks the envelope of every response.

use std::net::SocketAddr;

use reqwest::{Method, Request, RequestBuilder};
use serde_json::{Value, json};
use uuid::Uuid;

use super::query;
use super::signature::Key;
use crate::harness::http_builder;

pub const ARN: &str = "arn:aws:sqs:us-east-1:123456789012";
/// The error code of a request whose connection failed.
pub const NO_RESPONSE: &str = "NoResponse";
const JSON: &str = "application/x-amz-json-1.0";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Protocol {
    Json,
    Query,
}

#[derive(Debug, PartialEq)]
pub struct Refusal {
    /// Without the prefix that some codes have.
    pub code: String,
    pub message: String,
}

pub type Outcome = Result<Value, Refusal>;

/// The error code, or `ok`.
pub fn code(outcome: Outcome) -> String {
    outcome.map_or_else(|refusal| refusal.code, |_| "ok".to_owned())
}

#[track_caller]
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

/// The items of a list that is omitted when it is empty.
pub fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

pub fn bodies(messages: &[Value]) -> Vec<&str> {
    messages.iter().map(|message| text(&message["Body"])).collect()
}

/// Sets the fields of `changes` in an object. A null removes its field.
pub fn merged(mut object: Value, changes: &Value) -> Value {
    let fields = object.as_object_mut().unwrap();
    fields.extend(changes.as_object().cloned().unwrap_or_default());
    fields.retain(|_, value| !value.is_null());
    object
}

/// The parameters that send a message. In a FIFO queue, the body is also the deduplication id, and its first letter is the group.
pub fn outgoing(queue: &str, body: &str) -> Value {
    if queue.ends_with(".fifo") {
        json!({ "MessageBody": body, "MessageGroupId": &body[..1], "MessageDeduplicationId": body })
    } else {
        json!({ "MessageBody": body })
    }
}

#[derive(Clone)]
pub struct Sqs {
    http: reqwest::Client,
    address: SocketAddr,
    protocol: Protocol,
    pub key: Option<Key>,
}

impl Sqs {
    pub fn new(address: SocketAddr, protocol: Protocol) -> Sqs {
        Sqs { http: http_builder().build().unwrap(), address, protocol, key: None }
    }

    pub fn raw(&self, method: Method, target: &str) -> RequestBuilder {
        self.http.request(method, format!("http://{}{target}", self.address))
    }

    /// An unsigned request.
    pub fn request(&self, path: &str, action: &str, parameters: &Value) -> RequestBuilder {
        let request = self.raw(Method::POST, path);
        match self.protocol {
            Protocol::Json => request
                .header("content-type", JSON)
                .header("x-amz-target", format!("AmazonSQS.{action}"))
                .body(parameters.to_string()),
            Protocol::Query => request
                .header("content-type", "application/x-www-form-urlencoded; charset=utf-8")
                .body(query::encode(action, parameters)),
        }
    }

    pub async fn call(&self, action: &str, parameters: Value) -> Outcome {
        self.submit(action, self.request("/", action, &parameters)).await
    }

    /// Calls an action on a queue.
    pub async fn on(&self, queue: &str, action: &str, parameters: Value) -> Outcome {
        self.call(action, merged(json!({ "QueueUrl": queue }), &parameters)).await
    }

    /// Signs a request if the client has a key, and sends it.
    pub async fn submit(&self, action: &str, request: RequestBuilder) -> Outcome {
        let mut request = request.build().unwrap();
        if let Some(key) = &self.key {
            key.sign(&mut request, 0, "");
        }
        self.execute(action, request).await
    }

    pub async fn execute(&self, action: &str, request: Request) -> Outcome {
        let lost = |error: reqwest::Error| Refusal { code: NO_RESPONSE.to_owned(), message: format!("{error:?}") };
        let response = self.http.execute(request).await.map_err(lost)?;
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        let body = response.text().await.map_err(lost)?;
        let header = |name: &str| headers.get(name).map_or("", |value| value.to_str().unwrap()).to_owned();
        let request_id = header("x-amzn-requestid");
        assert!(Uuid::parse_str(&request_id).is_ok(), "{action} has no request id: {status} {body}");
        assert_eq!(header("x-amzn-errortype"), "");
        if self.protocol == Protocol::Query {
            assert!(header("content-type").starts_with("text/xml"), "{action}: {status} {body}");
            if status == 200 {
                return Ok(query::result(action, &body, &request_id));
            }
            let error = query::error(&body, &request_id);
            return Err(refusal(status, text(&error["Code"]), text(&error["Type"]), &error["Message"]));
        }
        assert_eq!(header("content-type"), JSON, "{action}: {status} {body}");
        let body: Value = serde_json::from_str(&body).unwrap();
        if status == 200 {
            return Ok(body);
        }
        let query_error = header("x-amzn-query-error");
        let (code, party) = query_error.split_once(';').unwrap();
        let refusal = refusal(status, code, party, &body["message"]);
        let kind = match refusal.code.as_str() {
            "NonExistentQueue" => "QueueDoesNotExist",
            "QueueAlreadyExists" => "QueueNameExists",
            "MissingParameter" => "MissingRequiredParameterException",
            "InvalidParameterValue" => "InvalidParameterValueException",
            same => same,
        };
        assert_eq!(body, json!({ "__type": format!("com.amazonaws.sqs#{kind}"), "message": refusal.message }));
        Err(refusal)
    }

    /// Creates a queue of the kind that its name shows. By default, its visibility timeout does not end during a test.
    pub async fn create(&self, queue: &str, attributes: Value) -> Outcome {
        let defaults = json!({ "VisibilityTimeout": "3600", "FifoQueue": queue.ends_with(".fifo").then_some("true") });
        self.call("CreateQueue", json!({ "QueueName": queue, "Attributes": merged(defaults, &attributes) })).await
    }

    pub async fn send(&self, queue: &str, body: &str) -> Outcome {
        self.on(queue, "SendMessage", outgoing(queue, body)).await
    }

    /// By default, receives up to ten messages with their system attributes.
    pub async fn receive(&self, queue: &str, parameters: Value) -> Result<Vec<Value>, Refusal> {
        let defaults = json!({ "MaxNumberOfMessages": 10, "AttributeNames": ["All"] });
        let response = self.on(queue, "ReceiveMessage", merged(defaults, &parameters)).await?;
        Ok(items(&response["Messages"]).to_vec())
    }

    pub async fn delete(&self, queue: &str, handle: &str) -> Outcome {
        self.on(queue, "DeleteMessage", json!({ "ReceiptHandle": handle })).await
    }

    pub async fn hide(&self, queue: &str, handle: &str, seconds: i64) -> Outcome {
        self.on(queue, "ChangeMessageVisibility", json!({ "ReceiptHandle": handle, "VisibilityTimeout": seconds }))
            .await
    }

    /// The numbers of visible, hidden and delayed messages.
    pub async fn counts(&self, queue: &str) -> Result<[usize; 3], Refusal> {
        let names = ["", "NotVisible", "Delayed"].map(|state| format!("ApproximateNumberOfMessages{state}"));
        let response = self.on(queue, "GetQueueAttributes", json!({ "AttributeNames": names })).await?;
        Ok(names.map(|name| text(&response["Attributes"][name]).parse().unwrap()))
    }
}

/// If the status, the prefix or the party at fault does not belong to the code, they become part of it, so that no expectation matches.
fn refusal(status: u16, full_code: &str, party: &str, message: &Value) -> Refusal {
    let code = full_code.trim_start_matches("AWS.SimpleQueueService.");
    let has_prefix = code.contains("Batch") || ["NonExistentQueue", "PurgeQueueInProgress"].contains(&code);
    let expected = match code {
        "MissingAuthenticationToken" | "InvalidClientTokenId" | "SignatureDoesNotMatch" | "AccessDenied" => {
            (403, "Sender")
        }
        "PurgeQueueInProgress" | "OverLimit" | "RequestThrottled" => (403, "Sender"),
        "ResourceNotFoundException" => (404, "Sender"),
        "ServiceUnavailable" => (503, "Receiver"),
        _ => (400, "Sender"),
    };
    if ((status, party), code != full_code) != (expected, has_prefix) {
        return Refusal { code: format!("{status} {full_code};{party}"), message: message.to_string() };
    }
    Refusal { code: code.to_owned(), message: text(message).to_owned() }
}
