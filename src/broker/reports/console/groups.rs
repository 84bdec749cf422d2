//! Keeps the totals of all consumer groups sorted by queue and by lag, so that console pages need not sort them.

use crate::broker::reports::inspect::groups::GroupTotals;
use crate::input::case::folded;

#[derive(Debug, Default)]
pub struct Groups {
    by_queue: Vec<GroupTotals>,
    /// Indexes into `by_queue`, worst lag first, each with the case-folded group and queue names for searching.
    by_lag: Vec<(usize, String)>,
}

impl Groups {
    pub(super) fn new(mut by_queue: Vec<GroupTotals>) -> Groups {
        by_queue.sort_by(|a, b| a.queue.cmp(&b.queue));
        let mut order: Vec<_> = by_queue.iter().enumerate().collect();
        order.sort_by_cached_key(|(_, group)| -group.lag_seconds);
        let names = order.into_iter().map(|(nth, g)| (nth, folded(&[&*g.group, &*g.queue].join("\0"))));
        Groups { by_lag: names.collect(), by_queue }
    }

    /// Returns the groups of one queue.
    pub fn of(&self, queue: &str) -> &[GroupTotals] {
        let first = self.by_queue.partition_point(|group| group.queue.as_str() < queue);
        let end = self.by_queue.partition_point(|group| group.queue.as_str() <= queue);
        self.by_queue.get(first..end).unwrap_or_default()
    }

    /// Returns the groups whose name or queue name contains `text`, ignoring case, worst lag first.
    pub fn named(&self, text: &str) -> impl Iterator<Item = &GroupTotals> + use<'_> {
        let text = folded(text);
        self.by_lag
            .iter()
            .filter(move |(_, names)| names.contains(&text))
            .filter_map(|(nth, _)| self.by_queue.get(*nth))
    }
}
