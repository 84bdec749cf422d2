//! The page `/console/message`: the content of one message, and its delivery status in each consumer group.

mod copy;
mod letter;
mod replays;

use axum::extract::RawQuery;
use axum::http::StatusCode;
use chrono::{DateTime, Utc};
use maud::{Html, html};
use serde_json::value::RawValue;
use uuid::Uuid;

use super::forms::outcome;
use super::frame::{PageResult, Tab, Visitor};
use super::messages::state_of;
use super::page::{Page, not_found};
use super::problems::{TEST_GROUP, group_name};
use super::text::{State as Health, bytes, count, counted, duration, link, time};
use super::{erasure, group_jobs, payload};
use crate::broker::ack::history::{EventKind, MessageEvent};
use crate::broker::dead_letters::{Deletion, Destination, LetterSelector, ReplayError, ReplayResult, Replayed};
use crate::broker::erasure::Extent;
use crate::broker::messages::headers;
use crate::broker::reports::console::GroupFailure;
use crate::broker::reports::inspect::messages::{ListedMessage, MessageDetail, MessageStatus, PartitionCursor};
use crate::broker::reports::inspect::traces::TraceRow;
use crate::broker::reports::jobs::{JobState, WaitCause};
use crate::http::error::{ApiError, ApiResult};
use crate::http::request::body::CommandBody;
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;
use crate::ids::{DEFAULT_PARTITION, Offset};
use copy::push_copy;
use replays::Replays;

pub const ROUTES: &[Route] = &[
    route!(get "/console/message" ReadOnly Tenant "Show a message" => show).page(),
    route!(post "/console/replay-letter" ReadWrite Tenant "Replay the dead letter of a message" => replay).page(),
    route!(post "/console/delete-letter" ReadWrite Tenant "Delete the dead letters of a message" => delete).page(),
    route!(post "/console/push-copy" ReadWrite Tenant "Push a copy of a message" => push_copy).page(),
];

#[derive(Clone)]
struct Selection {
    partition: String,
    id: String,
    offset: String,
    /// The dead letter to show or act on, because several groups can have one. By default, it is the newest.
    letter: Option<Uuid>,
    is_raw: bool,
    only_failed_group: bool,
}

impl Selection {
    fn read(raw: Option<&str>) -> ApiResult<Selection> {
        let query = Query::parse(raw)?;
        let name = |key: &str| Ok::<_, ApiError>(query.name(key)?.unwrap_or_default().to_owned());
        let is_raw = query.text("as") == Some("raw");
        let only_failed_group = query.boolean("onlyFailedGroup")?.unwrap_or(true);
        let (partition, id, offset) = (name("partition")?, name("id")?, name("offset")?);
        let letter = query.text("letter").map(str::parse).transpose();
        let letter = letter.map_err(|_| ApiError::BadRequest("The parameter letter must be a UUID.".to_owned()))?;
        Ok(Selection { partition, id, offset, letter, is_raw, only_failed_group })
    }

    fn at(&self) -> Option<Offset> {
        self.offset.parse().ok().map(Offset)
    }

    fn address(&self, shape: &str) -> String {
        let Selection { partition, id, offset, .. } = self;
        let letter = self.letter.map(|id| id.to_string()).unwrap_or_default();
        link("message", &[("partition", partition), ("id", id), ("offset", offset), ("letter", &letter), ("as", shape)])
    }
}

pub async fn show(state: AppState, visitor: Visitor, RawQuery(raw): RawQuery) -> PageResult {
    let (selection, query) = (Selection::read(raw.as_deref())?, Query::parse(raw.as_deref())?);
    // Together with a queue, the partition is given by its name.
    let Some(queue) = query.name("queue")? else { return page(&state, &visitor, &selection, None).await };
    let typed = [queue, query.name("partition")?.unwrap_or(DEFAULT_PARTITION), &selection.id];
    let response = look_up(&state, &visitor, typed, selection.clone()).await?;
    // Spaces around a name usually come from pasting, but can be part of it.
    let trimmed = typed.map(str::trim);
    if response.status() == StatusCode::NOT_FOUND && trimmed != typed {
        return look_up(&state, &visitor, trimmed, selection.clone()).await;
    }
    Ok(response)
}

