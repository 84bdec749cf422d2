//! The page `/console/messages`, which lists recent messages or searches them by id or payload text.

use std::sync::Arc;

use chrono::{DurationRound, TimeDelta, Utc};
use maud::{Html, html};

use super::frame::{PageQuery, PageResult, Tab, Visitor};
use super::group::parse_local_time;
use super::page::Page;
use super::payload;
use super::queues::{choice, page_offset};
use super::text::{
    State as Health, bytes, count, counted, duration, escaped, link, replay_of, search_box, seconds_since, time,
};
use crate::broker::messages::headers::original_transaction_id;
use crate::broker::reports::console::MessageList;
use crate::broker::reports::inspect::log::WrittenFilter;
use crate::broker::reports::inspect::messages::{ListedMessage, MessageFilter, MessageStatus, SKIP_MAX};
use crate::broker::reports::inspect::search::Search;
use crate::http::error::ApiError;
use crate::http::inspect::search::{read_resume, write_resume};
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;
use crate::ids::IdSpace;

pub const ROUTES: &[Route] = &[route!(get "/console/messages" ReadOnly Tenant "Find messages" => show).page()];

const MESSAGES_MAX: usize = 50;
const PERIODS: [(&str, &str, i64); 4] =
    [("", "Last hour", 1), ("24h", "Last 24 hours", 24), ("7d", "Last 7 days", 168), ("all", "Any time", 876_000)];
const STATES: [(&str, &str); 5] = [
    ("", "Any status"),
    ("pending", "Pending"),
    ("processing", "Processing"),
    ("completed", "Consumed by all groups"),
    ("dead_letter", "Dead-lettered"),
];

/// The health state and the label that the console shows for a message status.
pub fn state_of(status: MessageStatus) -> (Health, &'static str) {
    match status {
        MessageStatus::DeadLetter => (Health::Bad, "dead letter"),
        MessageStatus::Completed => (Health::Ok, "consumed"),
        MessageStatus::Processing => (Health::Warn, "processing"),
        MessageStatus::Pending => (Health::Unknown, "pending"),
    }
}

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let field = |key: &str| query.text(key).unwrap_or_default();
    let (found, is_search) = messages_of(&state, &visitor, &query).await?;
    let address = |key: &str, value: &str| {
        let kept = ["text", "id", "queue", "partition", "status", "since", "at", "zone"].map(|key| (key, field(key)));
        link("messages", &[&kept[..], &[(key, value)]].concat())
    };
    let (ids, from, status) = (state.broker()?.ids(), page_offset(&query), MessageStatus::of_name(field("status")));
    let rows = found.iter().flat_map(|found| &found.messages);
    let rows: Vec<_> = rows.filter(|(message, _)| status.is_none_or(|status| status == message.status)).collect();
    let (shown, page) = (rows.len() as i64, MESSAGES_MAX as i64);
    let body = html! {
        form.filters data-state {
            span.find { (search_box(field("text"), "Search by id or payload text")) }
            input type="text" name="queue" value=(field("queue")) placeholder="Queue" aria-label="Queue";
            input type="text" name="partition" value=(field("partition")) placeholder="Partition" aria-label="Partition";
            @if query.text("id").is_some() { input type="text" name="id" value=(field("id")) placeholder="Exact id" aria-label="Exact id"; }
            (choice("status", "Status", field("status"), &STATES))
            (choice("since", "Time range", field("since"), &PERIODS.map(|(value, shown, _)| (value, shown))))
            label { "or one hour starting at " input type="datetime-local" name="at" value=(field("at")); }
            input type="hidden" name="zone" value=(field("zone")) data-zone;
            label { input type="checkbox" name="follow" value="1" checked[!field("follow").is_empty()]; " Follow new messages" }
            noscript { button { "Search" } }
        }
        details.switches #lookup {
            summary { "Look up one message by its transaction id" }
            form.acts method="get" action="message" data-leaves {
                input type="text" name="queue" value=(field("queue")) placeholder="Queue" aria-label="Queue of the message" required;
                input type="text" name="partition" value=(field("partition")) placeholder="Default partition" aria-label="Partition of the message";
                input type="text" name="id" placeholder="Transaction id" aria-label="Transaction id" required;
                button { "Look up" }
            }
        }
        section.table.first {
            table {
                thead { tr { th { "Pushed at" } th.fill { "Message" } th.r2 { "Queue/partition" } th.r3 { "Status" } th.n.r3 { "Size" } } }
                tbody #messages data-live { @for (message, size) in &rows { (row(&visitor, message, *size, ids)) } }
            }
        }
        p.more #pages data-live {
            @match &found {
                None => span data-soon { "Searching messages…" },
                Some(found) if is_search => {
                    "Found " (count(shown)) " of " (counted(found.scanned, "message")) " searched. Results are sorted by queue, partition and offset. "
                    @match &found.next {
                        Some(next) => { a href=(address("after", &write_resume(next))) { "Continue searching" } ", or narrow the search to one queue or a shorter time range." }
                        None => "No more results in this time range.",
                    }
                }
                Some(found) => {
                    "Showing messages " (count(from + shown.min(1))) " to " (count(from + shown)) ", newest first. "
                    @if found.is_cut { "There was too much data to scan, so some messages may be missing from this list. Filter by queue to scan less. " }
                    @if from > 0 { a href=(address("from", &(from - page).max(0).to_string())) { "Newer messages" } " " }
                    @if shown == page { a href=(address("from", &(from + page).to_string())) { "Older messages" } }
                }
            }
        }
    };
    Page::new(Tab::Messages, "Messages", body).show(&state, &visitor).await
}

