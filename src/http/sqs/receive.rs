//! `ReceiveMessage`, which is a pop of the default consumer group.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_128;

use super::action::Action;
use super::attributes::{VISIBILITY, WAIT};
use super::call::{Call, SqsQueue, arn};
use super::content::{self, Attribute, Envelope, TRACE_ATTRIBUTE};
use super::error::SqsResult;
use super::handle;
use super::wire::output::Output;
use super::wire::params::Params;
use super::wire::response::Responder;
use super::wire::{Protocol, representable};
use crate::broker::admin::maintenance::Mode;
use crate::broker::concurrency::long_work;
use crate::broker::concurrency::memory::Purpose;
use crate::broker::pop::{PopCall, PopDelivery, PopRequest, ReceiveRules};
use crate::broker::sqs::receipts::Received;
use crate::http::state::AppState;
use crate::ids::IdSpace;

/// How long a long poll is held while pops are paused. SDKs repeat an empty receive without a delay.
const PAUSED_WAIT: Duration = Duration::from_secs(1);
/// A long poll reserves memory for the attribute names that it asks for if they take more than this.
const FREE_BYTES_MAX: usize = 2 << 10;

/// What a receive keeps of its request while it waits.
struct Receive {
    state: AppState,
    responder: Responder,
    queue: SqsQueue,
    system_names: Vec<String>,
    attribute_names: Vec<String>,
}

pub async fn respond(call: Call) -> SqsResult<Response> {
    let queue = call.queue().await?;
    let mut pop = PopCall::new(pop_request(&call, &queue)?);
    let system_names =
        [names(call.params(), "AttributeNames")?, names(call.params(), "MessageSystemAttributeNames")?].concat();
    let attribute_names = names(call.params(), "MessageAttributeNames")?;
    let bytes: usize = system_names.iter().chain(&attribute_names).map(|name| size_of::<String>() + name.len()).sum();
    let _waiting = (bytes > FREE_BYTES_MAX).then(|| call.state.hold_waiting(bytes)).transpose()?;
    let receive =
        Receive { state: call.state.clone(), responder: call.responder, queue, system_names, attribute_names };
    // A long poll must not keep the memory that sends need.
    drop(call);
    match receive.wait(&mut pop).await? {
        Some(delivery) => receive.deliver(delivery).await,
        None => Ok(receive.responder.response(receive.encode(Vec::new()))),
    }
}

fn names(params: Params<'_>, field: &str) -> SqsResult<Vec<String>> {
    params.list(field, |name| name.as_str().map(str::to_owned))
}

fn pop_request(call: &Call, queue: &SqsQueue) -> SqsResult<PopRequest> {
    let (params, profile) = (call.params(), &*queue.profile);
    let count = params.number("MaxNumberOfMessages", 1..=10)?.unwrap_or(1);
    let wait = params.number("WaitTimeSeconds", WAIT.range())?.unwrap_or_else(|| WAIT.of(profile));
    let visibility = params.number("VisibilityTimeout", VISIBILITY.range())?;
    let rules = ReceiveRules {
        in_order: profile.fifo,
        visibility_seconds: visibility.unwrap_or_else(|| VISIBILITY.of(profile)),
        redrives: true,
    };
    // A long poll must not outlast its key.
    let time_left = call.identity.token.as_ref().map_or(Duration::MAX, |token| token.time_left());
    let wait = Duration::from_secs(wait.into()).min(time_left);
    Ok(PopRequest::receive(
        queue.row.qualified_name().to_owned(),
        rules,
        count.into(),
        wait,
        call.subject().map(Arc::from),
    ))
}

impl Receive {
    async fn wait(&self, pop: &mut PopCall) -> SqsResult<Option<PopDelivery>> {
        let broker = self.state.broker()?;
        loop {
            self.state.spool.fences().check(self.queue.row.tenant)?;
            if self.state.is_on(Mode::Pop) {
                tokio::time::sleep(pop.request.timeout.min(PAUSED_WAIT)).await;
                return Ok(None);
            }
            if let Some(popped) = broker.pop(pop).await? {
                return Ok(popped.delivery);
            }
            broker.pop_due(pop).await;
        }
    }

