//! Renders one job of the Jobs page, with the actions that its state allows.

use chrono::{DateTime, Utc};
use maud::{Html, html};

use crate::broker::reports::jobs::search::{FoundJob, JobDetail};
use crate::broker::reports::problems::group_name;
use crate::http::console::frame::Visitor;
use crate::http::console::text::{duration, link, replay_of, seconds_since};
use crate::http::console::{group_jobs, payload};
use crate::ids::{DEFAULT_PARTITION, IdSpace, PartitionId, TIMER_GROUP};

const PAYLOAD_CHARS: usize = 160;

/// `view` is the address to which an action returns.
pub(super) fn render(visitor: &Visitor, job: &FoundJob, view: &str, ids: IdSpace) -> Html {
    let (queue, rights) = (job.queue.as_str(), &visitor.rights);
    let message = |partition: PartitionId, offset: i64, letter: &str| {
        let (partition, offset) = (ids.partition(partition).to_string(), offset.to_string());
        link("message", &[("partition", &partition), ("id", &job.id), ("offset", &offset), ("letter", letter)])
    };
    let (address, group) = match &job.detail {
        JobDetail::Unfinished(held) => {
            (message(held.row.partition, held.row.offset.0, ""), Some(held.row.group_name.as_str()))
        }
        JobDetail::Delayed(timer) => (link("timer", &[("queue", queue), ("key", &timer.key)]), None),
        JobDetail::Dead(letter) => {
            (message(letter.partition, letter.log_offset, &letter.id.to_string()), Some(letter.group_name.as_str()))
        }
    };
    html! {
        li {
            div {
                a.cut title=(job.id) href=(address) { b { (job.id) } }
                (replay_of(job.original_id.as_deref()))
                span.cut.dim.mono {
                    @match &job.preview {
                        Some(start) => (rights.payload(|| html! { (payload::start(start, PAYLOAD_CHARS)) })),
                        None => i { "encrypted or compressed payload" },
                    }
                }
                @if let Some(error) = &job.error {
                    span.reason.mono { (rights.payload(|| html! { (error) })) }
                }
            }
            div {
                span.cut title=(queue) { span.dim { "Queue " } a href=(link("queue", &[("name", queue)])) { (queue) } }
                @if job.partition != DEFAULT_PARTITION { span.cut title=(job.partition) { span.dim { "Partition " } (job.partition) } }
                @if let Some(group) = group.filter(|group| *group != TIMER_GROUP) {
                    span.cut { span.dim { "Group " } a href=(link("group", &[("queue", queue), ("name", group)])) { (group_name(group)) } }
                }
            }
            div { p { (progress(&job.detail)) } p.dim { "Pushed " (age(job.created_at)) " ago" } }
            @if rights.may("change-job") {
                form.acts method="post" action="change-job" {
                    input type="hidden" name="view" value=(view);
                    (actions(job, &address))
                }
            }
        }
    }
}

fn age(at: DateTime<Utc>) -> String {
    duration(seconds_since(at).floor())
}

fn progress(detail: &JobDetail) -> String {
    match detail {
        JobDetail::Unfinished(job) => group_jobs::summary(job),
        JobDetail::Delayed(timer) => {
            let (left, repeats) =
                ((timer.deliver_at - Utc::now()).num_seconds(), if timer.repeats { ", repeats" } else { "" });
            if left >= 0 {
                format!("Due in {}{repeats}", duration(left as f64))
            } else {
                format!("Due {} ago{repeats}", age(timer.deliver_at))
            }
        }
        JobDetail::Dead(letter) => format!("Failed {} ago", age(letter.failed_at)),
    }
}

/// An action that destroys the job leads to its own page, which explains the loss first.
fn actions(job: &FoundJob, address: &str) -> Html {
    match &job.detail {
        JobDetail::Unfinished(held) => group_jobs::controls(&job.queue, held),
        JobDetail::Delayed(_) => html! { a.button href=(address) { "Cancel…" } },
        JobDetail::Dead(letter) => html! {
            @if letter.group_name != TIMER_GROUP {
                button name="letter" value=(letter.id) title="Delivers the job again, only to the group that failed" { "Replay" }
            }
            a.button href=(address) { "Delete…" }
        },
    }
}
