//! The pages `/console/timers` and `/console/timer`, which show pending timers by queue.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use maud::{Html, html};

use super::{ROWS_MAX, content, filter, outcome, pages, required, summary_table};
use crate::broker::admin::maintenance::Mode;
use crate::broker::concurrency::memory::Purpose;
use crate::broker::messages::headers;
use crate::broker::push::Producer;
use crate::broker::reports::console::Tallied;
use crate::broker::timers::repeat::Repeat;
use crate::broker::timers::{Operation, Status, TimerName, TimerRow, payload_of};
use crate::broker::transaction::StateOperations;
use crate::http::console::forms::submitted;
use crate::http::console::frame::{PageQuery, PageResult, Tab, Visitor};
use crate::http::console::page::{Page, not_found};
use crate::http::console::problems::row_id;
use crate::http::console::text::{State as Health, bytes, counted, curl, duration, escaped, link, time};
use crate::http::error::ApiResult;
use crate::http::request::body::CommandBody;
use crate::http::request::extract::Query;
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/console/timers" ReadOnly Tenant "List pending timers" => list).page(),
    route!(get "/console/timer" ReadOnly Tenant "Show a timer" => show).page(),
    route!(post "/console/cancel-timer" ReadWrite Tenant "Cancel a timer" => cancel).page(),
];

pub(super) const EXAMPLE: &str =
    r#"[{"op":"schedule","queue":"demo","timerKey":"tea","delayMs":180000,"txn":"tea","payload":"e30="}]"#;
/// A timer that has not fired this many seconds after its due time is shown as overdue.
const LATE_SECONDS: f64 = 30.0;
/// Timer payloads above this size are not shown, because rendering JSON as a tree takes many times its size in memory.
const SHOWN_BYTES_MAX: usize = 256 << 10;

/// Renders the time until a timer is due, or for how long it has been overdue.
pub(super) fn due(at: DateTime<Utc>, now: DateTime<Utc>) -> Html {
    let seconds = (at - now).as_seconds_f64().ceil();
    html! {
        span title=(at.to_rfc3339()) {
            @if seconds > 0.0 { "in " (duration(seconds)) }
            @else if seconds > -LATE_SECONDS { "now" }
            @else { span.state.warn { (duration(-seconds)) " overdue" } }
        }
    }
}

fn name_in(query: &Query) -> ApiResult<TimerName> {
    Ok(TimerName { queue: required(query, "queue")?, key: required(query, "key")? })
}

fn repeat(timer: &TimerRow) -> String {
    Repeat::describe(timer.message.repeat.as_deref())
}

fn pauses(state: &AppState) -> Html {
    html! {
        div #pauses data-live {
            @if state.is_on(Mode::TimersFire) { p.note { span.state.warn { "An operator has paused timer delivery. Timers that are due will fire when it is resumed." } } }
            @if state.is_on(Mode::TimersSet) { p.note { span.state.warn { "An operator has paused timer scheduling, so new timers are rejected." } } }
        }
    }
}

pub async fn list(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let Some(queue) = query.name("queue")? else {
        let queues = summary_table(&state, &visitor, Tallied::Timers, &query).await?;
        return Page::new(Tab::Timers, "Timers", html! { (pauses(&state)) (queues) }).show(&state, &visitor).await;
    };
    let (prefix, after) = (query.name("prefix")?.unwrap_or_default(), query.name("after")?.unwrap_or_default());
    let (timers, has_more) =
        state.broker()?.timers().page(visitor.caller.tenant, queue, prefix, after, ROWS_MAX).await?;
    let next = timers.last().filter(|_| has_more).map(|timer| timer.name.key.as_str());
    let body = html! {
        (pauses(&state))
        (filter("Filter by timer key prefix", prefix, Some(("queue", queue))))
        section.table.first {
            table {
                thead { tr { th.fill { "Timer" } th.r3 { "Partition" } th.r2 { "Schedule" } th.n { "Due" } } }
                tbody #rows data-live {
                    @for timer in &timers {
                        @let key = &timer.name.key;
                        tr id={ "timer-" (row_id(&[key])) } {
                            td.fill { span.cut title=(key) {
                                a href=(link("timer", &[("queue", queue), ("key", key)])) { (key) }
                                @if timer.attempts > 0 { " " span.state.bad { (counted(timer.attempts.into(), "failure")) } }
                            } }
                            td.r3 { span.cut.narrow { (timer.message.partition) } }
                            td.r2 { span.cut.narrow { (repeat(timer)) } }
                            td.n { (due(timer.deliver_at, timer.read_at)) }
                        }
                    }
                }
            }
        }
        p.more #pages data-live { (pages("timers", [("queue", queue), ("prefix", prefix)], after, next)) }
    };
    let head = html! { h1 { a href="timers" { "Timers" } span.dim { " / " } (queue) } };
    Page::new(Tab::Timers, queue, body).with_heading(head).show(&state, &visitor).await
}