async fn look_up(
    state: &AppState,
    visitor: &Visitor,
    [queue, name, id]: [&str; 3],
    mut selection: Selection,
) -> PageResult {
    let jobs = state.broker()?.jobs();
    id.clone_into(&mut selection.id);
    let response = match jobs.partition_id(visitor.caller.queue(queue), name).await? {
        Some(id) => {
            selection.partition = id;
            page(state, visitor, &selection, None).await?
        }
        None => {
            not_found(state, visitor, Tab::Messages, &format!("Partition {name} of queue {queue} not found")).await?
        }
    };
    if response.status() != StatusCode::NOT_FOUND {
        return Ok(response);
    }
    let unstored = jobs.find_unstored(visitor.caller.queue(queue), name, &selection.id, true).await?;
    let Some(why) = unstored.wait().or(unstored.doubt) else { return Ok(response) };
    let body = html! { p { "There is nothing to show yet, because " (why) "." } };
    Page { is_static: true, ..Page::new(Tab::Messages, selection.id, body) }.show(state, visitor).await
}

fn submitted_selection(body: &[u8]) -> ApiResult<Selection> {
    Selection::read(Some(std::str::from_utf8(body).map_err(ApiError::bad_body)?))
}

pub async fn replay(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let selection = submitted_selection(&body)?;
    let wanted = match selection.letter {
        Some(id) => LetterSelector::Id(id.to_string()),
        None => LetterSelector::Message(selection.partition.clone(), selection.id.clone()),
    };
    let notice = replay_letter(&state, &visitor, &wanted, selection.only_failed_group).await?;
    page(&state, &visitor, &selection, Some(notice)).await
}

/// Replays one dead letter, and returns the notice that reports the result.
pub(super) async fn replay_letter(
    state: &AppState,
    visitor: &Visitor,
    wanted: &LetterSelector,
    only_failed_group: bool,
) -> PageResult<Html> {
    if state.spool.maintenance() {
        return Ok(outcome(Health::Bad, &html! { "Dead letters cannot be replayed while push maintenance is on." }));
    }
    let letters = state.broker()?.dead_letters();
    let to = Destination { only_failed_group: Some(only_failed_group), ..Destination::default() };
    let notice = match letters.replay(visitor.caller.tenant, wanted, &to).await {
        Ok(replayed @ Replayed { result: ReplayResult::Moved { .. }, .. }) => outcome(
            Health::Ok,
            &html! {
                "The message was replayed into " (replayed.queue) "/" (replayed.partition) " with transaction id " code { (replayed.transaction_id) } "."
                @if only_failed_group { " It will be delivered only to " (group_name(&replayed.group_name)) "." }
                @if replayed.group_name == TEST_GROUP { " " a href=(link("test-queue", &[("name", &replayed.queue)])) { "Receive it with the test consumer" } }
            },
        ),
        Ok(Replayed { result: ReplayResult::Superseded, group_name: group, .. }) => outcome(
            Health::Warn,
            &html! {
                "The dead letter is superseded, so it was kept and not replayed. The group " (group_name(&group))
                " takes only a partition's newest message, and this partition has a later one."
            },
        ),
        Ok(_) => outcome(
            Health::Warn,
            &html! { "This dead letter had already been replayed, so no new message was pushed." },
        ),
        Err(ReplayError::Broker(error)) => return Err(error.into()),
        Err(error) => outcome(Health::Bad, &html! { "The dead letter could not be replayed: " (error.to_string()) }),
    };
    state.broker()?.console().forget();
    Ok(notice)
}

pub async fn delete(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let selection = submitted_selection(&body)?;
    let letters = state.broker()?.dead_letters();
    let deletion = match selection.letter {
        Some(id) if letters.delete_each(visitor.caller.tenant, &[id]).await? > 0 => Deletion::Done,
        Some(_) => Deletion::Absent,
        None => letters.delete(visitor.caller.tenant, &selection.partition, &selection.id).await?,
    };
    state.broker()?.console().forget();
    let notice = html! {
        p.note.outcome #outcome role="status" {
            @if deletion == Deletion::Done { span.state.ok { "The dead letter was deleted. The original message stays in the queue until retention removes it." } }
            @else if deletion == Deletion::SearchCut { span.state.warn { "Nothing was deleted: " (ReplayError::SearchCut.to_string()) "." } }
            @else if selection.letter.is_some() { span.state.warn { "Nothing was deleted, because this dead letter no longer exists." } }
            @else { span.state.warn { "Nothing was deleted, because this message has no dead letter." } }
        }
    };
    page(&state, &visitor, &selection, Some(notice)).await
}