    async fn deliver(&self, delivery: PopDelivery) -> SqsResult<Response> {
        let (broker, bytes) = (self.state.broker()?, delivery.held.bytes());
        let messages: Vec<Output> = long_work::on_bytes(bytes, || {
            broker
                .sqs()
                .messages
                .received(&delivery)
                .iter()
                .map(|message| self.message(broker.ids(), message))
                .collect()
        });
        let PopDelivery { delivered, leases, held, .. } = delivery;
        drop(delivered);
        let mut body = long_work::on_bytes(bytes, || self.encode(messages));
        body.shrink_to_fit();
        // Escaping can make the response larger than the pop expected.
        let mut held = self.state.memory.cover(held, Purpose::Request, body.len()).await?;
        held.shrink(body.len());
        leases.sent();
        Ok(self.responder.response(held.keep(body)))
    }

    fn encode(&self, messages: Vec<Output>) -> Vec<u8> {
        self.responder.encode(Action::ReceiveMessage, Some(Output::of("Messages", messages)))
    }

    fn message(&self, ids: IdSpace, message: &Received<'_>) -> Output {
        let mut body = content::body_of(&message.payload);
        if self.responder.protocol == Protocol::Query {
            // Clients verify the digest against the text that arrives.
            body = representable(&body).into_owned();
        }
        let mut envelope = Envelope::decode(message.attributes.as_deref());
        envelope.attributes.retain(|name, _| self.attribute_names.iter().any(|pattern| selects(pattern, name)));
        let output = Output::of("MessageId", message.id.to_string())
            .with("ReceiptHandle", handle::encode(ids, message.queue, message.receipt))
            .with("MD5OfBody", content::body_digest(&body))
            .with("Body", body)
            .with("Attributes", (!self.system_names.is_empty()).then(|| self.system_attributes(message, &envelope)))
            .with("MD5OfMessageAttributes", content::attributes_digest(&envelope.attributes));
        let attributes = envelope.attributes.into_iter().map(|(name, Attribute { data_type, value })| {
            (name, Output::of(content::value_field(&data_type), value).with("DataType", data_type))
        });
        output.with("MessageAttributes", attributes.collect::<Value>())
    }

    fn system_attributes(&self, message: &Received<'_>, envelope: &Envelope) -> Value {
        let is_fifo = self.queue.profile.fifo;
        // A native push has no deduplication id, and its transaction id serves the same purpose.
        let id = envelope.deduplication_id.as_deref().or(message.transaction_id);
        let all = [
            ("SenderId", Some(sender_id(message.producer_sub.unwrap_or_default()))),
            ("SentTimestamp", Some(message.sent_ms.to_string())),
            ("ApproximateReceiveCount", Some(message.receives.to_string())),
            ("ApproximateFirstReceiveTimestamp", Some(message.first_received_ms.to_string())),
            ("MessageGroupId", if is_fifo { Some(message.partition.to_owned()) } else { envelope.group.clone() }),
            ("MessageDeduplicationId", is_fifo.then(|| id.map_or_else(|| message.id.to_string(), str::to_owned))),
            ("SequenceNumber", is_fifo.then(|| content::sequence_number(message.receipt.offset))),
            (TRACE_ATTRIBUTE, envelope.trace.clone()),
            ("DeadLetterQueueSourceArn", message.source.as_deref().map(|source| arn(&self.state, source))),
        ];
        let is_asked = |name: &str| self.system_names.iter().any(|asked| asked == "All" || asked == name);
        all.into_iter().filter(|(name, value)| value.is_some() && is_asked(name)).collect()
    }
}

fn selects(pattern: &str, name: &str) -> bool {
    ["All", "*", name].contains(&pattern) || pattern.strip_suffix(".*").is_some_and(|prefix| name.starts_with(prefix))
}

/// Has the form of an IAM user's id: `AIDA` and 17 upper-case characters.
fn sender_id(subject: &str) -> String {
    format!("AIDA{:017X}", xxh3_128(subject.as_bytes()) >> 60)
}