pub async fn show(state: AppState, visitor: Visitor, PageQuery(query): PageQuery) -> PageResult {
    let name = name_in(&query)?;
    let TimerName { queue, key } = &name;
    let held =
        state.memory.take(Purpose::Request, state.state_limits.timers.payload_bytes_max + 16 * SHOWN_BYTES_MAX).await?;
    let Some(timer) = state.broker()?.timers().find(visitor.caller.tenant, &name).await? else {
        if visitor.is_refresh {
            let gone = html! { dl #facts { div { dt { "Due" } dd { "This timer has fired or was cancelled" } } } };
            return page(&name, gone).show(&state, &visitor).await;
        }
        return not_found(&state, &visitor, Tab::Timers, &format!("No pending timer {key} in queue {queue}")).await;
    };
    let message = &timer.message;
    let body = html! {
        (pauses(&state))
        @if let Some(error) = &timer.last_error {
            p.note { span.state.bad { "The timer's message could not be stored after " (counted(timer.attempts.into(), "attempt")) ":" } (visitor.rights.error(error)) }
        }
        dl.facts #facts data-live {
            div { dt { "Due" } dd { (due(timer.deliver_at, timer.read_at)) } }
            div { dt { "Fires at" } dd { (time(timer.deliver_at, "exact")) } }
            @for (what, text) in [("Schedule", &repeat(&timer)), ("Partition", &message.partition), ("Transaction id", &message.txn)] {
                div { dt { (what) } dd.cut.narrow title=(text) { (text) } }
            }
            div { dt { "Last updated" } dd { (time(timer.updated_at, "exact")) } }
            @if let Some(by) = &message.producer_sub { div { dt { "Scheduled by" } dd.cut.narrow { (by) } } }
        }
        div.split {
            section.first {
                div.bar { h2 { "Payload" } }
                @match payload_of(message) {
                    Ok(_) if message.is_encrypted => p.more { "The payload is encrypted. It is decrypted when the message is delivered." },
                    Ok(json) if json.len() > SHOWN_BYTES_MAX => p.more { "The payload is too large to display (" (bytes(json.len() as i64)) ")." },
                    Ok(json) => (content(&visitor, &json)),
                    Err(error) => p.more { "The payload could not be decoded: " (error) },
                }
                @if let Some(stored) = &message.headers {
                    div.bar { h2 { "Headers" } }
                    div.tree #headers { (visitor.rights.payload(|| html! { @for (name, value) in headers::entries(stored) { div { (name) i { ":" } " " (value) } } })) }
                }
            }
            @if visitor.rights.may("cancel-timer") {
                form.panel method="post" action="cancel-timer" {
                    h2 { "Cancel this timer" }
                    p { @if message.repeat.is_some() { "The timer will stop repeating and send no more messages." } @else { "The timer's message will never be delivered." } " The stored payload is deleted permanently." }
                    input type="hidden" name="queue" value=(queue);
                    input type="hidden" name="key" value=(key);
                    button.go { "Cancel timer" }
                    div { (curl("cancel", &visitor.endpoint, "DELETE", &format!("api/v1/timers/{}/{}", escaped(queue), escaped(key)), None)) }
                }
            }
        }
    };
    Page { held: Some(held), ..page(&name, body) }.show(&state, &visitor).await
}

pub async fn cancel(state: AppState, visitor: Visitor, body: CommandBody) -> PageResult {
    let name = name_in(&submitted(&body)?)?;
    let state_ops = Arc::new(StateOperations {
        kv: Vec::new(),
        timers: vec![Operation::Cancel { name: name.clone(), txn: None, kind: None, owner: None }],
    });
    let producer = Producer { tenant: visitor.caller.tenant, sub: None, held: &body.held };
    let notice = match state.broker()?.change_timers(&state_ops, producer).await?.as_deref() {
        Ok([answer]) if answer.status == Status::Cancelled => outcome(Health::Ok, "The timer was cancelled."),
        Ok(_) => outcome(Health::Warn, "The timer had already fired or been cancelled."),
        Err(refusal) => outcome(Health::Bad, &format!("The timer could not be cancelled: {refusal}")),
    };
    state.broker()?.console().forget();
    page(&name, notice).show(&state, &visitor).await
}

fn page(TimerName { queue, key }: &TimerName, body: Html) -> Page {
    let head = html! { h1 { a href=(link("timers", &[("queue", queue)])) { (queue) } span.dim { " / " } (key) } };
    Page::new(Tab::Timers, key, body).with_heading(head)
}
