//! Sends and receives notifications between the brokers of one database, through PostgreSQL's `NOTIFY`.
//!
//! Notifications are hints: losing one delays a consumer, but never corrupts data. They are numbered, and also kept for
//! ten seconds in the table `queen.broker_words`. Twice a second, each broker reads any that it missed from there.
//!
//! A broker invalidates its catalog caches and rescans its active queues whenever it may have lost a notification for
//! good. That happens if the table no longer has it, if another broker falls silent, or if the listening connection
//! fails ([`super::presence`]). [`super::message`] defines the notifications.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::message::{Details, Envelope, GROUPS_PER_MESSAGE, Notification, Outbox};
use super::presence::{Arrival, BEAT_EVERY, Presence};
use super::switch_rounds::SwitchRounds;
use crate::broker::catalog::groups::Subscriber;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::error::BrokerResult;
use crate::broker::messages::appended::Appended;
use crate::broker::notify::group_caches::GroupCaches;
use crate::broker::ready::ReadyIndex;
use crate::broker::ready::Release;
use crate::ids::{GroupId, LeaseMark, PartitionId, QueueId, QueueName};
use crate::store::notify::brokers::Notifications;
use crate::store::{Store, StoreResult};

/// The interval at which this broker updates its heartbeat row in the database.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(2);
/// The delay before reconnecting the listener. It doubles, up to `LISTEN_RETRY_MAX`, while no notifications arrive.
const LISTEN_RETRY: Duration = Duration::from_millis(500);
const LISTEN_RETRY_MAX: Duration = Duration::from_secs(60);
/// The interval between two reads of missed notifications from the database.
const READ_EVERY: Duration = Duration::from_millis(500);
/// How long to wait after looking for a missed notification in the database and not finding it.
const EMPTY_READ_BACKOFF: Duration = Duration::from_millis(50);

/// The `NOTIFY` payload that wakes the brokers after an application has called `queen.push` or `queen.ack` in SQL.
const STAGED: &str = "staged";

/// The reason why the listener stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Lost,
    /// The connection looks alive, but this broker's own notifications no longer arrive on it.
    Deaf,
}

/// This broker's link to the other brokers on the same database. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Peers {
    pub(super) inner: Arc<Inner>,
}

#[derive(Debug)]
pub(super) struct Inner {
    id: Uuid,
    pub(super) name: String,
    pub(super) store: Store,
    pub(super) queues: QueueDirectory,
    pub(super) memory: GroupCaches,
    pub(super) outbox: Arc<Outbox>,
    switch_rounds: SwitchRounds,
    pub(super) presence: Mutex<Presence>,
    /// Signals that a received notification skipped a sequence number, so earlier ones are missing.
    gap: Notify,
    /// Signals that notifications may have been lost for good.
    pub(super) missed: Notify,
    /// Whether the scan that `missed` asks for has yet to be requested.
    pub(super) is_catching_up: AtomicBool,
    /// Notified when an application has pushed or acked from SQL.
    staged: Notify,
}

impl Peers {
    pub fn new(name: String, store: Store, queues: QueueDirectory, memory: GroupCaches, outbox: Arc<Outbox>) -> Peers {
        let id = outbox.from();
        let inner = Inner {
            id,
            name,
            store,
            queues,
            memory,
            outbox,
            switch_rounds: SwitchRounds::default(),
            presence: Mutex::new(Presence::new(id)),
            gap: Notify::new(),
            missed: Notify::new(),
            is_catching_up: AtomicBool::new(false),
            staged: Notify::new(),
        };
        Peers { inner: Arc::new(inner) }
    }

    /// Whether this broker takes the work that all could do. Brokers can briefly disagree, so the others must check later.
    pub fn is_first(&self) -> bool {
        self.inner.presence.lock().is_first()
    }

    /// Waits for the `NOTIFY` that `queen.push` and `queen.ack` send while no broker polls. It wakes only the first broker.
    /// Every broker also wakes when it begins to listen.
    pub async fn staged(&self) {
        self.inner.staged.notified().await;
    }