/// Loads the messages to show, or `None` if the query is still running. The boolean is true for the results of a
/// search, and false for a plain list of the newest messages.
async fn messages_of(
    state: &AppState,
    visitor: &Visitor,
    query: &Query,
) -> PageResult<(Option<Arc<MessageList>>, bool)> {
    let (console, tenant, now) = (state.broker()?.console(), visitor.caller.tenant, Utc::now());
    let name = |key| Ok::<_, ApiError>(query.name(key)?.map(str::to_owned));
    let hours = PERIODS.iter().find(|(name, ..)| Some(*name) == query.text("since")).map_or(1, |(.., hours)| *hours);
    let zone = query.integer("zone").unwrap_or_default().unwrap_or(0).clamp(-1_440, 1_440);
    let (from, at) = (now - TimeDelta::hours(hours), query.text("at").and_then(|at| parse_local_time(at, zone)));
    if ["text", "id", "at", "after"].iter().all(|key| query.text(key).is_none()) {
        let filter = MessageFilter {
            tenant,
            queue: name("queue")?,
            partition: name("partition")?,
            namespace: None,
            task: None,
            status: query.text("status").and_then(MessageStatus::of_name),
            from,
            // End the range in the future, because messages are dated by the database's clock, which may be ahead.
            to: now + TimeDelta::days(1),
            limit: MESSAGES_MAX,
            offset: usize::try_from(page_offset(query)).unwrap_or(0).min(SKIP_MAX),
        };
        let newest = console.messages(&filter).await?;
        // The query above covers only recent messages, whose deduplication hashes are still stored. If it found
        // nothing, fall through to the search, which also covers older messages.
        if filter.offset > 0
            || filter.status.is_some()
            || newest.as_ref().is_none_or(|newest| !newest.messages.is_empty())
        {
            return Ok((newest, false));
        }
    }
    // Round the start time down to ten minutes, so that a repeated search can use the cached result.
    let since = at.unwrap_or(from.duration_trunc(TimeDelta::minutes(10)).unwrap_or(from));
    let search = Search {
        written: WrittenFilter { tenant, queue: name("queue")?, partition: name("partition")?, since },
        to: at.map(|at| at + TimeDelta::hours(1)),
        transaction: name("id")?,
        text: query.name("text")?.map(|text| text.trim().to_owned()),
        skips_payloads: !visitor.rights.sees_payloads,
        after: query.text("after").map(read_resume).transpose()?,
        limit: MESSAGES_MAX,
    };
    Ok((console.search(&search).await?, true))
}

fn row(visitor: &Visitor, message: &ListedMessage, size: Option<usize>, ids: IdSpace) -> Html {
    let (place, partition) = (&message.place, ids.partition(message.place.partition).to_string());
    let (state, status_text) = state_of(message.status);
    let data = message.frame.as_ref().and_then(|frame| frame.payload.as_deref());
    html! {
        tr id={ "m-" (message.place.partition.0) "-" (message.offset.0) } {
            td { (time(message.created_at, if seconds_since(message.created_at) < 43_200.0 { "second" } else { "day" })) }
            td.fill {
                @match &message.frame {
                    Some(frame) => {
                        a.cut title=(frame.transaction_id) href={ "message?partition=" (partition) "&id=" (escaped(&frame.transaction_id)) "&offset=" (message.offset.0) } { (frame.transaction_id) }
                        (replay_of(frame.headers.as_deref().and_then(original_transaction_id).as_deref()))
                        span.dim.brief { (place.queue_name) "/" (place.partition_name) }
                        span.cut.dim.mono { @match data { Some(data) => (visitor.rights.payload(|| html! { (payload::start(data, 160)) })), None => "no payload", } }
                    }
                    None => span.dim { "This message was pushed " (duration(seconds_since(message.created_at))) " ago and has since been deleted" },
                }
            }
            td.r2 { a.cut.narrow title=(place.partition_name) href=(link("queue", &[("name", &place.queue_name), ("text", &place.partition_name)])) { (place.queue_name) "/" (place.partition_name) } }
            td.r3 { span class={ "state " (state.into_str()) } { (status_text) } }
            td.n.r3 { @match size { Some(size) => (bytes(size as i64)), None => span.none { "–" }, } }
        }
    }
}
