//! Lets a console user pop and ack messages by hand. It always uses [`TEST_GROUP`], so real groups are never affected.

use std::time::Duration;

use chrono::{TimeDelta, Utc};
use maud::{Html, html};

use super::View;
use crate::broker::Broker;
use crate::broker::ack::resolve::decision::AckStatus;
use crate::broker::ack::{AckError, AckItem, AckTarget, Acked, PresentedLease};
use crate::broker::admin::maintenance::Mode;
use crate::broker::catalog::groups::Subscription;
use crate::broker::concurrency::memory::Held;
use crate::broker::error::BrokerResult;
use crate::broker::messages::headers;
use crate::broker::pop::{Delegated, PopCall, PopRequest, Scope, Sizes};
use crate::broker::reports::inspect::messages::MessageDetail;
use crate::http::console::forms::{Control, outcome, required, submitted};
use crate::http::console::frame::{PageResult, Visitor};
use crate::http::console::payload;
use crate::http::console::problems::TEST_GROUP;
use crate::http::console::queue::queue_not_found;
use crate::http::console::text::{State as Health, duration, link, time};
use crate::http::error::{ApiError, ApiResult};
use crate::http::json::instant;
use crate::http::request::body::CommandBody;
use crate::http::request::caller::Credential;
use crate::http::request::extract::Query;
use crate::http::state::AppState;
use crate::ids::{Offset, TenantId, TransactionHash};

/// The lease time for messages that a user pops in the console. It leaves time to read the message, but does not block
/// the partition for long if the user leaves the page.
const LEASE_SECONDS: i64 = 120;
/// By default, the console's test consumer starts with the messages that were pushed within this period.
const RECENT: TimeDelta = TimeDelta::minutes(15);
const STARTS: &[(&str, &str)] =
    &[("recent", "Messages of the last 15 minutes"), ("oldest", "The oldest stored message")];
/// The URL and form parameters that carry the fields of a [`Received`] message.
const PARAMETERS: [&str; 4] = ["partitionId", "message", "offset", "lease"];

/// A message that the test consumer has leased. Its fields are kept in the page's URL, so that they survive a reload.
pub(super) struct Received {
    partition: String,
    id: String,
    offset: String,
    lease: String,
}

impl Received {
    pub(super) fn read(query: &Query) -> ApiResult<Option<Received>> {
        let [partition, id, offset, lease] = PARAMETERS.map(|key| query.name(key).map(|text| text.map(str::to_owned)));
        Ok(match (partition?, id?, offset?, lease?) {
            (Some(partition), Some(id), Some(offset), Some(lease)) => Some(Received { partition, id, offset, lease }),
            _ => None,
        })
    }

    pub(super) fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        PARAMETERS.into_iter().zip([&self.partition, &self.id, &self.offset, &self.lease].map(String::as_str))
    }

    fn address(&self) -> String {
        link("message", &[("partition", &self.partition), ("id", &self.id), ("offset", &self.offset)])
    }

    async fn find(&self, broker: &Broker, tenant: TenantId) -> BrokerResult<Option<MessageDetail>> {
        broker.inspection().message(tenant, &self.partition, &self.id, self.offset.parse().ok().map(Offset)).await
    }
}

/// Whether the console's test consumer group exists on a queue, and whether other groups do.
#[derive(Clone, Copy)]
pub(super) struct Standing {
    pub is_registered: bool,
    /// True if the queue has no consumer groups apart from the console's test consumer.
    pub is_alone: bool,
}

