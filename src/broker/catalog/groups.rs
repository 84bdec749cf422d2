//! Consumer groups: their keys, and where a new one starts.

use std::sync::Arc;

use chrono::{DateTime, Datelike, NaiveDate, NaiveDateTime, TimeDelta, Utc};
use futures_util::future::try_join_all;

use super::lookup::{GroupContacts, Want};
use super::queues::Queue;
use super::remembered::Remembered;
use crate::broker::error::{BrokerError, BrokerResult};
use crate::config::SubscriptionMode;
use crate::ids::{GroupId, PartitionId, QUEUE_MODE_GROUP, QueueId};
use crate::store::Store;
use crate::store::catalog::groups::{GroupRow, StartAt};

/// Cached groups before the cache is cleared as a whole.
const CACHED_GROUPS_MAX: usize = 500_000;

/// What a pop says about where its group starts; it counts at first contact only.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subscription {
    /// `subscriptionMode`, if any was sent.
    pub mode: Option<String>,
    /// `subscriptionFrom`, if any was sent.
    pub from: Option<String>,
    /// What the last look of a waiting pop saw; what is there now and was not then was made while it waited.
    pub seen: Option<Seen>,
}

/// What there was of the queue and the partition that a pop names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// The queue.
    pub queue: Option<QueueId>,
    /// The partition.
    pub partition: Option<PartitionId>,
}

/// How much earlier than a queue its first message may seem to be: clocks are set back by a little.
const CLOCK_STEP: TimeDelta = TimeDelta::minutes(1);

impl Subscription {
    /// The intent on a queue: who waited before the queue was made begins at its birth.
    pub fn start_on_queue(&self, queue: &Queue, group: &str, default: SubscriptionMode) -> StartAt {
        match self.start(group, default) {
            StartAt::End if self.seen.is_some_and(|seen| seen.queue != Some(queue.id)) => {
                StartAt::Timestamp(queue.created_at - CLOCK_STEP)
            }
            start => start,
        }
    }

    /// The intent on one partition, of a group that never registered.
    pub fn start_on_partition(&self, partition: PartitionId, group: &str, default: SubscriptionMode) -> StartAt {
        match self.start(group, default) {
            StartAt::End if self.seen.is_some_and(|seen| seen.partition != Some(partition)) => StartAt::Beginning,
            start => start,
        }
    }

    /// The intent. Queue mode always begins at the oldest retained message.
    pub fn start(&self, group: &str, default: SubscriptionMode) -> StartAt {
        if group == QUEUE_MODE_GROUP {
            return StartAt::Beginning;
        }
        match self.from.as_deref() {
            Some("now") => return StartAt::End,
            Some(text) => {
                if let Some(at) = parse_timestamp(text) {
                    return StartAt::Timestamp(at);
                }
            }
            None => {}
        }
        match self.mode.as_deref() {
            // `new-only`: a legacy spelling that the any-other-word rule would turn into its opposite.
            Some("new" | "new-only") => StartAt::End,
            Some(_) => StartAt::Beginning,
            None => match default {
                SubscriptionMode::New => StartAt::End,
                SubscriptionMode::All => StartAt::Beginning,
            },
        }
    }
}

/// ISO-8601 with or without zone (none = UTC), or a date; of a year that [`is_storable`].
pub fn parse_timestamp(text: &str) -> Option<DateTime<Utc>> {
    parse_any_timestamp(text.trim()).filter(is_storable)
}

/// Whether its year has four digits: PostgreSQL takes it, and what is reckoned from it does not overflow.
pub fn is_storable(at: &DateTime<Utc>) -> bool {
    (0..=9999).contains(&at.year())
}

fn parse_any_timestamp(text: &str) -> Option<DateTime<Utc>> {
    if let Ok(at) = DateTime::parse_from_rfc3339(text) {
        return Some(at.to_utc());
    }
    for format in ["%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%dT%H:%M"] {
        if let Ok(at) = NaiveDateTime::parse_from_str(text, format) {
            return Some(at.and_utc());
        }
    }
    for format in ["%Y-%m-%d %H:%M:%S%.f%#z", "%Y-%m-%dT%H:%M:%S%.f%#z"] {
        if let Ok(at) = DateTime::parse_from_str(text, format) {
            return Some(at.to_utc());
        }
    }
    NaiveDate::parse_from_str(text, "%Y-%m-%d").ok().and_then(|d| d.and_hms_opt(0, 0, 0)).map(|at| at.and_utc())
}

/// Group keys by queue and name.
#[derive(Clone, Debug)]
pub struct GroupDirectory {
    contacts: GroupContacts,
    rows: Arc<Remembered<(QueueId, String), GroupRow>>,
}

impl GroupDirectory {
    /// An empty cache over the store.
    pub fn new(store: &Store) -> GroupDirectory {
        let rows = Arc::new(Remembered::new(store.generation().clone(), CACHED_GROUPS_MAX));
        GroupDirectory { contacts: GroupContacts::over(store), rows }
    }

