//! The cache of consumer groups, and the rules for where a new group starts reading.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::filter::{Filter, GroupFilter};
use super::lookup::GroupLookups;
use super::metadata_cache::{MetadataCache, NameKey};
use crate::broker::error::{BrokerError, BrokerResult};
use crate::config::SubscriptionMode;
use crate::ids::{GroupId, QUEUE_MODE_GROUP, QueueId, TenantId};
use crate::input::position::Position;
use crate::input::time;
use crate::store::Store;
use crate::store::catalog::groups::{GroupRow, Registration, StartAt};
use crate::store::catalog::labels::Labels;

/// The group cache is cleared when it reaches this many entries.
const CACHED_GROUPS_MAX: usize = 500_000;
/// The subscription cache is cleared at this size. Each entry records that a group reads all queues with a given
/// `namespace` or `task` option.
const CACHED_SUBSCRIPTIONS_MAX: usize = 50_000;
/// A group can subscribe to all queues with a given `namespace` or `task` option. The broker renews such a subscription
/// in the database this often.
const RENEW_EVERY: Duration = Duration::from_secs(60);

/// The pop parameters that choose where a consumer group starts reading. Only the group's first pop applies them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subscription {
    /// The `subscriptionMode` parameter: `new` or `all`.
    pub mode: Option<String>,
    /// The `subscriptionFrom` parameter, such as a timestamp.
    pub from: Option<String>,
}

impl Subscription {
    /// Returns where a new group starts reading. Pops without a consumer group always start at the oldest message.
    pub fn start(&self, group: &str, default: SubscriptionMode) -> StartAt {
        if group == QUEUE_MODE_GROUP {
            return StartAt::Beginning;
        }
        if let Some(start) = self.from.as_deref().and_then(start_named_by) {
            return start;
        }
        match self.mode.as_deref() {
            // `new-only` is a legacy spelling of `new`. Without this case it would mean `all`, like any unknown value.
            Some("new" | "new-only") => StartAt::End,
            Some(_) => StartAt::Beginning,
            None => match default {
                SubscriptionMode::New => StartAt::End,
                SubscriptionMode::All => StartAt::Beginning,
            },
        }
    }

    /// Returns the `subscriptionFrom` value if it is invalid and the group would therefore start at the end of the
    /// queue, skipping the existing messages.
    pub fn unclear_start(&self, group: &str, default: SubscriptionMode) -> Option<&str> {
        // Some clients send these strings for a variable that has no value.
        let is_unset = |text: &str| {
            ["", "null", "undefined", "none", "nil", "false"].iter().any(|word| word.eq_ignore_ascii_case(text.trim()))
        };
        let invalid = self.from.as_deref().filter(|text| !is_unset(text) && start_named_by(text).is_none())?;
        (self.start(group, default) == StartAt::End).then_some(invalid)
    }
}

/// Parses a `subscriptionFrom` value. Returns `None` if it is invalid.
fn start_named_by(text: &str) -> Option<StartAt> {
    match Position::named(text) {
        Some(Position::Start) => Some(StartAt::Beginning),
        Some(Position::End) => Some(StartAt::End),
        None if text.trim().eq_ignore_ascii_case("now") => Some(StartAt::End),
        None => time::parse(text).ok().map(StartAt::Timestamp),
    }
}

/// A group's subscription to all queues with a given `namespace` or `task` option, and when this broker last renewed
/// it.
type Renewed = (Registration, Instant);

/// Identifies the owner of subscriptions by a hash of its tenant and group name, which always fits into a notification.
/// A collision only causes a needless renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscriber(u64);

impl Subscriber {
    /// Brokers of all versions must compute the same hash.
    pub fn of(tenant: TenantId, group: &str) -> Subscriber {
        Subscriber(xxh3_64_with_seed(group.as_bytes(), xxh3_64(tenant.0.as_bytes())))
    }
}

/// A registered consumer group on one queue.
#[derive(Clone, Debug)]
pub struct Group {
    pub row: GroupRow,
    pub filter: Option<Arc<GroupFilter>>,
}

/// Caches consumer groups by queue and name. It also caches each group's subscriptions to all queues with a given
/// `namespace` or `task` option.
#[derive(Clone, Debug)]
pub struct GroupDirectory {
    store: Store,
    lookups: GroupLookups,
    rows: Arc<MetadataCache<(QueueId, NameKey), Group>>,
    subscriptions: Arc<MetadataCache<(Labels, String), Renewed>>,
    subscriptions_forgotten: Arc<Notify>,
    /// When this broker last recorded the use of each group that can expire.
    uses: Arc<MetadataCache<GroupId, Instant>>,
}

