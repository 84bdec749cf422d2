//! `GET /console/messages`: the newest of a queue, of a partition, of a time; or those with one transaction id.

use axum::extract::{RawQuery, State};
use chrono::{DateTime, TimeDelta, Utc};
use maud::{Markup, html};

use super::frame::{Page, PageError, Shown, Tab, Visitor};
use super::payload;
use super::queues::{choice, first_of};
use super::text::{State as Health, bytes, count, duration, escaped, link, seconds_since, time};
use crate::broker::concurrency::memory::Held;
use crate::broker::inspect::messages::{ListedMessage, MessageFilter, MessageStatus, SKIP_MAX};
use crate::http::error::ApiError;
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;
use crate::ids::IdSpace;

/// Its routes.
pub const ROUTES: &[Route] = &[route!(get "/console/messages" ReadOnly Tenant "Find messages" => show).page()];

/// Messages of one page.
const MESSAGES_MAX: usize = 50;
/// Partitions whose messages of one id are shown.
const FOUND_MAX: usize = 20;
const PERIODS: [(&str, &str, i64); 4] =
    [("", "Last hour", 1), ("24h", "Last 24 hours", 24), ("7d", "Last 7 days", 168), ("all", "Any time", 876_000)];
const STATES: [(&str, &str); 5] = [
    ("", "In any state"),
    ("pending", "Waiting"),
    ("processing", "Being worked on"),
    ("completed", "Read by all"),
    ("dead_letter", "Dead letters"),
];

/// How a message fares, with a word.
pub fn state_of(status: MessageStatus) -> (Health, &'static str) {
    match status {
        MessageStatus::DeadLetter => (Health::Bad, "dead letter"),
        MessageStatus::Completed => (Health::Ok, "read"),
        MessageStatus::Processing => (Health::Warn, "being worked on"),
        MessageStatus::Pending => (Health::Unknown, "waiting"),
    }
}

/// Some messages with their memory, and what to say below them.
struct Found {
    messages: Vec<ListedMessage>,
    held: Vec<Held>,
    is_cut: bool,
}

/// `GET /console/messages`.
pub async fn show(State(state): State<AppState>, visitor: Visitor, RawQuery(raw): RawQuery) -> Shown {
    let query = Query::parse(raw.as_deref())?;
    let text = |key: &str| Ok::<_, ApiError>(query.name(key)?.unwrap_or_default());
    let (queue, partition, id) = (text("queue")?, text("partition")?, text("id")?);
    let (status, period, from) = (text("status")?, text("since")?, first_of(&query));
    let hours = PERIODS.iter().find(|(name, ..)| *name == period).map_or(1, |(.., hours)| *hours);
    let since = Utc::now() - TimeDelta::hours(hours);
    let from = usize::try_from(from).unwrap_or(0).min(SKIP_MAX);
    let given = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    let found = if id.is_empty() {
        let filter = MessageFilter {
            tenant: visitor.caller.tenant,
            queue: given(queue),
            partition: given(partition),
            namespace: None,
            task: None,
            status: MessageStatus::of_name(status),
            from: since,
            // What is newer than this broker's clock, which may be behind the database's.
            to: Utc::now() + TimeDelta::days(1),
            limit: MESSAGES_MAX,
            offset: from,
        };
        let page = state.broker()?.inspection().list_messages(&filter).await?;
        Found { messages: page.messages, held: page.held.into_iter().collect(), is_cut: page.is_cut }
    } else {
        with_id(&state, &visitor, given(queue).as_deref(), id, since).await?
    };
    let ids = state.broker()?.ids();
    let address = |from: usize| {
        let from = from.to_string();
        link(
            "messages",
            &[("queue", queue), ("partition", partition), ("status", status), ("since", period), ("from", &from)],
        )
    };
    let shown = found.messages.len();
    let body = html! {
        form.filters data-state {
            span.find {
                input type="search" name="id" value=(id) placeholder="Transaction id" aria-label="Transaction id";
                kbd { "/" }
            }
            input type="text" name="queue" value=(queue) placeholder="Queue" aria-label="Queue";
            input type="text" name="partition" value=(partition) placeholder="Partition" aria-label="Partition";
            (choice("status", "State", status, &STATES))
            (choice("since", "Period", period, &PERIODS.map(|(value, shown, _)| (value, shown))))
            noscript { button { "Find" } }
        }
        section.table.first {
            table {
                thead { tr { th { "Pushed" } th.fill { "Message" } th.r2 { "Queue, partition" } th.r3 { "State" } th.n.r3 { "Size" } } }
                tbody #messages data-live { @for message in &found.messages { (row(&visitor, message, ids)) } }
            }
        }
        p.more #pages data-live {
            @if shown == 0 && found.is_cut { "None was found among those that were looked at; there may be others. Name a queue." }
            @else if shown == 0 && !id.is_empty() { "No message of this time has the transaction id " b { (id) } ". Names are exact: capitals count." }
            @else if shown == 0 { "No message of this time matches." }
            @else if !id.is_empty() { "All that were found." }
            @else {
                (count(from as i64 + 1)) " to " (count((from + shown) as i64)) ", the newest first. "
                @if from > 0 { a href=(address(from.saturating_sub(MESSAGES_MAX))) { "Newer" } " " }
                @if shown == MESSAGES_MAX { a href=(address(from + MESSAGES_MAX)) { "Older" } }
            }
        }
    };
    Page::new(Tab::Messages, "Messages", body).show(&state, &visitor).await
}

