//! The tables of a consumer group's running, retrying and waiting jobs, and the buttons that retry or dead-letter them.

use chrono::Utc;
use maud::{Html, html};

use super::forms::{has_grown, outcome, required, shown_counts};
use super::frame::{PageResult, Visitor};
use super::text::{State as Health, count, counted, duration, link, replay_of, seconds_since};
use crate::broker::catalog::queues::Queue;
use crate::broker::job_actions::{ActionReport, JobAction};
use crate::broker::reports::console::Console;
use crate::broker::reports::jobs::{Job, JobFilter, JobPage, JobState, ListedJob, WaitCause};
use crate::http::admin::jobs::{NO_JOB, parse_state, read_position, write_position};
use crate::http::error::ApiError;
use crate::http::request::extract::Query;
use crate::http::state::AppState;
use crate::ids::IdSpace;

/// Renders the jobs in one state. `from` is the position of a later page.
pub async fn section(
    state: &AppState,
    visitor: &Visitor,
    queue: &Queue,
    group: &str,
    wanted: JobState,
    from: Option<&str>,
) -> PageResult<Html> {
    let (broker, key) = (state.broker()?, wanted.into_str());
    let mut range = JobFilter { group, state: Some(wanted), partition: None, offset: None }.range(queue);
    if let Some(from) = from {
        range.from = read_position(from)?;
    }
    let page = broker.console().job_page(broker.jobs(), queue, range).await?;
    let (title, none, due) = match wanted {
        JobState::Running => ("Running", "No job is running.", "Running for"),
        JobState::Waiting => ("Waiting for earlier jobs", "No job is waiting for earlier jobs.", "Next attempt"),
        _ => ("Waiting for a retry", "No job is waiting for a retry.", "Next attempt"),
    };
    let name = queue.name.as_str();
    let address = |from: &str| format!("{}#{key}", link("group", &[("queue", name), ("name", group), (key, from)]));
    Ok(html! {
        section.table.jobs id=(key) data-live {
            div.bar { h2 { (title) } }
            @match page.as_deref() {
                None => p.dim data-soon { "Loading jobs…" },
                Some(page) if page.jobs.is_empty() && from.is_none() => p.dim { (none) },
                Some(page) => {
                    table {
                        thead { tr { th.fill { "Job and last error" } th.r3 { "Partition" } th.n.r2 { "Attempts" } th.r2 { (due) } th { span.said { "Actions" } } } }
                        tbody { @for listed in &page.jobs { (row(visitor, name, listed, broker.ids())) } }
                    }
                    p.more {
                        "Showing " (count(page.jobs.len() as i64)) " of " (total_of(page)) @if from.is_some() { " remaining" } @if page.total == 1 { " job. " } @else { " jobs. " }
                        @if from.is_some() { a href=(address("")) { "First page" } " " }
                        @if let Some(next) = &page.next { a href=(address(&write_position(next))) { "Next page" } }
                    }
                    @if from.is_none() && visitor.rights.may("change-jobs") { (buttons_for_all(name, group, wanted, page)) }
                }
            }
        }
    })
}

/// Completes the words "waits for".
pub fn awaited(cause: &WaitCause) -> String {
    match cause {
        WaitCause::EarlierJobs => "earlier jobs of its partition".to_owned(),
        WaitCause::Pause => "its queue or group to be resumed".to_owned(),
        WaitCause::PartitionPause => "the end of its partition's pause".to_owned(),
        WaitCause::PartitionLimit => "its partition's limit".to_owned(),
        WaitCause::HigherPriority(queue) => format!("queue {queue}, which has a higher priority"),
    }
}

fn due_in(job: &Job) -> String {
    match job.waits_for {
        Some(WaitCause::EarlierJobs) => return "after earlier jobs".to_owned(),
        Some(WaitCause::Pause | WaitCause::PartitionPause) => return "after the pause".to_owned(),
        Some(WaitCause::PartitionLimit) => return "when the limit allows".to_owned(),
        Some(WaitCause::HigherPriority(_)) => return "after a higher priority".to_owned(),
        None => {}
    }
    let left = job.row.due_at.filter(|_| !job.row.is_due).map_or(0.0, |at| (at - Utc::now()).as_seconds_f64());
    if left > 0.0 { format!("in {}", duration(left.ceil())) } else { "now".to_owned() }
}