impl GroupDirectory {
    pub fn new(store: &Store) -> GroupDirectory {
        GroupDirectory {
            store: store.clone(),
            lookups: GroupLookups::over(store),
            rows: Arc::new(MetadataCache::new(store.generation().clone(), CACHED_GROUPS_MAX)),
            subscriptions: Arc::new(MetadataCache::new(store.generation().clone(), CACHED_SUBSCRIPTIONS_MAX)),
            subscriptions_forgotten: Arc::default(),
            uses: Arc::new(MetadataCache::new(store.generation().clone(), CACHED_GROUPS_MAX)),
        }
    }

    /// Returns the group on this queue, creating it if needed, or `None` if the queue was deleted. `wanted` and
    /// `filter` are the settings of the current pop. Settings that an earlier pop stored take precedence.
    pub async fn register(
        &self,
        queue: QueueId,
        name: &str,
        wanted: Registration,
        filter: Option<&Arc<Filter>>,
    ) -> BrokerResult<Option<Group>> {
        let key = (queue, NameKey::new(name));
        if let Some(group) = self.rows.get(&key).filter(|group| group.row.is_settled_for(wanted)) {
            return Ok(Some(group));
        }
        let ticket = self.rows.begin_read(key.clone());
        let Some(found) = Box::pin(self.lookups.find_or_register(queue, name, wanted, filter)).await? else {
            return Ok(None);
        };
        let group = Group { row: found.stored.row, filter: GroupFilter::of(&found.stored)? };
        if found.is_written {
            self.rows.forget(&key);
        } else {
            self.rows.insert(ticket, group.clone());
        }
        Ok(Some(group))
    }

    /// Whether the cache shows that the group has popped from this queue.
    pub fn is_known_on(&self, queue: QueueId, name: &str) -> bool {
        self.rows.get(&(queue, NameKey::new(name))).is_some_and(|group| group.row.registered)
    }

    /// Keeps the group from expiring. This writes at most once a second, or once in 1% of the expiry time.
    pub async fn record_use(&self, group: GroupId, expiry_seconds: i32) -> BrokerResult<()> {
        let interval = Duration::from_secs((expiry_seconds.unsigned_abs() / 100).max(1).into());
        if self.uses.get(&group).is_none_or(|at| at.elapsed() >= interval) {
            let (ticket, started) = (self.uses.begin_read(group), Instant::now());
            self.store.record_group_use(group).await?;
            self.uses.insert(ticket, started);
        }
        Ok(())
    }

    /// Runs [`GroupDirectory::register`] for many queues concurrently. Deleted queues are omitted from the result.
    pub async fn register_all(
        &self,
        queues: &[QueueId],
        name: &str,
        wanted: Registration,
        filter: Option<&Arc<Filter>>,
    ) -> BrokerResult<Vec<(QueueId, Group)>> {
        let registrations = queues.iter().map(async |queue| {
            let group = self.register(*queue, name, wanted, filter).await?;
            Ok::<_, BrokerError>(group.map(|group| (*queue, group)))
        });
        Ok(try_join_all(registrations).await?.into_iter().flatten().collect())
    }

    /// Returns the group's cached subscription to the queues that match `labels`, unless it is due for renewal.
    pub fn subscribed_to_label(&self, labels: &Labels, group: &str) -> Option<Registration> {
        let (stored, renewed) = self.subscriptions.get(&(labels.clone(), group.to_owned()))?;
        (renewed.elapsed() < RENEW_EVERY).then_some(stored)
    }

    /// Returns the group's subscription to the queues that match `labels`. If it has none, `wanted` is stored first.
    pub async fn subscribe_to_label(
        &self,
        labels: &Labels,
        group: &str,
        wanted: Registration,
    ) -> BrokerResult<Registration> {
        if let Some(stored) = self.subscribed_to_label(labels, group) {
            return Ok(stored);
        }
        let ticket = self.subscriptions.begin_read((labels.clone(), group.to_owned()));
        let stored = self.store.subscribe_to_label(labels, group, wanted).await?;
        self.subscriptions.insert(ticket, (stored, Instant::now()));
        Ok(stored)
    }

    /// Waits until the `subscriptions` cache is next cleared.
    pub async fn subscriptions_forgotten(&self) {
        self.subscriptions_forgotten.notified().await;
    }

