//! `SendMessage` and `SendMessageBatch`.

use std::borrow::Cow;

use sha2::{Digest, Sha256};

use super::attributes::{CONTENT_DEDUPLICATION, DEDUPLICATION_SCOPE, DELAY, SIZE};
use super::batch::{Batch, next_result};
use super::call::{Call, SqsQueue};
use super::content::{self, Attributes, BYTES_MAX, Envelope, TRACE_ATTRIBUTE};
use super::error::{Fault, SqsResult, invalid, invalid_value, missing, no_queue, too_long};
use super::wire::is_allowed_text;
use super::wire::output::Output;
use super::wire::params::Params;
use crate::broker::push::Producer;
use crate::broker::sqs::profiles::QueueProfile;
use crate::broker::sqs::receipts::Outgoing;
use crate::ids::DEFAULT_PARTITION;

const GROUP_ID: &str = "MessageGroupId";
const DEDUPLICATION_ID: &str = "MessageDeduplicationId";
const NOT_FOR_THIS_TYPE: &str = "The request include parameter that is not valid for this queue type.";
/// A trace header needs a limit of its own, because it does not count towards the size of its message.
const TRACE_BYTES_MAX: usize = 4 << 10;

/// A valid message.
struct Prepared<'a> {
    partition: &'a str,
    payload: Cow<'a, [u8]>,
    envelope: Envelope,
    delay_seconds: u32,
    key: Option<String>,
    digests: Output,
}

pub async fn single(call: &Call) -> SqsResult<Output> {
    let queue = call.queue().await?;
    next_result(&mut send(call, &queue, &[call.params()]).await?.into_iter())?
}

pub async fn batch(call: &Call) -> SqsResult<Output> {
    let queue = call.queue().await?;
    let batch = Batch::read(call.action, call.params())?;
    let bytes: usize = batch.entries.iter().copied().map(content::size).sum();
    if bytes > BYTES_MAX {
        let why = format!("Batch requests cannot be longer than {BYTES_MAX} bytes. You have sent {bytes} bytes.");
        return Err(Fault::BatchRequestTooLong.because(why));
    }
    for entry in &batch.entries {
        require_fifo_ids(&queue.profile, *entry).map_err(|error| invalid(error.message))?;
    }
    let results = send(call, &queue, &batch.entries).await?;
    Ok(batch.report(results))
}

/// Stores the valid entries together, and returns one result per entry.
async fn send(call: &Call, queue: &SqsQueue, entries: &[Params<'_>]) -> SqsResult<Vec<SqsResult<Output>>> {
    let trace = call.header("x-amzn-trace-id").filter(|trace| (1..=TRACE_BYTES_MAX).contains(&trace.len()));
    let prepared: Vec<_> = entries.iter().map(|entry| prepare(&queue.profile, *entry, trace)).collect();
    let outgoing: Vec<Outgoing<'_>> = prepared.iter().flatten().map(Prepared::outgoing).collect();
    let sent = if outgoing.is_empty() {
        Vec::new()
    } else {
        let producer = Producer { tenant: call.identity.tenant, sub: call.subject(), held: &call.held };
        call.state.broker()?.sqs().sender.send(&queue.row, &outgoing, producer).await?.ok_or_else(no_queue)?
    };
    drop(outgoing);
    let mut sent = sent.into_iter();
    let results = prepared.into_iter().map(|message| -> SqsResult<Output> {
        let (digests, sent) = (message?.digests, next_result(&mut sent)?);
        let sequence_number = queue.profile.fifo.then(|| content::sequence_number(sent.offset));
        Ok(digests.with("MessageId", sent.id.to_string()).with("SequenceNumber", sequence_number))
    });
    Ok(results.collect())
}

impl Prepared<'_> {
    fn outgoing(&self) -> Outgoing<'_> {
        Outgoing {
            partition: self.partition,
            payload: &self.payload,
            attributes: self.envelope.encode(),
            delay_seconds: self.delay_seconds,
            key: self.key.clone(),
        }
    }
}

