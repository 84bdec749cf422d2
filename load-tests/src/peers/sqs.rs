//! Regent through the JSON protocol of SQS, with one standard queue. A batch of one uses the single actions, as applications do.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::regent::Regent;
use super::{Batch, Consumer, Peer, Producer, Tally};
use crate::broker_process::BrokerProcess;
use crate::client::{Connection, Endpoint, Request};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The broker and its database.
pub struct Sqs {
    broker: Regent,
    endpoint: Arc<Endpoint>,
}

impl Sqs {
    /// Creates the queue on a broker that is running.
    pub async fn create(process: &BrokerProcess) -> Result<Sqs> {
        let sqs = Sqs { broker: Regent::new(process, false).await?, endpoint: process.endpoint() };
        let mut client = sqs.client(0);
        client.request.begin_post().extend_from_slice(br#"{"QueueName":"load"}"#);
        client.call("CreateQueue").await?;
        Ok(sqs)
    }

    fn client(&self, batch: u32) -> Client {
        let opening = format!(r#"{{"QueueUrl":"http://{}/123456789012/load","#, self.endpoint.host);
        Client { connection: Connection::new(self.endpoint.clone(), 0), request: Request::default(), opening, batch }
    }
}

impl Peer for Sqs {
    async fn producer(&self) -> Result<impl Producer + use<>> {
        Ok(self.client(0))
    }

    async fn consumer(&self, batch: u32) -> Result<impl Consumer + use<>> {
        Ok(self.client(batch))
    }

    fn cpu_seconds(&self) -> Option<f64> {
        self.broker.cpu_seconds()
    }

    fn version(&self) -> &str {
        self.broker.version()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Response {
    #[serde(default)]
    messages: Vec<Message>,
    failed: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Message {
    body: Box<RawValue>,
    receipt_handle: Box<RawValue>,
}

struct Client {
    connection: Connection,
    request: Request,
    /// The start of every request body, up to the comma after the queue's URL.
    opening: String,
    batch: u32,
}

impl Client {
    async fn call(&mut self, action: &str) -> Result<Vec<Message>> {
        let headers = format!("Content-Type: application/x-amz-json-1.0\r\nX-Amz-Target: AmazonSQS.{action}\r\n");
        self.request.finish_post_with(self.connection.endpoint(), "/", &headers);
        let status = self.connection.call(&self.request, TIMEOUT).await?.status;
        let describe = || format!("{action} returned {status}: {}", String::from_utf8_lossy(self.connection.body()));
        let response: Response = serde_json::from_slice(self.connection.body()).with_context(describe)?;
        ensure!(status == 200 && response.failed.is_none(), "{}", describe());
        Ok(response.messages)
    }

    /// Calls an action, or its batch form, with one entry for each JSON value of `field`.
    async fn call_for_each(&mut self, action: &str, field: &str, values: &[&str]) -> Result<()> {
        let body = self.request.begin_post();
        body.extend_from_slice(self.opening.as_bytes());
        if let [value] = values {
            write!(body, r#""{field}":{value}}}"#)?;
            return self.call(action).await.map(drop);
        }
        for (nth, value) in values.iter().enumerate() {
            let separator = if nth == 0 { r#""Entries":["# } else { "," };
            write!(body, r#"{separator}{{"Id":"{nth}","{field}":{value}}}"#)?;
        }
        body.extend_from_slice(b"]}");
        self.call(&format!("{action}Batch")).await.map(drop)
    }
}

impl Producer for Client {
    async fn push(&mut self, batch: Batch<'_>) -> Result<()> {
        // A payload is a JSON string, so the broker stores the same bytes as for a native push.
        let payloads =
            batch.messages().map(|(_, payload)| String::from_utf8(payload)).collect::<Result<Vec<_>, _>>()?;
        let bodies: Vec<&str> = payloads.iter().map(String::as_str).collect();
        self.call_for_each("SendMessage", "MessageBody", &bodies).await
    }
}

impl Consumer for Client {
    async fn take(&mut self, tally: &Tally) -> Result<usize> {
        write!(
            self.request.begin_post(),
            r#"{}"WaitTimeSeconds":20,"MaxNumberOfMessages":{}}}"#,
            self.opening,
            self.batch
        )?;
        let messages = self.call("ReceiveMessage").await?;
        if !messages.is_empty() {
            tally.delivered(messages.iter().map(|message| message.body.get().as_bytes()))?;
            let handles: Vec<&str> = messages.iter().map(|message| message.receipt_handle.get()).collect();
            self.call_for_each("DeleteMessage", "ReceiptHandle", &handles).await?;
        }
        Ok(messages.len())
    }
}
