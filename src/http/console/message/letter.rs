//! One group's dead letter on the page of its message, with the buttons that replay or delete exactly that one.

use maud::{Html, html};
use serde_json::json;

use super::{Selection, attempts};
use crate::broker::reports::console::GroupFailure;
use crate::broker::reports::inspect::messages::ListedMessage;
use crate::http::console::dead_letters::preview::group_names;
use crate::http::console::frame::Visitor;
use crate::http::console::problems::group_name;
use crate::http::console::text::curl;
use crate::ids::TIMER_GROUP;

pub(super) fn link(selection: &Selection, failure: &GroupFailure) -> Html {
    let address = Selection { letter: Some(failure.id), ..selection.clone() }.address("");
    html! { a href=(address) { "View the dead letter of " (group_name(&failure.group_name)) } }
}

pub(super) fn section(
    selection: &Selection,
    visitor: &Visitor,
    failure: &GroupFailure,
    message: &ListedMessage,
) -> Html {
    let GroupFailure { id, reason, retry_count, .. } = failure;
    let (group, endpoint) = (group_name(&failure.group_name), &visitor.endpoint);
    html! {
        article.story {
            header {
                h3.state.bad { "Dead-lettered" } " "
                span.dim { (attempts(message, *retry_count, reason)) @if failure.group_name != TIMER_GROUP { " in group " b { (group) } } }
            }
            p { @if reason.is_empty() { code { "no error message" } } @else { (visitor.rights.error(reason)) } }
            @if visitor.rights.may("replay-letter") {
                form.acts #letter method="post" action="replay-letter" {
                    input type="hidden" name="partition" value=(selection.partition);
                    input type="hidden" name="id" value=(selection.id);
                    input type="hidden" name="offset" value=(selection.offset);
                    input type="hidden" name="letter" value=(id);
                    button.go { "Replay message" }
                    span.dim { "Replaying appends the message to its partition again. Only " (group) " receives it." }
                }
                details {
                    summary { "Replay for all consumer groups" }
                    p { "These groups will receive the message, even if they have already processed it: " (group_names(message.cursors.iter().map(|cursor| cursor.group.as_str()))) "." }
                    button form="letter" name="onlyFailedGroup" value="false" { "Replay for all groups" }
                }
                details { summary { "Replay from the command line" } (curl("retry", endpoint, "POST", &format!("api/v1/dlq/{id}/replay"), Some(r#"{"onlyFailedGroup":true}"#))) }
                details #deletion {
                    summary { "Delete the dead letter" }
                    p { "This deletes the dead letter of " (group) ", and cannot be undone. Other groups keep theirs." }
                    button form="letter" formaction="delete-letter" { "Delete permanently" }
                    @if visitor.rights.may("delete-letters") { (curl("delete", endpoint, "POST", "api/v1/dlq/delete", Some(&json!({ "ids": [id] }).to_string()))) }
                }
            }
        }
    }
}
