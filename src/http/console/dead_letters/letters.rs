//! The list of single dead letters below the causes.

use maud::{Html, html};
use uuid::Uuid;

use super::Selection;
use crate::broker::dead_letters::causes::LetterLine;
use crate::broker::reports::console::LetterName;
use crate::http::console::frame::{PageResult, Visitor};
use crate::http::console::problems::{group_name, row_id};
use crate::http::console::text::{count, link, moment, replay_of};
use crate::http::state::AppState;
use crate::ids::{IdSpace, PartitionId};

/// The number of dead letters on one page of the list.
pub(super) const LINES_MAX: i64 = 20;

/// `lines` is `None` while they are loading. One line more than [`LINES_MAX`] shows that there is a next page.
pub(super) async fn list(
    state: &AppState,
    visitor: &Visitor,
    selection: &Selection,
    lines: Option<&[LetterLine]>,
) -> PageResult<Html> {
    let (ids, from, found) = (state.broker()?.ids(), selection.from, lines.unwrap_or_default());
    let (page, older) = found.split_at_checked(LINES_MAX as usize).unwrap_or((found, &[]));
    let is_unlisted = |id: &&Uuid| lines.is_some() && page.iter().all(|line| line.id != **id);
    let others: Vec<&Uuid> = selection.letters.iter().filter(is_unlisted).collect();
    let names = if others.is_empty() { Vec::new() } else { selection.names(state).await? };
    Ok(html! {
        section.table #letters data-live {
            @if !page.is_empty() || !others.is_empty() {
                div.bar { h2 { "Selected dead letters, newest first" } @if visitor.rights.may("replay-letters") { span.dim { "Select rows to replay or delete only those messages." } } }
                table {
                    thead { tr { th { span.said { "Select" } } th.fill { "Message" } th.r2 { "Partition" } th.n.r3 { "Retries" } th.n { "Failed at" } } }
                    tbody {
                        @for id in &others {
                            @let known = names.iter().find(|name| name.id == **id);
                            (unlisted("letter", &id.to_string(), known.map(name), if known.is_some() { "is not on this page" } else { "no longer exists" }))
                        }
                        @for line in page { (row(visitor, line, selection.letters.contains(&line.id), ids)) }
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

pub(super) fn name(letter: &LetterName) -> Html {
    html! { (letter.transaction_id) " " span.dim { "of group " (group_name(&letter.group_name)) } }
}

/// The row of a ticked cause or dead letter that its table lacks. Dropping the tick could widen the selection.
pub(super) fn unlisted(field: &str, value: &str, name: Option<Html>, why: &str) -> Html {
    let id = format!("x-{value}");
    html! {
        tr id={ "u-" (value) } {
            td { input type="checkbox" id=(id) name=(field) value=(value) checked; }
            td.fill colspan="5" {
                @match name {
                    Some(name) => label.cut for=(id) { (name) },
                    None => label.cut for=(id) data-unlisted=(id) { (value) },
                }
                span.cut.dim { "This is selected, but " (why) "." }
            }
        }
    }
}

fn row(visitor: &Visitor, line: &LetterLine, is_ticked: bool, ids: IdSpace) -> Html {
    let partition = ids.partition(PartitionId(line.partition_id)).to_string();
    let place = format!("{}/{}", line.queue_name, line.partition_name);
    let of_partition = link("dead-letters", &[("queue", &line.queue_name), ("partition", &line.partition_name)]);
    let (offset, letter) = (line.log_offset.to_string(), line.id.to_string());
    let address = link(
        "message",
        &[("partition", &partition), ("id", &line.transaction_id), ("offset", &offset), ("letter", &letter)],
    );
    html! {
        tr id={ "l-" (row_id(&[&line.id.to_string()])) } {
            td { input type="checkbox" id={ "x-" (line.id) } name="letter" value=(line.id) checked[is_ticked] aria-label={ "Select " (line.transaction_id) }; }
            td.fill {
                a.cut title=(line.transaction_id) href=(address) {
                    (line.transaction_id)
                }
                (replay_of(line.original_id.as_deref()))
                span.dim.brief { (place) }
                span.cut title=(group_name(&line.group_name)) { span.dim { "Group " } (group_name(&line.group_name)) }
                @if visitor.rights.sees_payloads { span.cut.dim.mono title=(line.reason) { (line.reason) } }
            }
            td.r2 { a.cut.narrow title={ "Select the dead letters of " (place) } href=(of_partition) { (place) } }
            td.n.r3 { (count(i64::from(line.retry_count))) }
            td.n { (moment(line.failed_at)) }
        }
    }
}
