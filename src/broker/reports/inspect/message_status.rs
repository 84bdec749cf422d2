//! Derives the status of a stored message from the cursors of its partition.

use crate::ids::{Offset, QUEUE_MODE_GROUP};
use crate::store::inspect::cursors::PartitionCursor;

/// The variants are in order of precedence: a message has the first status that applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum MessageStatus {
    DeadLetter,
    Completed,
    Processing,
    Pending,
}

impl MessageStatus {
    /// Parses the result of [`MessageStatus::into_str`].
    pub fn of_name(name: &str) -> Option<MessageStatus> {
        use MessageStatus::*;
        [DeadLetter, Completed, Processing, Pending].into_iter().find(|status| status.into_str() == name)
    }

    /// Returns the status of the message at `offset`.
    ///
    /// Pops without a consumer group share one cursor, and the message is `Completed` once that cursor has passed it.
    /// If there is no such cursor and `for_all` is set, it is `Completed` once every group's cursor has passed it.
    pub(super) fn of(offset: Offset, is_dead: bool, cursors: &[PartitionCursor], for_all: bool) -> MessageStatus {
        let is_past = |cursor: &PartitionCursor| cursor.has_finished(offset);
        let queue_mode = cursors.iter().find(|cursor| cursor.group == QUEUE_MODE_GROUP);
        let all_past = for_all && queue_mode.is_none() && !cursors.is_empty() && cursors.iter().all(is_past);
        if is_dead {
            MessageStatus::DeadLetter
        } else if queue_mode.is_some_and(is_past) || all_past {
            MessageStatus::Completed
        } else if cursors.iter().any(|cursor| cursor.leased_until(offset).is_some()) {
            MessageStatus::Processing
        } else {
            MessageStatus::Pending
        }
    }

    /// Returns the offset ranges whose messages have this status, newest first, ignoring dead letters. A range can end
    /// only at a cursor's position or at either end of its unfinished messages.
    pub(super) fn spans(self, cursors: &[PartitionCursor]) -> Vec<(Offset, Offset)> {
        let mut boundaries: Vec<i64> = vec![0];
        for cursor in cursors {
            boundaries.push(cursor.delivered.0 + 1);
            boundaries.extend(cursor.unfinished.iter().flat_map(|range| [range.first.0, range.last.0 + 1]));
        }
        boundaries.sort_unstable();
        boundaries.dedup();
        boundaries.retain(|boundary| *boundary >= 0);
        let ends = boundaries.iter().skip(1).map(|next| next - 1).chain([i64::MAX]);
        let spans = boundaries.iter().zip(ends).map(|(first, last)| (Offset(*first), Offset(last)));
        let mut spans: Vec<(Offset, Offset)> =
            spans.filter(|(first, _)| MessageStatus::of(*first, false, cursors, true) == self).collect();
        spans.dedup_by(|later, earlier| {
            let is_adjacent = earlier.1.next() == later.0;
            if is_adjacent {
                earlier.1 = later.1;
            }
            is_adjacent
        });
        spans.reverse();
        spans
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PartitionId;
    use crate::store::inspect::cursors::Unfinished;

    fn cursor(group: &str, committed: i64, leased_to: Option<i64>) -> PartitionCursor {
        let leased_until = Some(chrono::Utc::now());
        let leased =
            leased_to.map(|last| Unfinished { first: Offset(committed + 1), last: Offset(last), leased_until });
        PartitionCursor {
            partition: PartitionId(1),
            group: group.into(),
            committed: Offset(committed),
            delivered: Offset(leased_to.unwrap_or(committed)),
            unfinished: leased.into_iter().collect(),
            lease_expires_at: None,
        }
    }

    #[test]
    fn the_status_follows_the_first_rule_that_holds() {
        use MessageStatus::*;
        let of = |cursors: &[PartitionCursor], dead| MessageStatus::of(Offset(5), dead, cursors, true);
        assert_eq!(of(&[cursor(QUEUE_MODE_GROUP, 9, None)], true), DeadLetter);
        assert_eq!(of(&[cursor(QUEUE_MODE_GROUP, 5, None), cursor("g", 4, Some(7))], false), Completed);
        assert_eq!(of(&[cursor(QUEUE_MODE_GROUP, 4, None), cursor("g", 4, Some(5))], false), Processing);
        assert_eq!(of(&[cursor("g", 4, Some(4))], false), Pending);
        assert_eq!(of(&[], false), Pending);
        let both = [cursor("g", 5, None), cursor("h", 6, None)];
        assert_eq!(of(&both, false), Completed);
        assert_eq!(MessageStatus::of(Offset(5), false, &both, false), Pending, "queue mode has not met it");
        assert_eq!(of(&[cursor("g", 5, None), cursor("h", 3, None)], false), Pending);
    }

    #[test]
    fn the_spans_of_a_status_hold_exactly_its_messages() {
        use MessageStatus::*;
        let cases: [&[PartitionCursor]; 6] = [
            &[],
            &[cursor(QUEUE_MODE_GROUP, -1, None)],
            &[cursor(QUEUE_MODE_GROUP, 3, Some(5))],
            &[cursor("g", 2, Some(4)), cursor("h", 6, Some(8))],
            &[cursor(QUEUE_MODE_GROUP, 4, None), cursor("g", 1, Some(9))],
            &[cursor("g", 7, None), cursor("h", 5, None)],
        ];
        for cursors in cases {
            for status in [Completed, Processing, Pending] {
                let spans = status.spans(cursors);
                assert!(spans.windows(2).all(|pair| pair[1].1 < pair[0].0), "newest first: {spans:?}");
                for offset in (0..12).map(Offset) {
                    let inside = spans.iter().any(|(first, last)| (*first..=*last).contains(&offset));
                    assert_eq!(
                        inside,
                        MessageStatus::of(offset, false, cursors, true) == status,
                        "{cursors:?} {offset:?}"
                    );
                }
            }
        }
    }
}