fn running_for(job: &Job) -> Option<String> {
    job.delivered_at().map(|at| duration(seconds_since(at).floor()))
}

pub fn summary(job: &Job) -> String {
    let attempts = counted(job.row.attempts.into(), "attempt");
    if let Some(cause) = &job.waits_for {
        return format!("{attempts}, waits for {}", awaited(cause));
    }
    let event = if job.row.state == JobState::Running { "lease expires" } else { "next attempt" };
    let age = running_for(job).map(|age| format!("running for {age}, ")).unwrap_or_default();
    format!("{attempts}, {age}{event} {}", due_in(job))
}

fn row(visitor: &Visitor, queue: &str, listed: &ListedJob, ids: IdSpace) -> Html {
    let (id, job) = (listed.id.as_str(), &listed.job);
    let (partition, offset) = (ids.partition(job.row.partition).to_string(), job.row.offset.0.to_string());
    html! {
        tr {
            td.fill {
                a.cut title=(id) href=(link("message", &[("partition", partition.as_str()), ("id", id), ("offset", offset.as_str())])) { (id) }
                (replay_of(listed.original_id.as_deref()))
                @if let Some(error) = &job.last_error { span.reason.dim.mono { (visitor.rights.payload(|| html! { (error) })) } }
                span.dim.brief { "Partition " (job.row.partition_name) ", " (summary(job)) }
            }
            td.r3 { span.cut.narrow title=(job.row.partition_name) { (job.row.partition_name) } }
            td.n.r2 { (count(job.row.attempts.into())) }
            td.r2 title=(summary(job)) { (running_for(job).unwrap_or_else(|| due_in(job))) }
            td { (buttons(visitor, queue, job)) }
        }
    }
}

/// Renders a job on the page of its message.
pub fn details(visitor: &Visitor, queue: &str, job: &Job) -> Html {
    html! {
        p { (summary(job)) "." }
        @if let Some(error) = &job.last_error { p { "Last error: " (visitor.rights.error(error)) } }
        (buttons(visitor, queue, job))
    }
}

fn buttons(visitor: &Visitor, queue: &str, job: &Job) -> Html {
    html! { @if visitor.rights.may("change-jobs") { form.acts method="post" action="change-jobs" { (controls(queue, job)) } } }
}

/// The fields and buttons of a form for [`apply`].
pub fn controls(queue: &str, job: &Job) -> Html {
    let row = &job.row;
    let warning =
        (row.state == JobState::Running).then_some("Takes the job from its consumer, but does not stop the handler");
    html! {
        input type="hidden" name="queue" value=(queue);
        input type="hidden" name="name" value=(row.group_name);
        input type="hidden" name="jobPartition" value=(row.partition_name);
        input type="hidden" name="jobOffset" value=(row.offset.0);
        // A job that has started since the page was rendered must keep its lease.
        @if matches!(row.state, JobState::Retrying | JobState::Waiting) { input type="hidden" name="state" value=(row.state.into_str()); }
        @if row.state != JobState::Waiting { button name="act" value="retry" title=[warning] { "Retry now" } }
        button name="act" value="dead-letter" title=[warning] { "Dead-letter" }
    }
}

fn total_of(page: &JobPage) -> String {
    let shown = count(page.total.min(Console::JOBS_COUNTED));
    if page.total > Console::JOBS_COUNTED { format!("over {shown}") } else { shown }
}