pub async fn consume(state: AppState, visitor: Visitor, credential: Credential, body: CommandBody) -> PageResult {
    let (form, broker, tenant) = (submitted(&body)?, state.broker()?, visitor.caller.tenant);
    let mut view = View { queue: required(&form, "name")?, ..View::default() };
    let Some(queue) = broker.console().queue(visitor.caller.queue(view.queue)).await? else {
        return queue_not_found(&state, &visitor, view.queue).await;
    };
    let (health, text) = match (required(&form, "act")?, Received::read(&form)?) {
        ("receive", _) if queue.is_paused_for(TEST_GROUP) || broker.maintenance().is_on(Mode::Pop) => {
            (Health::Warn, html! { "No message was received, because delivery from this queue is paused." })
        }
        ("receive", _) => match receive(broker, &visitor, &credential, &form).await? {
            Some((received, attempt)) => {
                view.received = Some(received);
                (Health::Ok, html! { "The test consumer received a message (delivery attempt " (attempt) ")." })
            }
            None => (
                Health::Unknown,
                html! {
                    "No message is available for the test consumer. The queue's options may be delaying delivery. If you received a test message and did not acknowledge it, "
                    @if queue.options.ordered { "its partition" } @else { "it" } " stays leased for up to "
                    (duration(LEASE_SECONDS as f64)) "."
                },
            ),
        },
        ("remove", _) => {
            broker.group_admin().delete(tenant, TEST_GROUP, Some(view.queue), true).await?;
            (Health::Ok, html! { "The test consumer was removed from this queue." })
        }
        (status @ ("completed" | "failed" | "dlq"), Some(received)) => {
            let status = AckStatus::from_text(status);
            let item = AckItem {
                target: AckTarget::parse(&received.partition),
                lease: PresentedLease::parse(&received.lease),
                transaction: Some(TransactionHash::of(&received.id)),
                offset: None,
                status,
                reason: form.name("error")?.filter(|_| status != AckStatus::Completed).map(Into::into),
                delay: None,
                limit: Default::default(),
                keeps_lease: false,
                has_started: None,
                is_probe: false,
            };
            let result =
                broker.acks().ack(tenant, credential.sub(), TEST_GROUP, vec![item], body.held.clone()).await.pop();
            let result = result.map_or(Err(AckError::Unresolvable), |answer| answer.outcome);
            describe_ack(broker, tenant, &received, status, result).await?
        }
        _ => return Err(ApiError::BadRequest("Receive a message before you acknowledge it.".to_owned()).into()),
    };
    broker.console().forget();
    view.notice = outcome(health, &text);
    view.page(&state, &visitor).await
}

/// Pops one message as the console's test consumer. Returns the message and its delivery attempt number.
async fn receive(
    broker: &Broker,
    visitor: &Visitor,
    credential: &Credential,
    form: &Query,
) -> ApiResult<Option<(Received, i32)>> {
    let from = (form.text("start") != Some("oldest")).then(|| instant(Utc::now() - RECENT));
    let mut call = Box::new(PopCall::new(PopRequest {
        receive: None,
        scope: Scope::Queue(visitor.caller.queue(required(form, "name")?).to_owned()),
        group: TEST_GROUP.to_owned(),
        by: credential.sub().map(Into::into),
        is_restricted: false,
        sizes: Sizes { batch: 1, partitions: None },
        delegated: Delegated::default(),
        auto_ack: false,
        wait: false,
        timeout: Duration::ZERO,
        lease_seconds: Some(LEASE_SECONDS),
        subscription: Subscription { mode: Some("all".to_owned()), from },
        conflation: None,
        filter: None,
        wants_details: false,
        fallback_deliveries_max: 0,
        low_priority_batch: None,
        worker: Default::default(),
    }));
    let Some(answer) = Box::pin(broker.pop(&mut call)).await?.and_then(|popped| popped.delivery) else {
        return Ok(None);
    };
    let received = answer.delivered.first().and_then(|part| {
        let frame = part.runs.first()?.messages().next()?;
        let received = Received {
            partition: broker.ids().partition(part.span.claimed.partition).to_string(),
            id: frame.transaction_id.map_or_else(|| frame.id.to_string(), str::to_owned),
            offset: part.end?.0.to_string(),
            lease: answer.lease?.to_string(),
        };
        Some((received, part.span.claimed.attempt))
    });
    answer.leases.sent();
    Ok(received)
}