    /// Notifies the other brokers that any partition of the queue may have new messages.
    pub fn announce_queue(&self, queue: QueueId) {
        self.enqueue(Notification::LandedWidely(queue.0));
    }

    /// Whether notifications arrive, and the broker has made up for those that it may have missed before.
    pub fn is_up_to_date(&self) -> bool {
        !self.inner.presence.lock().is_listener_down() && !self.inner.is_catching_up.load(Ordering::Acquire)
    }

    /// The sequence number up to which this broker has received the notifications of another. Tests wait for it.
    pub fn last_received(&self, from: Uuid) -> Option<u64> {
        self.inner.presence.lock().positions().into_iter().find_map(|(id, number)| (id == from).then_some(number))
    }

    /// The index that notifications update.
    pub fn ready(&self) -> &ReadyIndex {
        &self.inner.memory.ready
    }

    /// The id by which the other brokers know this one.
    pub fn id(&self) -> Uuid {
        self.inner.id
    }

    /// Notifies the other brokers that the queue's options have changed.
    pub fn configured(&self, queue: QueueName<&str>, id: Option<QueueId>, keeps_waits: bool) {
        let details = Details { queue: id.map(|id| id.0), keeps_waits, ..Details::default() };
        self.inner.outbox.enqueue_with(Notification::Configured(queue.into()), details);
    }

    /// Notifies the other brokers that the queue was deleted.
    pub fn deleted(&self, queue: QueueName<&str>, id: QueueId) {
        self.enqueue(Notification::Deleted(queue.into(), id.0));
    }

    /// Notifies the other brokers that these groups were deleted or their cursors changed. They also renew
    /// the `namespace` and `task` subscriptions of `subscriber`. `ids` is empty if only those changed.
    pub fn groups_changed(&self, ids: &[GroupId], subscriber: Option<Subscriber>) {
        for ids in ids.chunks(GROUPS_PER_MESSAGE).chain(ids.is_empty().then_some(ids)) {
            let details = Details { subscribers: Vec::from_iter(subscriber), ..Details::default() };
            self.inner.outbox.enqueue_with(Notification::GroupsChanged(ids.iter().map(|id| id.0).collect()), details);
        }
    }

    /// Notifies the other brokers that one cursor was moved.
    pub fn cursor_moved(&self, queue: QueueId, group: GroupId, partition: PartitionId) {
        self.enqueue(Notification::CursorMoved(queue.0, group.0, partition.0));
    }

    /// Asks the other brokers to reload the operator settings, such as maintenance mode, from the database. Returns
    /// whether all live brokers confirmed within `patience`. A broker that died in the last ten seconds counts as live.
    pub async fn announce_switch(&self, patience: Duration) -> StoreResult<bool> {
        let others = self.inner.store.list_brokers(self.inner.id).await?;
        let others: BTreeSet<Uuid> = others.into_iter().filter(|peer| peer.is_alive).map(|peer| peer.id).collect();
        if others.is_empty() {
            return Ok(true);
        }
        let round = self.inner.switch_rounds.open();
        self.enqueue(Notification::SwitchTurned(round.number()));
        Ok(round.confirmed_by(&others, patience).await)
    }

    /// Waits up to a second until the other brokers have received all notifications that this broker has sent. Call it
    /// after a deletion, so that no broker serves a pop from a cached group that no longer exists.
    ///
    /// It asks them to reload their settings ([`Peers::announce_switch`]), because brokers confirm that
    /// request. Notifications arrive in order, so a broker that confirms has also received the earlier ones.
    pub async fn wait_until_received(&self) {
        if self.inner.memory.ready.has_peers()
            && let Err(error) = self.announce_switch(Duration::from_secs(1)).await
        {
            tracing::debug!(%error, "could not wait for the other brokers to confirm a deletion");
        }
    }

    /// Tracks the requests between brokers to reload operator settings, such as maintenance mode.
    pub fn switch_rounds(&self) -> &SwitchRounds {
        &self.inner.switch_rounds
    }

