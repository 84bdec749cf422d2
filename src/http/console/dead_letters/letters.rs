//! The list of single dead letters below the causes.

use maud::{Html, html};
use uuid::Uuid;

use super::Selection;
use crate::broker::dead_letters::causes::LetterLine;
use crate::http::console::frame::PageResult;
use crate::http::console::problems::{group_name, row_id};
use crate::http::console::text::{count, escaped, link, moment, replay_of};
use crate::http::state::AppState;
use crate::ids::{IdSpace, PartitionId};

/// The number of dead letters on one page of the list.
pub(super) const LINES_MAX: i64 = 20;

/// `lines` is `None` while they are loading. One line more than [`LINES_MAX`] shows that there is a next page.
pub(super) fn list(state: &AppState, selection: &Selection, lines: Option<&[LetterLine]>) -> PageResult<Html> {
    let (ids, from, found) = (state.broker()?.ids(), selection.from, lines.unwrap_or_default());
    let (page, older) = found.split_at_checked(LINES_MAX as usize).unwrap_or((found, &[]));
    let is_unlisted = |id: &&Uuid| lines.is_some() && page.iter().all(|line| line.id != **id);
    let others: Vec<&Uuid> = selection.letters.iter().filter(is_unlisted).collect();
    Ok(html! {
        section.table #letters data-live {
            @if !page.is_empty() || !others.is_empty() {
                div.bar { h2 { "Selected dead letters, newest first" } span.dim { "Select rows to replay or delete only those messages." } }
                table {
                    thead { tr { th { span.said { "Select" } } th.fill { "Message" } th.r2 { "Partition" } th.r3 { "Group" } th.n.r3 { "Retries" } th.n { "Failed at" } } }
                    tbody {
                        @for id in &others { (unlisted("letter", &id.to_string(), "is not in this list")) }
                        @for line in page { (row(line, selection.letters.contains(&line.id), ids)) }
                    }
                }
            }
        }
        p.more #pages data-live {
            @if from > 0 {
                input type="hidden" name="from" value=(from);
                a href=(selection.address(from - LINES_MAX)) { "Newer dead letters" } " "
            }
            @if !older.is_empty() { a href=(selection.address(from + LINES_MAX)) { "Older dead letters" } }
        }
    })
}

/// The row of a ticked cause or dead letter that its table lacks. Dropping the tick could widen the selection.
pub(super) fn unlisted(field: &str, value: &str, why: &str) -> Html {
    let id = format!("x-{value}");
    html! {
        tr id={ "u-" (value) } {
            td { input type="checkbox" id=(id) name=(field) value=(value) checked; }
            td.fill colspan="5" {
                label.cut for=(id) data-unlisted=(id) { (value) }
                span.cut.dim { "This is selected, but " (why) "." }
            }
        }
    }
}

fn row(line: &LetterLine, is_ticked: bool, ids: IdSpace) -> Html {
    let partition = ids.partition(PartitionId(line.partition_id)).to_string();
    let place = format!("{}/{}", line.queue_name, line.partition_name);
    let of_partition = link("dead-letters", &[("queue", &line.queue_name), ("partition", &line.partition_name)]);
    html! {
        tr id={ "l-" (row_id(&[&line.id.to_string()])) } {
            td { input type="checkbox" id={ "x-" (line.id) } name="letter" value=(line.id) checked[is_ticked] aria-label={ "Select " (line.transaction_id) }; }
            td.fill {
                a.cut title=(line.transaction_id) href={ "message?partition=" (partition) "&id=" (escaped(&line.transaction_id)) } {
                    (line.transaction_id)
                }
                (replay_of(line.original_id.as_deref()))
                span.dim.brief { (place) }
                span.cut.dim.mono title=(line.reason) { (line.reason) }
            }
            td.r2 { a.cut.narrow title={ "Select the dead letters of " (place) } href=(of_partition) { (place) } }
            td.r3 { span.cut.narrow title=(group_name(&line.group_name)) { (group_name(&line.group_name)) } }
            td.n.r3 { (count(i64::from(line.retry_count))) }
            td.n { (moment(line.failed_at)) }
        }
    }
}