async fn describe_ack(
    broker: &Broker,
    tenant: TenantId,
    received: &Received,
    status: AckStatus,
    result: Result<Acked, AckError>,
) -> BrokerResult<(Health, Html)> {
    Ok(match result {
        Ok(Acked::Done { dlq: true }) => (
            Health::Bad,
            html! {
                "The message failed and is now a dead letter. " a href=(received.address()) { "View and replay the dead letter" }
            },
        ),
        Ok(_) if status == AckStatus::Completed => (Health::Ok, html! { "The message was completed." }),
        Ok(_) => {
            let is_pending = received.find(broker, tenant).await?.is_some_and(|MessageDetail { message, .. }| {
                message.cursors.iter().any(|cursor| cursor.group == TEST_GROUP && !cursor.has_finished(message.offset))
            });
            if is_pending {
                (Health::Warn, html! { "The message failed and will be retried. Receive it again to continue." })
            } else {
                (Health::Bad, html! { "The message failed and was dropped, because this queue keeps no dead letters." })
            }
        }
        Err(AckError::InvalidLease) => (
            Health::Warn,
            html! { "The ack was rejected, because the message was already acknowledged or its lease has expired." },
        ),
        Err(error) => (Health::Bad, html! { "The ack was rejected: " (error.to_string()) "." }),
    })
}

/// Renders the form that pops and acks test messages. Also returns the memory reservation for the displayed message.
pub(super) async fn panel(
    state: &AppState,
    visitor: &Visitor,
    view: &View<'_>,
    standing: Standing,
) -> PageResult<(Html, Option<Held>)> {
    let detail = match &view.received {
        Some(received) => received.find(state.broker()?, visitor.caller.tenant).await?,
        None => None,
    };
    let leased = detail.as_ref().and_then(|MessageDetail { message, .. }| {
        let cursor = message.cursors.iter().find(|cursor| cursor.group == TEST_GROUP)?;
        let until = cursor.leased_until(message.offset)?;
        Some((view.received.as_ref()?, message, until))
    });
    let field =
        |name, label: &str, control, value, about| view.errors.field(name, &html! { (label) }, control, value, about);
    let panel = html! {
        form.panel #consumer method="post" action="test-consumer" {
            h2 { "Test consumer" }
            p { "The test consumer is a separate consumer group, " code { (TEST_GROUP) } ". It never takes a message away from another group." }
            (view.hidden_fields())
            @if let Some((received, message, until)) = leased {
                div #received {
                    p {
                        a href=(received.address()) { (received.id) }
                        span.dim { " from partition " (message.place.partition_name) ", leased until " (time(until, "second")) }
                    }
                    @if let Some(frame) = &message.frame {
                        (visitor.rights.payload(|| html! {
                            (payload::raw(frame.payload.as_deref().unwrap_or_default()))
                            div.tree { @for (name, value) in frame.headers.as_deref().into_iter().flat_map(headers::entries) { div { (name) i { ":" } " " (value) } } }
                        }))
                    }
                }
                // Pressing Enter in a text field triggers the form's first button, so "Complete" must not come first.
                (field("error", "Error message", Control::Line, "Failed on purpose in the console", "If you fail the message and it becomes a dead letter, this text is stored as its error message."))
                div.acts {
                    button name="act" value="failed" { "Fail and retry" }
                    button name="act" value="dlq" { "Fail permanently" }
                    button.go name="act" value="completed" { "Complete" }
                }
            } @else {
                @if !standing.is_registered {
                    (field("start", "Start from", Control::Choice(STARTS), if standing.is_alone { "oldest" } else { "recent" },
                        "Messages that the test consumer has not completed count toward the queue's backlog, so remove the test consumer when you are done."))
                }
                div.acts {
                    button.go name="act" value="receive" { "Receive a message" }
                    @if standing.is_registered { button name="act" value="remove" { "Remove test consumer" } }
                }
            }
        }
    };
    Ok((panel, detail.map(|detail| detail.held)))
}