fn prepare<'a>(profile: &QueueProfile, entry: Params<'a>, trace: Option<&str>) -> SqsResult<Prepared<'a>> {
    let body = read_body(profile, entry)?;
    let (attributes, system) = (content::read_attributes(entry, "MessageAttributes")?, read_system_attributes(entry)?);
    let delay_seconds = read_delay(profile, entry)?;
    let (group, id) = (read_id(entry, GROUP_ID)?, read_id(entry, DEDUPLICATION_ID)?);
    require_fifo_ids(profile, entry)?;
    let digests = Output::of("MD5OfMessageBody", content::body_digest(body))
        .with("MD5OfMessageAttributes", content::attributes_digest(&attributes))
        .with("MD5OfMessageSystemAttributes", content::attributes_digest(&system));
    let trace = system.get(TRACE_ATTRIBUTE).map(|attribute| attribute.value.as_str()).or(trace).map(str::to_owned);
    let mut envelope = Envelope { attributes, trace, group: None, deduplication_id: None };
    let (partition, key) = match (group, id) {
        (Some(group), _) if profile.fifo => {
            let id = id.map_or_else(|| hex::encode(Sha256::digest(body)), str::to_owned);
            // Neither id can contain a space, so the keys are unambiguous.
            let key =
                if has(profile, DEDUPLICATION_SCOPE, "messageGroup") { format!("{group} {id}") } else { id.clone() };
            envelope.deduplication_id = Some(id);
            (group, Some(key))
        }
        (_, Some(id)) => return Err(invalid_value(DEDUPLICATION_ID, id, NOT_FOR_THIS_TYPE)),
        (_, None) => {
            envelope.group = group.map(str::to_owned);
            // Partitions are served in turn, so one group's flood does not delay the others.
            (group.unwrap_or(DEFAULT_PARTITION), None)
        }
    };
    Ok(Prepared { partition, payload: content::payload_of(body), envelope, delay_seconds, key, digests })
}

fn has(profile: &QueueProfile, attribute: &str, value: &str) -> bool {
    profile.attributes.get(attribute).is_some_and(|stored| stored == value)
}

fn read_body<'a>(profile: &QueueProfile, entry: Params<'a>) -> SqsResult<&'a str> {
    let body = entry.text("MessageBody")?.filter(|body| !body.is_empty()).ok_or_else(|| missing("MessageBody"))?;
    let bytes_max = SIZE.of(profile) as usize;
    if content::size(entry) > bytes_max {
        return Err(too_long(bytes_max));
    }
    if !is_allowed_text(body) {
        let why = "The body must be valid UTF-8, so encode binary data as base64. It may contain only #x9, #xA, #xD, \
                   #x20 to #xD7FF, #xE000 to #xFFFD and #x10000 to #x10FFFF.";
        return Err(Fault::InvalidMessageContents.because(why));
    }
    Ok(body)
}

fn read_system_attributes(entry: Params<'_>) -> SqsResult<Attributes> {
    let attributes = content::read_attributes(entry, "MessageSystemAttributes")?;
    for (name, attribute) in &attributes {
        if name != TRACE_ATTRIBUTE || attribute.data_type != "String" || attribute.value.len() > TRACE_BYTES_MAX {
            let why =
                format!("The only system attribute is {TRACE_ATTRIBUTE}, a String of at most {TRACE_BYTES_MAX} bytes.");
            return Err(invalid_value("MessageSystemAttributes", name, &why));
        }
    }
    Ok(attributes)
}

/// The message's own delay. It is 0 in a FIFO queue, where a queue option delays all messages.
fn read_delay(profile: &QueueProfile, entry: Params<'_>) -> SqsResult<u32> {
    if !profile.fifo {
        return Ok(entry.number("DelaySeconds", DELAY.range())?.unwrap_or_else(|| DELAY.of(profile)));
    }
    match entry.number("DelaySeconds", 0..=u32::MAX)? {
        None | Some(0) => Ok(0),
        Some(seconds) => Err(invalid_value("DelaySeconds", seconds, NOT_FOR_THIS_TYPE)),
    }
}

fn read_id<'a>(entry: Params<'a>, name: &str) -> SqsResult<Option<&'a str>> {
    match entry.text(name)? {
        Some(id) if !(1..=128).contains(&id.len()) || !id.bytes().all(|byte| byte.is_ascii_graphic()) => {
            Err(invalid_value(name, id, "Must have 1 to 128 ASCII letters, digits or punctuation marks."))
        }
        id => Ok(id),
    }
}

fn require_fifo_ids(profile: &QueueProfile, entry: Params<'_>) -> SqsResult<()> {
    if !profile.fifo {
        return Ok(());
    }
    entry.get(GROUP_ID).ok_or_else(|| missing(GROUP_ID))?;
    if entry.get(DEDUPLICATION_ID).is_none() && !has(profile, CONTENT_DEDUPLICATION, "true") {
        return Err(invalid(
            "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly",
        ));
    }
    Ok(())
}