    /// First contact of a wildcard or discovery pop: the registered group. `None` if the queue is gone.
    pub async fn register(
        &self,
        queue: QueueId,
        name: &str,
        start: StartAt,
        conflation: bool,
    ) -> BrokerResult<Option<GroupRow>> {
        let key = (queue, name.to_owned());
        if let Some(row) = self.rows.get(&key).filter(|row| row.registered) {
            return Ok(Some(row));
        }
        self.meet(key, Want::Registered(start, conflation)).await
    }

    /// As [`GroupDirectory::register`] for many queues at once. Queues that are gone have no answer.
    pub async fn register_all(
        &self,
        queues: &[QueueId],
        name: &str,
        start: StartAt,
        conflation: bool,
    ) -> BrokerResult<Vec<(QueueId, GroupRow)>> {
        let meetings = queues.iter().map(async |queue| {
            let row = self.register(*queue, name, start, conflation).await?;
            Ok::<_, BrokerError>(row.map(|row| (*queue, row)))
        });
        Ok(try_join_all(meetings).await?.into_iter().flatten().collect())
    }

    /// The group of a targeted pop, registered or not. `None` if the queue is gone.
    pub async fn find_or_create(&self, queue: &Queue, name: &str) -> BrokerResult<Option<GroupRow>> {
        let key = (queue.id, name.to_owned());
        match self.rows.get(&key) {
            Some(row) => Ok(Some(row)),
            None => self.meet(key, Want::Row).await,
        }
    }

    async fn meet(&self, key: (QueueId, String), want: Want) -> BrokerResult<Option<GroupRow>> {
        let ticket = self.rows.begin(key.clone());
        let Some(met) = Box::pin(self.contacts.meet(key.0, &key.1, want)).await? else { return Ok(None) };
        if met.is_written {
            self.rows.forget(&key);
        } else {
            self.rows.keep(ticket, met.row);
        }
        Ok(Some(met.row))
    }

    /// Look-ups that wait, for the background tasks that run them.
    pub fn contacts(&self) -> &GroupContacts {
        &self.contacts
    }

    /// Forgets the groups of a queue.
    pub fn forget_queue(&self, queue: QueueId) {
        self.rows.forget_where(|(of, _), _| *of == queue);
    }

    /// Forgets these groups.
    pub fn forget_groups(&self, ids: &[GroupId]) {
        self.rows.forget_where(|_, row| ids.contains(&row.id));
    }

    /// Forgets everything: what other brokers deleted may have been missed.
    pub fn forget_all(&self) {
        self.rows.forget_all();
    }

    /// The queues on which a group of this name is known here, with its keys.
    pub fn known(&self, name: &str) -> Vec<(QueueId, GroupId)> {
        let known = self.rows.find(|(_, group)| group == name);
        known.into_iter().map(|((queue, _), row)| (queue, row.id)).collect()
    }
}

/// What an answer tells about conflation; with either it has a body even when empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// It was applied.
    pub conflation: bool,
    /// The request declares another policy than the group has.
    pub conflict: bool,
}

impl Policy {
    /// Takes the policy of one group in; `declared`: what the request says about it.
    pub fn add(&mut self, declared: Option<bool>, stored: bool) {
        self.conflation |= stored;
        self.conflict |= declared.is_some_and(|declared| declared != stored);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(group: &str, mode: Option<&str>, from: Option<&str>) -> StartAt {
        let subscription = Subscription { mode: mode.map(Into::into), from: from.map(Into::into), seen: None };
        subscription.start(group, SubscriptionMode::New)
    }

    #[test]
    fn the_intent_follows_the_table_of_section_7_10() {
        assert_eq!(start("g", None, None), StartAt::End);
        assert_eq!(start("g", Some("new"), None), StartAt::End);
        assert_eq!(start("g", Some("new-only"), None), StartAt::End);
        assert_eq!(start("g", Some("all"), None), StartAt::Beginning);
        assert_eq!(start("g", Some("from_beginning"), None), StartAt::Beginning);
        assert_eq!(start("g", Some("all"), Some("now")), StartAt::End);
        assert_eq!(start("g", Some("all"), Some("garbage")), StartAt::Beginning);
        assert_eq!(start("g", None, Some("garbage")), StartAt::End);
        assert_eq!(start(QUEUE_MODE_GROUP, Some("new"), Some("now")), StartAt::Beginning);
        let at = DateTime::from_timestamp(1_785_408_164, 0).map(StartAt::Timestamp);
        for text in
            ["2026-07-30T10:42:44Z", "2026-07-30T12:42:44.000+02:00", "2026-07-30 10:42:44", "2026-07-30T10:42:44"]
        {
            assert_eq!(Some(start("g", Some("new"), Some(text))), at, "{text}");
        }
    }
}
