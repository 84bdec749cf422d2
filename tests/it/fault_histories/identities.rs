//! The checker's rules for message ids and for queues that are deleted and created again.

use std::collections::BTreeMap;

use super::judge::Judge;
use super::log::Stored;
use super::plan::Fault;
use super::story::{Told, What};

/// Length of a timestamp up to its milliseconds.
const UP_TO_MILLISECONDS: usize = "2000-01-01T00:00:00.000".len();

fn sort_key(message: &Stored) -> (&str, &str) {
    (&message.created_at[..UP_TO_MILLISECONDS], &message.id)
}

impl Judge<'_> {
    /// Sorting by (`createdAt` in milliseconds, `id`) gives offset order, and a message has the id that its producer was given.
    pub fn ids(&self, wrong: &mut Vec<String>) {
        let returned: BTreeMap<u64, &String> =
            self.pushed().filter_map(|(_, item)| Some((item.n, item.id.as_ref()?))).collect();
        for lane in self.lanes {
            for pair in lane.messages.windows(2).filter(|pair| sort_key(&pair[0]) >= sort_key(&pair[1])) {
                let (first, second) = (sort_key(&pair[0]), sort_key(&pair[1]));
                wrong.push(format!("ids: #{} {second:?} sorts before its predecessor {first:?}", pair[1].n));
            }
            for message in &lane.messages {
                if let Some(id) = returned.get(&message.n).filter(|id| ***id != message.id) {
                    wrong.push(format!("ids: #{} was accepted as {id} and is stored as {}", message.n, message.id));
                }
            }
        }
    }

    /// A message that was accepted before its queue was deleted is not in a later queue of that name.
    pub fn deletions(&self, wrong: &mut Vec<String>) {
        // A broker that has just started with a wrong clock cannot tell which of the two came first.
        let are_clocks_right = !self.plan.faults.contains(&Fault::ClockBack);
        for lane in self.lanes {
            let deletions = self.events.iter().filter(|event| {
                event.is_answered && matches!(event.what, What::DeleteQueue { queue } if queue == lane.queue)
            });
            let Some(deleted) = deletions.map(|event| event.sent).max() else { continue };
            for (_, item) in self.pushed().filter(|(event, _)| event.ended < deleted) {
                let is_accepted = match item.told {
                    Told::Queued(_) | Told::Stored => true,
                    Told::Buffered => are_clocks_right,
                    _ => false,
                };
                if is_accepted && lane.messages.iter().any(|message| message.n == item.n) {
                    wrong.push(format!("deletion: #{} has outlived the deletion of queue {}", item.n, lane.queue));
                }
            }
        }
    }
}