fn buttons_for_all(queue: &str, group: &str, state: JobState, page: &JobPage) -> Html {
    html! {
        details.switches {
            summary { @if state == JobState::Waiting { "Dead-letter all (" } @else { "Retry or dead-letter all (" } (total_of(page)) ")" }
            p {
                @if state == JobState::Running { "This ends the leases. Consumers are not stopped, but their acks will be rejected. " }
                "Dead letters can be replayed later. Other consumer groups are not affected."
            }
            (form_for_all(queue, group, state, &html! {
                @if page.total <= Console::JOBS_COUNTED { (shown_counts(&[page.total], None)) }
                @if state != JobState::Waiting { button.go name="act" value="retry" { "Retry all now" } }
                button name="act" value="dead-letter" { "Dead-letter all" }
            }))
        }
    }
}

fn form_for_all(queue: &str, group: &str, state: JobState, controls: &Html) -> Html {
    html! {
        form.acts method="post" action="change-jobs" {
            input type="hidden" name="queue" value=(queue);
            input type="hidden" name="name" value=(group);
            input type="hidden" name="state" value=(state.into_str());
            (controls)
        }
    }
}

/// Asks again after jobs were added to those that a button has counted. Their number may never stop growing, so this
/// question has no limit.
fn question(queue: &str, group: &str, state: JobState, action: JobAction, jobs: i64) -> Html {
    let (act, verb) = if action == JobAction::Retry { ("retry", "Retry") } else { ("dead-letter", "Dead-letter") };
    html! {
        section.outcome.question #outcome role="alert" {
            p { "Nothing was changed, because the number of " (state.into_str()) " jobs has grown to " (count(jobs)) "." }
            (form_for_all(queue, group, state, &html! { button name="act" value=(act) { (verb) " these, and any that follow" } }))
        }
    }
}

/// Runs the action of a submitted form, and returns the notice that reports its result.
pub async fn apply(state: &AppState, visitor: &Visitor, form: &Query) -> PageResult<Html> {
    let (action, done) = match required(form, "act")? {
        "retry" => (JobAction::Retry, "will be retried now"),
        "dead-letter" => (JobAction::DeadLetter, "went to the dead letters"),
        _ => return Err(ApiError::BadRequest("The parameter act must be retry or dead-letter.".to_owned()).into()),
    };
    let (group, offset) = (required(form, "name")?, form.integer("jobOffset")?);
    required(form, if offset.is_some() { "jobPartition" } else { "state" })?;
    let filter =
        JobFilter { group, state: parse_state(form.text("state"))?, partition: form.name("jobPartition")?, offset };
    let broker = state.broker()?;
    let Some(queue) = broker.jobs().queue_of(visitor.caller.queue(required(form, "queue")?), group).await? else {
        return Ok(outcome(
            Health::Bad,
            &html! { "Nothing was changed, because this queue has no such consumer group." },
        ));
    };
    if let Some(wanted) = filter.state.filter(|_| form.text("shown").is_some()) {
        let jobs = broker.jobs().count(&filter.range(&queue)).await?;
        if has_grown(form, &[jobs]) {
            broker.console().forget();
            return Ok(question(&queue.name, group, wanted, action, jobs));
        }
    }
    let ActionReport { changed, skipped, skip_reason, is_complete, is_paused } =
        broker.job_actions().apply(&queue, filter.range(&queue), action).await?;
    broker.console().forget();
    let done = if is_paused { "will be retried. Paused jobs run only after their pause" } else { done };
    let missing = match filter.state {
        Some(JobState::Waiting) => "the job no longer waits for earlier jobs",
        Some(_) => "the job no longer waits for a retry",
        None => NO_JOB,
    };
    let text = html! {
        @if changed == 0 && offset.is_some() {
            "Nothing was changed: " (skip_reason.unwrap_or(missing)) "."
        } @else {
            (counted(changed, "job")) " " (done) "."
            @if let Some(reason) = skip_reason { " Skipped " (counted(skipped, "job")) ": " (reason) "." }
            @if !is_complete { " The time ran out, so repeat the action for the remaining jobs." }
        }
    };
    Ok(outcome(if changed > 0 && skipped == 0 && is_complete && !is_paused { Health::Ok } else { Health::Warn }, &text))
}
