//! The button that deletes a queue or a consumer group. `deletions.rs` handles the form that it submits.

use maud::{Html, html};

use super::frame::Visitor;

pub struct Deletion<'a> {
    pub queue: &'a str,
    /// The consumer group to delete, or `None` to delete the whole queue.
    pub group: Option<&'a str>,
}

impl Deletion<'_> {
    /// Returns the URL that the delete form posts to, and the word for what is deleted ("queue" or "consumer group").
    pub fn kind(&self) -> (&'static str, &'static str) {
        if self.group.is_some() { ("delete-group", "consumer group") } else { ("delete-queue", "queue") }
    }

    pub fn fields(&self) -> Html {
        html! {
            input type="hidden" name="queue" value=(self.queue);
            @if let Some(group) = self.group { input type="hidden" name="name" value=(group); }
        }
    }

    /// The button that opens the confirmation form. It is omitted if the visitor lacks permission to delete.
    pub fn button(&self, visitor: &Visitor) -> Html {
        let (action, what) = self.kind();
        html! {
            @if visitor.rights.may(action) {
                form.deletion method="post" action=(action) { (self.fields()) button.risky { "Delete " (what) "…" } }
            }
        }
    }
}