    /// Tells the broker `asker` that this broker has reloaded the operator settings. `round` is the request's number.
    pub fn confirm_switches(&self, asker: Uuid, round: u64) {
        self.enqueue(Notification::SwitchesRead(asker, round));
    }

    fn enqueue(&self, word: Notification) {
        self.inner.outbox.enqueue(word);
    }

    /// Records in the database that this broker is alive, and checks whether there are other brokers.
    pub async fn heartbeat(&self) -> StoreResult<()> {
        let others = self.inner.store.heartbeat(self.inner.id, &self.inner.name).await?;
        metrics::gauge!(crate::metrics::PEERS).set(others as f64);
        self.inner.memory.ready.peers.set_brokers(1 + others as usize);
        self.set_peers(others > 0);
        Ok(())
    }

    /// Sends heartbeats until `stop`, and then removes this broker from the list of brokers.
    pub async fn run_heartbeat(&self, stop: &CancellationToken) -> BrokerResult<()> {
        loop {
            let beat = self.heartbeat().await;
            crate::supervisor::count_pass("peer_heartbeat", beat.is_ok());
            if let Err(error) = beat {
                tracing::debug!(%error, "heartbeat failed");
                // The check for other brokers failed. Assume that some exist, and keep sending notifications.
                self.set_peers(true);
            }
            if stop.run_until_cancelled(tokio::time::sleep(HEARTBEAT_EVERY)).await.is_none() {
                break;
            }
        }
        self.inner.store.sign_off(self.inner.id).await?;
        Ok(())
    }

    fn set_peers(&self, any: bool) {
        self.inner.memory.ready.peers.set_any(any);
        self.update_listener_health();
    }

    fn update_listener_health(&self) {
        self.ready()
            .rescans
            .set_disconnected(self.inner.memory.ready.has_peers() && self.inner.presence.lock().is_listener_down());
    }

    /// Listens for notifications until `stop`, and reconnects whenever the connection is lost.
    pub async fn run_listener(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let listening = async {
            let mut backoff = LISTEN_RETRY;
            loop {
                match self.inner.store.listen().await {
                    Ok(mut notifications) => {
                        self.inner.presence.lock().on_connected();
                        self.enqueue(Notification::Hello);
                        self.catch_up();
                        // A `queen.push` or `queen.ack` may have sent its `NOTIFY` before this `LISTEN`.
                        self.inner.staged.notify_one();
                        let end = self.listen(&mut notifications).await;
                        backoff = if self.inner.presence.lock().is_listener_down() {
                            (backoff * 2).min(LISTEN_RETRY_MAX)
                        } else {
                            LISTEN_RETRY
                        };
                        tracing::info!(?end, "lost the notification connection; listening again");
                        if end == End::Deaf {
                            metrics::counter!(crate::metrics::PEER_SILENCES).increment(1);
                            if let Err(error) = self.inner.store.hang_up(notifications).await {
                                tracing::debug!(%error, "could not close the dead notification connection; it will time out");
                            }
                        }
                    }
                    Err(error) => tracing::debug!(%error, "cannot listen for notifications"),
                }
                self.inner.presence.lock().on_disconnected();
                self.update_listener_health();
                tokio::time::sleep(backoff).await;
            }
        };
        stop.run_until_cancelled(listening).await.unwrap_or(Ok(()))
    }

    /// Handles notifications until the connection is lost or found to be dead.
    async fn listen(&self, notifications: &mut Notifications) -> End {
        let mut ticks = tokio::time::interval(BEAT_EVERY);
        loop {
            let mut next = std::pin::pin!(notifications.next());
            let heard = loop {
                tokio::select! {
                    heard = &mut next => break heard,
                    _ = ticks.tick() => {
                        let (silent, is_unechoed) = {
                            let (mut presence, now) = (self.inner.presence.lock(), Instant::now());
                            (presence.remove_silent(now), presence.is_echo_overdue(now))
                        };
                        if !silent.is_empty() {
                            silent.iter().for_each(|id| self.inner.memory.ready.peers.demand.forget((*id).into()));
                            let silent = silent.len();
                            metrics::counter!(crate::metrics::PEER_SILENCES).increment(silent as u64);
                            tracing::info!(silent, "other brokers stopped sending notifications; reloading caches and scanning partitions");
                            self.catch_up();
                        }
                        if is_unechoed {
                            return End::Deaf;
                        }
                    }
                }
            };
            match heard {
                Ok(Some(payload)) => self.receive(&payload),
                Ok(None) | Err(_) => return End::Lost,
            }
        }
    }