/// Messages with this transaction id: there may be one per partition, or more where the id was used again.
async fn with_id(
    state: &AppState,
    visitor: &Visitor,
    queue: Option<&str>,
    id: &str,
    since: DateTime<Utc>,
) -> Result<Found, PageError> {
    let (broker, tenant) = (state.broker()?, visitor.caller.tenant);
    let (partitions, is_cut) = broker.console().partitions_with(tenant, queue, id, since).await?;
    let mut found = Found { messages: Vec::new(), held: Vec::new(), is_cut: is_cut || partitions.len() > FOUND_MAX };
    for partition in partitions.into_iter().take(FOUND_MAX) {
        let partition = broker.ids().partition(partition).to_string();
        if let Some(detail) = broker.inspection().message(tenant, &partition, id, None).await? {
            found.messages.push(detail.message);
            found.held.push(detail.held);
        }
    }
    found.messages.sort_by_key(|message| std::cmp::Reverse(message.created_at));
    Ok(found)
}

fn row(visitor: &Visitor, message: &ListedMessage, ids: IdSpace) -> Markup {
    let (place, partition) = (&message.place, ids.partition(message.place.partition).to_string());
    let (state, word) = state_of(message.status);
    let data = message.frame.as_ref().and_then(|frame| frame.payload.as_deref());
    html! {
        tr id={ "m-" (message.place.partition.0) "-" (message.offset.0) } {
            td { (time(message.created_at, if seconds_since(message.created_at) < 43_200.0 { "second" } else { "day" })) }
            td.fill {
                @match &message.frame {
                    Some(frame) => {
                        a.cut title=(frame.transaction_id) href={ "message?partition=" (partition) "&id=" (escaped(&frame.transaction_id)) } { (frame.transaction_id) }
                        span.cut.dim.mono { @match data { Some(data) => (visitor.rights.payload(|| html! { (payload::start(data, 160)) })), None => "no payload", } }
                    }
                    None => span.dim { "Deleted " (duration(seconds_since(message.created_at))) " after its push; its id is still known" },
                }
            }
            td.r2 { a.cut.narrow title=(place.partition_name) href=(link("queue", &[("name", &place.queue_name), ("text", &place.partition_name)])) { (place.queue_name) "/" (place.partition_name) } }
            td.r3 { span class={ "state " (state.class()) } { (word) } }
            td.n.r3 { @match data { Some(data) => (bytes(data.len() as i64)), None => span.none { "–" }, } }
        }
    }
}
