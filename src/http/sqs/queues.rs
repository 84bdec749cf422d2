//! The actions that create, list, configure, purge and delete queues.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use super::attributes::{self, Changes};
use super::call::{Call, FIFO_SUFFIX, arn, changed, is_queue_name};
use super::error::{Fault, SqsError, SqsResult, invalid, invalid_value, missing, no_queue};
use super::tags;
use super::wire::output::Output;
use crate::broker::sqs::profiles::{ChangeContext, ProfileFilter, QueueProfile};
use crate::ids::QueueName;

const LISTED_MAX: u32 = 1000;
const PURGE_INTERVAL_MS: i64 = 60_000;
const COUNTS: [&str; 3] =
    ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible", "ApproximateNumberOfMessagesDelayed"];

pub async fn create(call: &Call) -> SqsResult<Output> {
    let (name, given) = (call.params().required("QueueName")?, given_attributes(call)?);
    let fifo = given.iter().any(|(name, value)| *name == attributes::FIFO && value.eq_ignore_ascii_case("true"));
    if !is_queue_name(name) || name.ends_with(FIFO_SUFFIX) != fifo {
        return Err(invalid("Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length"));
    }
    let (changes, tags) = (Changes::parse(&given, fifo)?, tags::read(call.params())?);
    check_key(call, &changes)?;
    check_dead_letter_queue(call, name, &changes, fifo).await?;
    match call.find(name).await? {
        Some(queue) if !changes.adds_encryption(&queue.row) => changes.require_same(&queue.profile, &queue.row)?,
        _ => create_or_adopt(call, name, QueueProfile { fifo, tags, ..QueueProfile::default() }, changes).await?,
    }
    if let Some(queue) = call.find(name).await? {
        call.state.broker()?.sqs().messages.expect_receivers(&queue.row).await?;
    }
    Ok(Output::of("QueueUrl", call.url(name)))
}

async fn create_or_adopt(call: &Call, name: &str, mut profile: QueueProfile, changes: Changes) -> SqsResult<()> {
    let name = QueueName { tenant: call.identity.tenant, name: name.to_owned() };
    // Adoption opens the queue to `PurgeQueue`, which erases what otherwise only an admin may erase.
    let may_adopt = call.identity.token.as_ref().is_none_or(|token| token.roles.admin);
    let change = call.state.broker()?.sqs().profiles.change::<SqsError>(
        name,
        true,
        move |row, ChangeContext { now, is_new }| {
            if row.options.ordered {
                let why =
                    "An ordered queue with this name exists. Set its option ordered to false to use it through SQS.";
                return Err(Fault::QueueNameExists.because(why));
            }
            if let Some(existing) = &row.profile.0 {
                changes.require_same(existing, row)?;
                if !changes.adds_encryption(row) {
                    return Ok(());
                }
                profile = QueueProfile::clone(existing);
            } else if !is_new && row.options.encryption_enabled && changes.declines_encryption() {
                return Err(Fault::QueueNameExists.because("An encrypted queue with this name exists."));
            } else if !is_new && !may_adopt {
                return Err(Fault::AccessDenied
                    .because("A native queue has this name. Only an admin can make it an SQS queue."));
            }
            profile.modified_at_ms = now.timestamp_millis();
            changes.apply(&mut profile, row, is_new);
            row.profile.0 = Some(Arc::new(profile));
            Ok(())
        },
    );
    changed(change.await?)
}

/// SDKs of dynamic languages pass on numbers and booleans where the API has strings.
fn given_attributes(call: &Call) -> SqsResult<Vec<(&str, String)>> {
    call.params().members("Attributes", |value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    })
}

fn check_key(call: &Call, changes: &Changes) -> SqsResult<()> {
    if changes.asks_for_encryption() && !call.state.broker()?.sqs().profiles.can_encrypt {
        let why = "This broker cannot encrypt the queue. Start it with REGENT_ENCRYPTION_KEY, or omit the encryption attributes.";
        return Err(Fault::InvalidAttributeValue.because(why));
    }
    Ok(())
}

async fn check_dead_letter_queue(call: &Call, source: &str, changes: &Changes, is_fifo: bool) -> SqsResult<()> {
    let Some(name) = &changes.dead_letter_queue else { return Ok(()) };
    let why = match call.find(name).await? {
        Some(target) if !super::attributes::allows_redrive(&target.profile, source) => {
            "The RedriveAllowPolicy of the dead-letter queue does not allow this queue."
        }
        Some(target) if target.profile.fifo == is_fifo => return Ok(()),
        Some(_) => "The dead-letter queue must be of the same type as its source.",
        None => "The dead-letter queue does not exist.",
    };
    Err(invalid_value("RedrivePolicy", name, why))
}

pub async fn url(call: &Call) -> SqsResult<Output> {
    let name = call.params().required("QueueName")?;
    call.find(name).await?.ok_or_else(no_queue)?;
    Ok(Output::of("QueueUrl", call.url(name)))
}