    pub fn forget_subscriptions_of(&self, subscriber: Subscriber) {
        self.subscriptions.forget_where(|(labels, group), _| Subscriber::of(labels.tenant, group) == subscriber);
        self.subscriptions_forgotten.notify_one();
    }

    pub fn lookups(&self) -> &GroupLookups {
        &self.lookups
    }

    pub fn forget_queue(&self, queue: QueueId) {
        self.rows.forget_where(|(of, _), _| *of == queue);
    }

    /// Removes these groups from the cache, but not their subscriptions, which have no group ids.
    pub fn forget_groups(&self, ids: &[GroupId]) {
        self.rows.forget_where(|_, group| ids.contains(&group.row.id));
    }

    /// Invalidates the whole cache. Call this if another broker's notification of a deleted group may have been lost.
    pub fn forget_all(&self) {
        self.rows.forget_all();
        self.subscriptions.forget_all();
        self.subscriptions_forgotten.notify_one();
    }

    /// Returns the queue id and group id of every cached group with this name.
    pub fn known(&self, name: &str) -> Vec<(QueueId, GroupId)> {
        let name = NameKey::new(name);
        let known = self.rows.find(|(_, group)| *group == name);
        known.into_iter().map(|((queue, _), group)| (queue, group.row.id)).collect()
    }
}

/// The conflation flags of a pop response. Conflation means that a group receives only the newest message of each
/// partition. If either flag is set, the response has a body even when it has no messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Whether at least one of the popped groups receives only the newest message of each partition (conflation).
    pub conflation: bool,
    /// Whether the request asked for a conflation setting that differs from the stored one.
    pub conflict: bool,
}

impl Policy {
    /// The flags of a pop that reads from one queue.
    pub fn of(declared: Option<bool>, stored: bool) -> Policy {
        let mut policy = Policy::default();
        policy.add(declared, stored);
        policy
    }

    /// Updates the flags for one group. `stored` is its conflation setting, and `declared` is what the pop asked for.
    pub fn add(&mut self, declared: Option<bool>, stored: bool) {
        self.conflation |= stored;
        self.conflict |= declared.is_some_and(|declared| declared != stored);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(group: &str, mode: Option<&str>, from: Option<&str>) -> StartAt {
        let subscription = Subscription { mode: mode.map(Into::into), from: from.map(Into::into) };
        subscription.start(group, SubscriptionMode::New)
    }

    #[test]
    fn an_invalid_start_is_reported_only_if_it_would_skip_the_backlog() {
        for (group, mode, from, is_reported) in [
            ("g", "new", "last tuesday", true),
            ("g", "all", "last tuesday", false),
            (QUEUE_MODE_GROUP, "new", "last tuesday", false),
            ("g", "new", "undefined", false),
            ("g", "new", "None", false),
            ("g", "new", "latest", false),
            ("g", "new", "now", false),
        ] {
            let subscription = Subscription { mode: Some(mode.to_owned()), from: Some(from.to_owned()) };
            let reported = subscription.unclear_start(group, SubscriptionMode::New);
            assert_eq!(reported, is_reported.then_some(from), "{group} {mode} {from}");
        }
        assert_eq!(start("g", None, Some("earliest")), StartAt::Beginning);
    }

    #[test]
    fn the_start_follows_from_mode_and_timestamp() {
        assert_eq!(start("g", None, None), StartAt::End);
        assert_eq!(start("g", Some("new"), None), StartAt::End);
        assert_eq!(start("g", Some("new-only"), None), StartAt::End);
        assert_eq!(start("g", Some("all"), None), StartAt::Beginning);
        assert_eq!(start("g", Some("from_beginning"), None), StartAt::Beginning);
        assert_eq!(start("g", Some("all"), Some("now")), StartAt::End);
        assert_eq!(start("g", Some("all"), Some("garbage")), StartAt::Beginning);
        assert_eq!(start("g", None, Some("garbage")), StartAt::End);
        assert_eq!(start(QUEUE_MODE_GROUP, Some("new"), Some("now")), StartAt::Beginning);
        let at = chrono::DateTime::from_timestamp(1_785_408_164, 0).map(StartAt::Timestamp);
        for text in
            ["2026-07-30T10:42:44Z", "2026-07-30T12:42:44.000+02:00", "2026-07-30 10:42:44", "2026-07-30T10:42:44"]
        {
            assert_eq!(Some(start("g", Some("new"), Some(text))), at, "{text}");
        }
    }
}