async fn page(state: &AppState, visitor: &Visitor, selection: &Selection, notice: Option<Html>) -> PageResult {
    let (broker, tenant) = (state.broker()?, visitor.caller.tenant);
    let at = selection.at();
    let Some(detail) = broker.inspection().message(tenant, &selection.partition, &selection.id, at).await? else {
        let replays = Replays::of_expired(state, visitor, selection).await?;
        if notice.is_some() || replays.status().is_some() {
            let body = html! { (notice.unwrap_or_default()) @if replays.status().is_some() { p.more { "The original message is no longer stored." } (replays.sections(visitor)) } };
            let page = Page::new(Tab::Messages, selection.id.clone(), body);
            return Page { is_static: true, ..page }.show(state, visitor).await;
        }
        return not_found(state, visitor, Tab::Messages, &format!("Message {} not found", selection.id)).await;
    };
    let MessageDetail { message, dead, held, queue } = detail;
    let events = broker.history().of(message.place.partition, message.hash).await?;
    let (failures, chosen) = match dead {
        Some(_) => (
            broker.console().failures(&message).await?,
            broker.console().failure(tenant, &message, &selection.id, selection.letter).await?,
        ),
        None => (Vec::new(), None),
    };
    let jobs = broker.jobs().of_message(&queue, &message).await?;
    let waits = broker.jobs().waits_of(&queue, &message).await?;
    let traces = match selection.partition.parse() {
        Ok(partition) => broker.inspection().traces_of(tenant, partition, &selection.id).await?,
        Err(_) => Vec::new(),
    };
    let stored_headers = message.frame.as_ref().and_then(|frame| frame.headers.as_deref());
    let only_group = stored_headers.and_then(headers::only_group);
    let place = &message.place;
    let is_retrying =
        message.status == MessageStatus::Pending && jobs.iter().any(|job| job.row.state == JobState::Retrying);
    let replays = Replays::of(state, selection, &queue, &message).await?;
    let (health, status_text) = match replays.status() {
        Some(status) if message.status == MessageStatus::Completed => status,
        _ if is_retrying => (Health::Warn, "waiting for a retry"),
        _ => state_of(message.status),
    };
    let progress_of = |group: &str| {
        let job = jobs.iter().find(|job| job.row.group_name == group);
        let failure = failures.iter().find(|failure| failure.group_name == group);
        let is_other = |failure: &&GroupFailure| chosen.as_ref().is_none_or(|chosen| chosen.id != failure.id);
        Progress {
            failure,
            letter_link: failure.filter(is_other).map(|failure| letter::link(selection, failure)),
            details: job.map(|job| group_jobs::details(visitor, &place.queue_name, job)),
            is_new: job.is_some_and(|job| job.row.attempts == 0),
            waits_for: waits.get(group),
        }
    };
    let body = html! {
        (notice.unwrap_or_default())
        (facts(selection, &message))
        div.halves {
            section {
                div.bar { h2 { "Delivery status by consumer group" } }
                div #story data-live {
                    @if let Some(failure) = &chosen { (letter::section(selection, visitor, failure, &message)) }
                    (replays.sections(visitor))
                    @for cursor in message.cursors.iter().filter(|cursor| !replays.covers(&cursor.group)) { (group_section(visitor, cursor, &message, queue.options.ordered, only_group.as_deref(), &events, progress_of(&cursor.group))) }
                    @if message.cursors.iter().any(|cursor| cursor.has_finished(message.offset)) {
                        p.more { "A group moves past a message by completing it, skipping it or giving it up. A failure is shown until its dead letter is deleted or its replay is completed." }
                    }
                    @if message.cursors.is_empty() { p.more { "This queue has no consumer groups yet." } }
                    @if queue.history_seconds.is_none() && events.is_empty() {
                        p.more { "Delivery times and consumers are not recorded, because message history is turned off for " a href=(link("queue", &[("name", &queue.name)])) { "this queue" } "." }
                    }
                    (trace_events(visitor, &traces, message.created_at))
                }
            }
            (payload_section(visitor, selection, &message))
        }
    };
    let head = html! {
        h1 { a href="messages" { "Messages" } " " span.dim { "/" } " " (selection.id) }
        span class={ "state " (health.into_str()) } { (status_text) }
    };
    let mut page = Page::new(Tab::Messages, selection.id.clone(), body).with_heading(head);
    page.held = Some(held);
    page.show(state, visitor).await
}

