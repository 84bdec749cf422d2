//! Renders the progress of replay and delete jobs at the top of the dead-letter page.

use maud::{Html, html};

use super::text::{count, moment, seconds_since};
use crate::broker::dead_letters::bulk::{JobAction, JobState, LetterJob};

/// How long the dead-letter page keeps showing a replay or delete job after it has finished.
const ENDED_SECONDS: f64 = 3_600.0;
const ENDED_MAX: usize = 2;

/// Renders the background jobs that replay or delete dead letters: first the running ones, then the latest finished.
pub fn list(jobs: &[LetterJob], may_stop: bool) -> Html {
    let ended = jobs.iter().filter(|job| job.ended_at.is_some_and(|at| seconds_since(at) < ENDED_SECONDS));
    html! {
        div #jobs data-live="always" role="status" {
            @for job in jobs.iter().filter(|job| job.ended_at.is_none()) {
                form.outcome method="post" action=[may_stop.then_some("cancel-job")] data-soon {
                    h2 { @if job.state == JobState::Counting { "Counting matching dead letters: " (count(job.total)) " so far" } @else { (so_far(job)) } }
                    progress value=(job.done + job.kept + job.failed) max=(job.total.max(1)) aria-label="Progress of the operation" {}
                    div.acts {
                        @if may_stop { button id={ "stop-" (job.id.0) } name="job" value=(job.id.0) { "Cancel operation" } }
                        span.dim { "The operation keeps running if you close this page or the broker restarts." }
                    }
                }
            }
            @for job in ended.take(ENDED_MAX) {
                p.note {
                    span class={ "state " (if job.failed > 0 { "bad" } else { "ok" }) } { (so_far(job)) "." }
                    span.dim { @if job.order.only_failed_group == Some(true) { "Each message goes only to the consumer group that failed to process it. " } @if job.state == JobState::Cancelled { "The operation was cancelled. " } "Started at " (moment(job.created_at)) }
                    @if let Some(error) = &job.error { code { (error) } }
                }
            }
        }
    }
}

fn so_far(job: &LetterJob) -> Html {
    html! {
        (count(job.done)) " of " (count(job.total))
        @match job.order.action { JobAction::Replay => " dead letters replayed", JobAction::Delete => " dead letters deleted", }
        @if let Some(queue) = &job.order.to_queue { " into " (queue) }
        @if let Some(partition) = &job.order.choice.partition { " (partition " (partition) ")" }
        @if job.kept > job.superseded { ", " (count(job.kept - job.superseded)) " skipped because they had already been replayed" }
        @if job.superseded > 0 { ", " (count(job.superseded)) " kept as superseded, because their group takes only a partition's newest message" }
        @if job.failed > 0 { ", " (count(job.failed)) " could not be replayed" }
    }
}