pub async fn list(call: &Call) -> SqsResult<Output> {
    let prefix = call.params().text("QueueNamePrefix")?.unwrap_or_default();
    // No name has this character, and PostgreSQL would reject it.
    if prefix.contains('\0') {
        return Ok(Output::default());
    }
    let (urls, next) = page(call, prefix, None).await?;
    Ok(Output::of("QueueUrls", urls).with("NextToken", next))
}

pub async fn list_sources(call: &Call) -> SqsResult<Output> {
    let queue = call.queue().await?;
    let (urls, next) = page(call, "", Some(&queue.row.name)).await?;
    let mut output = Output::default();
    // This is the only list that Amazon returns even if it is empty.
    output.0.insert("queueUrls".to_owned(), urls.into());
    Ok(output.with("NextToken", next))
}

/// Returns one page of queue URLs, and the token for the next page.
async fn page(call: &Call, prefix: &str, dead_letter_queue: Option<&str>) -> SqsResult<(Vec<String>, Option<String>)> {
    let asked = call.params().number("MaxResults", 1..=LISTED_MAX)?;
    let token = call.params().text("NextToken")?.unwrap_or_default();
    let after = URL_SAFE_NO_PAD.decode(token).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let after = after.filter(|name| !name.contains('\0')).ok_or_else(|| invalid("Invalid NextToken value."))?;
    let count = asked.unwrap_or(LISTED_MAX);
    let filter = ProfileFilter { prefix, after: &after, dead_letter_queue, limit: i64::from(count) + 1 };
    let mut names = call.state.broker()?.sqs().profiles.queue_names(call.identity.tenant, filter).await?;
    let has_more = asked.is_some() && names.len() > count as usize;
    names.truncate(count as usize);
    let next = names.last().filter(|_| has_more).map(|name| URL_SAFE_NO_PAD.encode(name));
    // An import can give a queue a name that SQS does not allow.
    Ok((names.iter().filter(|name| is_queue_name(name)).map(|name| call.url(name)).collect(), next))
}

pub async fn get_attributes(call: &Call) -> SqsResult<Output> {
    let queue = call.queue().await?;
    let names = call.params().list("AttributeNames", Value::as_str)?;
    let mut all = vec![
        ("QueueArn", Some(arn(&call.state, &queue.row.name))),
        ("CreatedTimestamp", Some(queue.row.created_at.timestamp().to_string())),
        ("LastModifiedTimestamp", Some((queue.profile.modified_at_ms / 1000).to_string())),
    ];
    all.extend(attributes::settable(&queue.profile, &queue.row));
    for name in &names {
        if *name != "All" && !COUNTS.contains(name) && !all.iter().any(|(known, _)| known == name) {
            return Err(attributes::unknown(name));
        }
    }
    let is_asked = |name: &str| names.iter().any(|asked| *asked == "All" || *asked == name);
    if COUNTS.into_iter().any(is_asked) {
        let counts = call.state.broker()?.sqs().messages.count(&queue.row).await?;
        let counts = [counts.visible, counts.hidden, counts.delayed].map(|count| Some(count.to_string()));
        all.extend(COUNTS.into_iter().zip(counts));
    }
    all.retain(|(name, value)| value.is_some() && is_asked(name));
    Ok(Output::of("Attributes", Value::from_iter(all)))
}

pub async fn set_attributes(call: &Call) -> SqsResult<()> {
    let queue = call.queue().await?;
    call.params().get("Attributes").ok_or_else(|| missing("Attributes"))?;
    let changes = Changes::parse(&given_attributes(call)?, queue.profile.fifo)?;
    check_key(call, &changes)?;
    check_dead_letter_queue(call, &queue.row.name, &changes, queue.profile.fifo).await?;
    call.edit(&queue, move |profile, row, _| {
        changes.apply(profile, row, false);
        Ok(())
    })
    .await
}

pub async fn purge(call: &Call) -> SqsResult<()> {
    let queue = call.queue().await?;
    call.edit(&queue, |profile, row, now| match profile.purged_at_ms {
        // A time in the future, from a wrong clock, holds nothing back.
        Some(at) if (0..PURGE_INTERVAL_MS).contains(&now.saturating_sub(at)) => {
            let why = format!("Only one PurgeQueue operation on {} is allowed every 60 seconds.", row.name);
            Err(Fault::PurgeQueueInProgress.because(why))
        }
        _ => {
            profile.purged_at_ms = Some(now);
            Ok(())
        }
    })
    .await?;
    let purged = call.state.broker()?.eraser().empty_queue(queue.row.qualified_name()).await;
    if purged.is_err() {
        // Let the client repeat the purge without waiting.
        call.edit(&queue, |profile, _, _| {
            profile.purged_at_ms = None;
            Ok(())
        })
        .await?;
    }
    purged?.map(drop).ok_or_else(no_queue)
}

pub async fn delete(call: &Call) -> SqsResult<()> {
    let queue = call.queue().await?;
    if call.state.broker()?.queue_admin().delete(queue.row.qualified_name()).await? { Ok(()) } else { Err(no_queue()) }
}