fn facts(selection: &Selection, message: &ListedMessage) -> Html {
    let (frame, place) = (message.frame.as_ref(), &message.place);
    let data = frame.and_then(|frame| frame.payload.as_deref());
    let original = frame.and_then(|frame| frame.headers.as_deref()).and_then(headers::original_transaction_id);
    html! {
        dl.facts {
            div { dt { "Queue" } dd { a href=(link("queue", &[("name", &place.queue_name)])) { (place.queue_name) } } }
            div { dt { "Partition" } dd { a.cut.narrow title=(place.partition_name) href=(link("messages", &[("queue", &place.queue_name), ("partition", &place.partition_name), ("since", "7d")])) { (place.partition_name) } } }
            div { dt { "Offset" } dd { (count(message.offset.0)) } }
            @if let Some(id) = &original { div { dt { "Replay of" } dd { a.cut.narrow title=(id) href=(link("message", &[("partition", &selection.partition), ("id", id)])) { (id) } } } }
            div { dt { "Pushed at" } dd { (time(message.created_at, "exact")) } }
            @if let Some(by) = frame.and_then(|frame| frame.producer_sub.as_deref()) { div { dt { "Producer" } dd { (by) } } }
            @if let Some(data) = data { div { dt { "Size" } dd { (bytes(data.len() as i64)) } } }
            @if frame.is_some_and(|frame| frame.is_encrypted) { div { dt { "Encryption" } dd { "encrypted at rest" } } }
        }
    }
}

fn payload_section(visitor: &Visitor, selection: &Selection, message: &ListedMessage) -> Html {
    let (frame, place) = (message.frame.as_ref(), &message.place);
    let data = frame.and_then(|frame| frame.payload.as_deref());
    let stored_headers = frame.and_then(|frame| frame.headers.as_deref());
    let value: Option<&RawValue> =
        data.filter(|_| visitor.rights.sees_payloads).and_then(|data| serde_json::from_slice(data).ok());
    let view = |shape: &str, name: &str, is_now: bool| {
        html! { a href=(selection.address(shape)) aria-current=[is_now.then_some("true")] { (name) } }
    };
    html! {
        section {
            div.bar {
                h2 { "Payload" }
                nav.views aria-label="Payload view" { (view("", "Tree", !selection.is_raw)) (view("raw", "Raw", selection.is_raw)) }
                @if selection.is_raw { button.plain.end type="button" data-copy="raw" { "Copy" } }
            }
            @match (&value, data) {
                (Some(_), Some(data)) if selection.is_raw => (payload::raw(data)),
                (Some(_), Some(data)) => (payload::folded(data).unwrap_or_else(|| payload::raw(data))),
                (None, Some(_)) => p.more { (visitor.rights.payload(|| html! { "The payload is encrypted, and this broker does not have the key to decrypt it." })) },
                (_, None) => p.more { "The payload is empty or has been deleted." },
            }
            @if let Some(stored) = stored_headers {
                div.bar { h2 { "Headers" } }
                div.tree #headers { (visitor.rights.payload(|| html! { @for (name, value) in headers::entries(stored) { div { (name) i { ":" } " " (value) } } })) }
            }
            @if let Some(value) = value { (copy::form(visitor, selection, message, value)) }
            (erasure::button(visitor, &place.queue_name, Extent::Message(&place.partition_name, &selection.id)))
        }
    }
}

/// Says how many failures led to a dead letter. Its retry count omits the last failure, except for a timer, whose
/// message has no offset.
fn attempts(message: &ListedMessage, retries: i32, reason: &str) -> String {
    if reason.starts_with("maxDeliveries reached") {
        return "after too many deliveries without an ack".to_owned();
    }
    format!("after {}", counted(i64::from(retries) + i64::from(message.offset != Offset::NONE), "failure"))
}

/// What is known about a message in one group, beyond the group's cursor.
struct Progress<'a> {
    failure: Option<&'a GroupFailure>,
    /// Set if the page shows another dead letter than that of this failure.
    letter_link: Option<Html>,
    /// Set if the message is a job of the group.
    details: Option<Html>,
    /// Whether that job has never reached a consumer.
    is_new: bool,
    /// Why a message that is not yet a job waits.
    waits_for: Option<&'a WaitCause>,
}