    /// Recovers from possibly lost notifications: drops the cached queues and groups, and scans all active queues.
    fn catch_up(&self) {
        self.forget_catalog();
        self.inner.is_catching_up.store(true, Ordering::Release);
        self.inner.missed.notify_one();
    }

    /// Invalidates this broker's caches of queues and consumer groups.
    pub fn forget_catalog(&self) {
        self.inner.queues.forget_all();
        self.inner.queues.label_changes().changed();
        self.inner.memory.groups.forget_all();
    }

    /// Reads missed notifications from the database until `stop`: twice a second, and immediately after a gap in the
    /// sequence numbers.
    pub async fn run_reader(&self, stop: &CancellationToken) -> BrokerResult<()> {
        loop {
            let gap = tokio::time::timeout(READ_EVERY, self.inner.gap.notified());
            let Some(gap) = stop.run_until_cancelled(gap).await else { return Ok(()) };
            if !self.inner.memory.ready.has_peers() {
                continue;
            }
            // Read only notifications old enough that `NOTIFY` should have delivered them. After a gap in the sequence
            // numbers, read all of them.
            let age = if gap.is_ok() { Duration::ZERO } else { READ_EVERY / 2 };
            let read = self.read(age).await;
            crate::supervisor::count_pass("peer_reader", read.is_ok());
            match read {
                // The missing notification is not in the table, perhaps because its sender has skipped it. Back off, or
                // each such gap would trigger a query.
                Ok(0) if gap.is_ok() => tokio::time::sleep(EMPTY_READ_BACKOFF).await,
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(%error, "could not read the stored notifications of other brokers; will retry");
                    tokio::time::sleep(READ_EVERY).await;
                }
            }
        }
    }

    /// Reads and applies the missed notifications that are at least `age` old, and returns their number.
    async fn read(&self, age: Duration) -> BrokerResult<u64> {
        let heard = self.inner.presence.lock().positions();
        let (mut missed, mut lost) = (0, 0);
        for payload in self.inner.store.notifications_since(self.inner.id, &heard, age).await? {
            let Some(Envelope { from, number, word, details }) = Envelope::read(&payload) else { continue };
            let Some(before) = self.inner.presence.lock().on_read(from, number, Instant::now()) else { continue };
            missed += 1;
            lost += before;
            if details.is_last {
                self.inner.presence.lock().on_stopped(from);
            }
            self.apply(from, word, details);
        }
        metrics::counter!(crate::metrics::PEER_NOTIFICATIONS_MISSED).increment(missed + lost);
        if lost > 0 {
            tracing::debug!(
                lost,
                "notifications from other brokers were lost; reloading caches and scanning partitions"
            );
            self.catch_up();
        }
        Ok(missed)
    }

    fn receive(&self, payload: &str) {
        if payload == STAGED {
            if self.is_first() {
                self.inner.staged.notify_one();
            }
            return;
        }
        let Some(Envelope { from, number, word, details }) = Envelope::read(payload) else { return };
        let heard = self.inner.presence.lock().on_received(from, number, Instant::now());
        if from == self.inner.id {
            self.update_listener_health();
            return;
        }
        metrics::counter!(crate::metrics::PEER_NOTIFICATIONS_HEARD).increment(1);
        self.set_peers(true);
        match heard {
            Arrival::Known => return,
            Arrival::Early => self.inner.gap.notify_one(),
            Arrival::Next if details.is_last => self.inner.presence.lock().on_stopped(from),
            Arrival::Next => {}
        }
        self.apply(from, word, details);
    }

    fn apply(&self, from: Uuid, word: Notification, mut details: Details) {
        let (ready, offered) = (&self.inner.memory.ready, std::mem::take(&mut details.offered));
        ready.peers.demand.record(from.into(), &details.waiting);
        details.acks.iter().for_each(|report| self.inner.memory.pacing.record_relayed(report));
        if details.is_last {
            ready.peers.demand.forget(from.into());
        }
        self.apply_word(from, word, details);
        ready.peers.offered(&offered);
    }

    fn apply_word(&self, from: Uuid, word: Notification, details: Details) {
        match word {
            Notification::Hello => self.inner.memory.ready.peers.demand.repeat_reports(),
            Notification::Beat => {
                let partitions: Vec<PartitionId> = details.expired.into_iter().map(PartitionId).collect();
                details.queue.inspect(|queue| self.inner.memory.ready.expired(QueueId(*queue), &partitions));
            }
            Notification::CommitLost | Notification::Unknown => self.catch_up(),
            Notification::Landed(queue, partitions) => {
                self.inner.queues.label_changes().note_announced(QueueId(queue));
                let append = |id| Appended { queue: QueueId(queue), partition: PartitionId(id), is_new: false };
                let appended: Vec<Appended> = partitions.into_iter().map(append).collect();
                self.inner.outbox.hurry_releases(&appended);
                self.inner.memory.activity.appended_elsewhere(&appended);
                appended.iter().for_each(|append| self.ready().appended(*append, &[], &details.assigned));
            }
            Notification::LandedWidely(queue) => {
                self.inner.queues.label_changes().note_announced(QueueId(queue));
                self.ready().rescans.queue(QueueId(queue));
            }
            Notification::Released(group, partitions) => {
                for (nth, id) in partitions.into_iter().enumerate() {
                    let lease = details.leases.get(nth).copied().flatten().map(LeaseMark);
                    let release = details.changed(false).unwrap_or(Release::Finished(lease));
                    self.ready().peers.released(GroupId(group), PartitionId(id), release, None);
                }
            }
            Notification::Returned(group, partition, wait_ms) => {
                let release = details.changed(true).unwrap_or(Release::after(Duration::from_millis(wait_ms)));
                let broker = details.assigned.first().and_then(|assigned| assigned.2);
                self.ready().peers.released(GroupId(group), PartitionId(partition), release, broker);
            }
            Notification::Emptied(queues) => {
                self.inner.memory.ready.partitions_removed(&queues.into_iter().map(QueueId).collect::<Vec<_>>());
            }
            Notification::Configured(name) => {
                let name = QueueName::from(name);
                self.inner.queues.label_changes().changed();
                if let Some(id) = self.inner.queues.forget(name.borrow()).or(details.queue.map(QueueId)) {
                    self.inner.memory.ready.options_changed(id, details.keeps_waits);
                }
                self.inner.memory.ready.keyed.wake_named(name.borrow());
            }
            Notification::Deleted(name, id) => {
                let cached = self.inner.queues.forget(QueueName::from(name).borrow());
                for id in [cached, Some(QueueId(id))].into_iter().flatten() {
                    self.inner.memory.forget_queue(id);
                }
            }
            Notification::GroupsChanged(ids) => {
                let ids: Vec<GroupId> = ids.into_iter().map(GroupId).collect();
                let groups = &self.inner.memory.groups;
                details.subscribers.into_iter().for_each(|of| groups.forget_subscriptions_of(of));
                self.inner.memory.forget_groups(&ids);
            }
            Notification::CursorMoved(_, group, partition) => {
                self.inner.memory.forget_cursor(GroupId(group), PartitionId(partition));
            }
            Notification::SwitchTurned(round) => self.inner.switch_rounds.add_request(from, round),
            Notification::SwitchesRead(asker, round) if asker == self.inner.id => {
                self.inner.switch_rounds.confirm(from, round);
            }
            Notification::SwitchesRead(..) => {}
        }
    }
}
