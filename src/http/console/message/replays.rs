//! Shows the replays of a message that are unfinished or have failed again, and links to their own pages.

use maud::{Html, html};

use super::Selection;
use crate::broker::catalog::queues::Queue;
use crate::broker::messages::headers::original_transaction_id;
use crate::broker::reports::inspect::messages::ListedMessage;
use crate::broker::reports::jobs::lookup::GroupState;
use crate::broker::reports::jobs::replays::MessageFate;
use crate::http::console::frame::{PageResult, Visitor};
use crate::http::console::problems::group_name;
use crate::http::console::text::{State as Health, link};
use crate::http::state::AppState;

pub(super) struct Replays<'a> {
    /// The public id of the partition.
    partition: &'a str,
    fate: Option<MessageFate>,
}

impl<'a> Replays<'a> {
    pub(super) async fn of(
        state: &AppState,
        selection: &'a Selection,
        queue: &Queue,
        message: &ListedMessage,
    ) -> PageResult<Replays<'a>> {
        let headers = message.frame.as_ref().and_then(|frame| frame.headers.as_deref());
        let is_replay = headers.and_then(original_transaction_id).is_some();
        let mut fate = None;
        if !is_replay && message.cursors.iter().any(|cursor| cursor.has_finished(message.offset)) {
            fate = state
                .broker()?
                .jobs()
                .fate(queue.qualified_name(), &message.place.partition_name, &selection.id)
                .await?;
        }
        // If the id was used again, the result describes the newest message with it.
        Ok(Replays { partition: &selection.partition, fate: fate.filter(|fate| fate.offset == message.offset) })
    }

    /// For a message that is no longer in the log.
    pub(super) async fn of_expired(
        state: &AppState,
        visitor: &Visitor,
        selection: &'a Selection,
    ) -> PageResult<Replays<'a>> {
        let fate = state.broker()?.jobs().fate_in(visitor.caller.tenant, &selection.partition, &selection.id).await?;
        Ok(Replays { partition: &selection.partition, fate })
    }

    /// The group, its state and the replay's transaction id, for each group that has not completed its replay.
    fn open(&self) -> impl Iterator<Item = (&str, &GroupState, &str)> {
        let groups = self.fate.iter().flat_map(|fate| &fate.groups);
        let open = groups.filter(|(_, (state, _))| !matches!(state, GroupState::Completed));
        open.filter_map(|(group, (state, replay))| Some((group.as_str(), state, replay.as_deref()?)))
    }

    pub(super) fn covers(&self, group: &str) -> bool {
        self.open().any(|(own, ..)| own == group)
    }

    /// Replaces the status "consumed".
    pub(super) fn status(&self) -> Option<(Health, &'static str)> {
        if self.open().any(|(_, state, _)| matches!(state, GroupState::DeadLetter(_))) {
            return Some((Health::Bad, "replayed, and failed again"));
        }
        self.open().next().map(|_| (Health::Warn, "replayed"))
    }

    pub(super) fn sections(&self, visitor: &Visitor) -> Html {
        html! {
            @for (group, state, id) in self.open() {
                @let (health, what) = match state {
                    GroupState::DeadLetter(_) => (Health::Bad, "failed to process the replay of this message"),
                    _ => (Health::Warn, "has not finished the replay of this message"),
                };
                article.story {
                    header { h3 class={ "state " (health.into_str()) } { (group_name(group)) } " " span.dim { (what) } }
                    @if let GroupState::DeadLetter(failure) = state { p { (visitor.rights.error(&failure.reason)) } }
                    p { "The replay is " a href=(link("message", &[("partition", self.partition), ("id", id)])) { (id) } "." }
                }
            }
            @if self.fate.as_ref().is_some_and(|fate| fate.is_cut) {
                p.more { "The partition is too large to search all of it for replays of this message." }
            }
        }
    }
}