/// Renders how far one consumer group has got with the message, judging by its cursor. Below that, it lists the
/// message's deliveries to the group and the group's acks, if they were recorded.
fn group_section(
    visitor: &Visitor,
    cursor: &PartitionCursor,
    message: &ListedMessage,
    is_ordered: bool,
    only_group: Option<&str>,
    events: &[MessageEvent],
    Progress { failure, letter_link, details: job, is_new, waits_for }: Progress<'_>,
) -> Html {
    let events = || events.iter().filter(|event| event.group_name == cursor.group);
    let last_event = events().filter(|event| !matches!(event.kind, EventKind::Refused)).max_by_key(|event| event.at);
    let before = message.offset.0 - cursor.committed.0 - 1;
    let (health, what) = match cursor.leased_until(message.offset) {
        _ if only_group.is_some_and(|only| only != cursor.group) => {
            (Health::Ok, html! { "skips this message, because it was replayed for another group" })
        }
        _ if message.offset == Offset::NONE => (Health::Unknown, html! { "never received this message" }),
        // The cursor alone does not tell whether the group succeeded.
        _ if cursor.has_finished(message.offset) => match (last_event.map(|event| &event.kind), failure) {
            (Some(EventKind::Completed | EventKind::AutoAcked), None) => {
                (Health::Ok, html! { "has consumed this message" })
            }
            (_, Some(GroupFailure { reason, retry_count, .. })) => (
                Health::Bad,
                html! {
                    "failed to process this message, and gave up " (attempts(message, *retry_count, reason))
                    @if !reason.is_empty() { ": " (visitor.rights.error(reason)) }
                },
            ),
            (Some(EventKind::Failed | EventKind::DeadLetter), None) => {
                (Health::Bad, html! { "failed to process this message" })
            }
            _ => (Health::Unknown, html! { "has moved past this message" }),
        },
        Some(until) => {
            let left = (until - Utc::now()).as_seconds_f64().max(0.0).ceil();
            (Health::Warn, html! { "is processing this message; the lease expires in " (duration(left)) })
        }
        _ if !is_new && (job.is_some() || message.offset <= cursor.delivered) => {
            (Health::Warn, html! { "will receive this message again" })
        }
        _ if !is_ordered => (Health::Unknown, html! { "has not received this message yet" }),
        _ if before == 0 => (Health::Unknown, html! { "will receive this message next" }),
        _ => (Health::Unknown, html! { "has " (counted(before, "message")) " to consume before this one" }),
    };
    let address = link("group", &[("queue", &message.place.queue_name), ("name", &cursor.group)]);
    html! {
        article.story {
            header {
                h3 class={ "state " (health.into_str()) } { a href=(address) { (group_name(&cursor.group)) } } " "
                span.dim { (what) }
            }
            @if let Some(job) = job { (job) }
            @else if let Some(cause) = waits_for.filter(|_| only_group.is_none_or(|only| only == cursor.group)) {
                p { "The message waits for " (group_jobs::awaited(cause)) "." }
            }
            @if let Some(link) = letter_link { p { (link) } }
            ol { @for event in events() { (event_row(visitor, event)) } }
        }
    }
}

fn event_row(visitor: &Visitor, event: &MessageEvent) -> Html {
    let (what, whom) = match event.kind {
        EventKind::Delivered => ("Delivered", " to "),
        EventKind::AutoAcked => ("Delivered with auto-ack", " to "),
        EventKind::Completed => ("Acknowledged", " by "),
        EventKind::Retry => ("Released for retry", " by "),
        EventKind::Failed => ("Failed", ", reported by "),
        EventKind::DeadLetter => ("Dead-lettered", " by "),
        EventKind::Refused => ("Ack rejected", ", sent by "),
    };
    html! {
        li {
            (time(event.at, "second")) " "
            span {
                b { (what) } @if let Some(actor) = &event.actor { (whom) (actor) }
                @if let Some(reason) = &event.reason { ": " (visitor.rights.error(reason)) }
                span.dim {
                    " via broker " (event.broker)
                    @if let Some(lease) = event.lease { ", lease " code title=(lease) { (lease.to_string().split_off(24)) } }
                }
            }
        }
    }
}

/// Renders the trace events that applications have recorded for the message.
fn trace_events(visitor: &Visitor, traces: &[TraceRow], pushed_at: DateTime<Utc>) -> Html {
    html! {
        @if !traces.is_empty() {
            article.story {
                header { h3 { "Application trace events" } " " span.dim { "Times are relative to when the message was pushed." } }
                ol {
                    @for trace in traces.iter().take(200) {
                        li {
                            time datetime=(crate::http::json::instant(trace.created_at)) data-shape="since" {
                                (duration((trace.created_at - pushed_at).as_seconds_f64()))
                            }
                            " " span { b { (trace.event_type) } " " (group_name(&trace.group)) " " (visitor.rights.payload(|| html! { code { (payload::start(trace.data.as_bytes(), 300)) } })) }
                        }
                    }
                }
            }
        }
    }
}
