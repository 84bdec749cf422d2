//! The totals of all groups, put in order once so that no page sorts them.

use crate::broker::inspect::groups::GroupTotals;

/// See the module.
#[derive(Debug, Default)]
pub struct Groups {
    by_queue: Vec<GroupTotals>,
    /// Places in `by_queue`, with the names of group and queue in small letters.
    latest_first: Vec<(usize, String)>,
}

impl Groups {
    pub(super) fn new(mut by_queue: Vec<GroupTotals>) -> Groups {
        by_queue.sort_by(|a, b| a.queue.cmp(&b.queue));
        let mut order: Vec<_> = by_queue.iter().enumerate().collect();
        order.sort_by_cached_key(|(_, group)| -group.lag_seconds);
        let names = order.into_iter().map(|(nth, g)| (nth, [&*g.group, &*g.queue].join("\0").to_lowercase()));
        Groups { latest_first: names.collect(), by_queue }
    }

    /// Those of one queue.
    pub fn of(&self, queue: &str) -> &[GroupTotals] {
        let first = self.by_queue.partition_point(|group| group.queue.as_str() < queue);
        let end = self.by_queue.partition_point(|group| group.queue.as_str() <= queue);
        self.by_queue.get(first..end).unwrap_or_default()
    }

    /// All, by queue.
    pub fn all(&self) -> &[GroupTotals] {
        &self.by_queue
    }

    /// Those whose oldest unread message is at least so old, the one with the oldest first.
    pub fn late_by(&self, seconds: i64) -> impl Iterator<Item = &GroupTotals> {
        self.named("").take_while(move |group| group.lag_seconds >= seconds)
    }

    /// In that order, those whose own or whose queue's name holds the text, in any case.
    pub fn named(&self, text: &str) -> impl Iterator<Item = &GroupTotals> + use<'_> {
        let text = text.to_lowercase();
        self.latest_first
            .iter()
            .filter(move |(_, names)| names.contains(&text))
            .filter_map(|(nth, _)| self.by_queue.get(*nth))
    }
}
