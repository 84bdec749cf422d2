//! Other brokers on the same database: what this one tells them and what it makes of their words.
//!
//! Every notification is a hint that saves time. It is also kept in a table for some seconds, and whoever did not hear it reads
//! it there. A gap that this does not fill, an ended sender's silence, a dead connection's missing echo ([`super::presence`]):
//! whatever may have been missed is walked for at once ([`crate::broker::ready::walk`]). What is said, and how it travels, is in [`super::message`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::message::{Envelope, GROUPS_PER_MESSAGE, Outbox, Word};
use super::presence::{BEAT_EVERY, Heard, Presence};
use super::switch_rounds::SwitchRounds;
use crate::broker::catalog::queues::QueueDirectory;
use crate::broker::error::BrokerResult;
use crate::broker::messages::landed::Appended;
use crate::broker::notify::group_memory::GroupMemory;
use crate::broker::ready::group::Release;
use crate::broker::ready::walk::ReadyWalks;
use crate::ids::{GroupId, LeaseMark, PartitionId, QueueId, QueueName};
use crate::store::notify::brokers::Notifications;
use crate::store::{Store, StoreResult};

/// Pause between two heartbeats.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(2);
/// Pause before a lost listener is tried again; while listening is no use, it doubles up to the next.
const LISTEN_RETRY: Duration = Duration::from_millis(500);
const LISTEN_RETRY_MAX: Duration = Duration::from_secs(60);
/// Longest `retryDelay` that is believed: guards the date arithmetic.
const WAIT_MS_MAX: u64 = 365 * 86_400_000;
/// Pause between two looks for what was not heard.
const READ_EVERY: Duration = Duration::from_millis(500);
/// Pause after a look that found nothing although a word was missing.
const FRUITLESS_PAUSE: Duration = Duration::from_millis(50);
/// How long a stopping broker tries to say the rest.
const LAST_WORDS_PATIENCE: Duration = Duration::from_secs(1);

/// What applications say when they have staged something and no broker was awake (`queen.ring()`).
const STAGED: &str = "staged";

/// Why a listener listens no longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// The connection was lost.
    Lost,
    /// What this broker says does not come back.
    Deaf,
}

/// The link to the other brokers. A cheap clone.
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
    pub(super) memory: GroupMemory,
    walks: ReadyWalks,
    pub(super) outbox: Arc<Outbox>,
    switch_rounds: SwitchRounds,
    hearing: Mutex<Presence>,
    /// A word came before its turn: others are missing.
    gap: Notify,
    /// An application has staged something.
    staged: Notify,
}

impl Peers {
    /// A link that knows nobody yet.
    pub fn new(
        name: String,
        store: Store,
        queues: QueueDirectory,
        memory: GroupMemory,
        walks: ReadyWalks,
        outbox: Arc<Outbox>,
    ) -> Peers {
        let id = outbox.from();
        let inner = Inner {
            id,
            name,
            store,
            queues,
            memory,
            walks,
            outbox,
            switch_rounds: SwitchRounds::default(),
            hearing: Mutex::new(Presence::new(id)),
            gap: Notify::new(),
            staged: Notify::new(),
        };
        Peers { inner: Arc::new(inner) }
    }

    /// What walks when a word may have been lost.
    pub fn walks(&self) -> &ReadyWalks {
        &self.inner.walks
    }

    /// Waits until an application has staged something while no broker was awake.
    pub async fn staged(&self) {
        self.inner.staged.notified().await;
    }

    /// Something may be in any partition of a queue.
    pub fn landed_widely(&self, queue: QueueId) {
        self.say(Word::LandedWidely(queue.0));
    }

    /// What this broker is to the others.
    pub fn id(&self) -> Uuid {
        self.inner.id
    }

    /// The options of a queue changed here.
    pub fn configured(&self, queue: QueueName<&str>) {
        self.say(Word::Configured(queue.into()));
    }

    /// A queue was deleted here.
    pub fn deleted(&self, queue: QueueName<&str>, id: QueueId) {
        self.say(Word::Deleted(queue.into(), id.0));
    }

    /// Cursors or registrations of these groups were moved or deleted here. Without ids, only subscriptions were.
    pub fn groups_changed(&self, ids: &[GroupId]) {
        if ids.is_empty() {
            self.say(Word::GroupsChanged(Vec::new()));
        }
        for ids in ids.chunks(GROUPS_PER_MESSAGE) {
            self.say(Word::GroupsChanged(ids.iter().map(|id| id.0).collect()));
        }
    }

    /// One cursor was moved here.
    pub fn cursor_moved(&self, queue: QueueId, group: GroupId, partition: PartitionId) {
        self.say(Word::CursorMoved(queue.0, group.0, partition.0));
    }

    /// A switch was turned here and is on record: waits until every other live broker has read it, at most `patience`
    /// for the slowest. A broker that died within the last ten seconds still counts as live. Whether all have.
    pub async fn switch_turned(&self, patience: Duration) -> StoreResult<bool> {
        let others = self.inner.store.list_brokers(self.inner.id).await?;
        let others: BTreeSet<Uuid> = others.into_iter().filter(|peer| peer.is_alive).map(|peer| peer.id).collect();
        if others.is_empty() {
            return Ok(true);
        }
        let round = self.inner.switch_rounds.open();
        self.say(Word::SwitchTurned(round.number()));
        Ok(round.confirmed_by(&others, patience).await)
    }

    /// Waits until the other brokers have received what this one has announced so far, for a second at most. After a deletion,
    /// a broker that still had the group cached would respond to a first pop without registering it. Notifications arrive in
    /// order, so the confirmation of a switch serves here too, and older versions send it.
    pub async fn wait_until_heard(&self) {
        if self.inner.memory.ready.has_peers()
            && let Err(error) = self.switch_turned(Duration::from_secs(1)).await
        {
            tracing::debug!(%error, "could not wait for the other brokers to confirm a deletion");
        }
    }

    /// Questions of other brokers whether this one has read the switches.
    pub fn switch_rounds(&self) -> &SwitchRounds {
        &self.inner.switch_rounds
    }

    /// The switches were read here after that question.
    pub fn switches_read(&self, asker: Uuid, round: u64) {
        self.say(Word::SwitchesRead(asker, round));
    }

    fn say(&self, word: Word) {
        self.inner.outbox.say(word);
    }

    /// Sends what is pending, for ever: one statement at a time, whatever gathers meanwhile goes with the next. While other
    /// brokers are known of it says something every second.
    pub async fn run_sender(&self, stop: &CancellationToken) -> BrokerResult<()> {
        loop {
            let pending = tokio::time::timeout(BEAT_EVERY, self.inner.outbox.filled());
            let pending = stop.run_until_cancelled(pending).await;
            if matches!(pending, Some(Err(_))) && self.inner.memory.ready.has_peers() {
                self.say(Word::Beat);
            }
            if pending.is_none() {
                let _ = tokio::time::timeout(LAST_WORDS_PATIENCE, self.send()).await;
                return Ok(());
            }
            self.send().await;
        }
    }

    async fn send(&self) {
        let payloads = self.inner.outbox.take();
        if payloads.is_empty() {
            return;
        }
        let began = Instant::now();
        match self.inner.store.notify(self.inner.id, &payloads).await {
            Ok(()) => {
                self.inner.hearing.lock().said(began, Instant::now());
                metrics::counter!(crate::metrics::PEER_NOTIFICATIONS_SENT).increment(payloads.len() as u64);
            }
            Err(error) => {
                metrics::counter!(crate::metrics::PEER_NOTIFICATIONS_LOST).increment(payloads.len() as u64);
                tracing::debug!(%error, "could not send notifications; the other brokers will find the changes by scanning");
            }
        }
    }

    /// Records this broker as alive, and learns whether there are others.
    pub async fn heartbeat(&self) -> StoreResult<()> {
        let others = self.inner.store.heartbeat(self.inner.id, &self.inner.name).await?;
        metrics::gauge!(crate::metrics::PEERS).set(others as f64);
        self.set_peers(others > 0);
        Ok(())
    }

    /// Keeps this broker on the list and knows whether it is alone.
    pub async fn run_heartbeat(&self, stop: &CancellationToken) -> BrokerResult<()> {
        loop {
            let beat = self.heartbeat().await;
            crate::supervisor::count_pass("peer_heartbeat", beat.is_ok());
            if let Err(error) = beat {
                tracing::debug!(%error, "heartbeat failed");
                // There may be other brokers, so keep sending notifications.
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
        self.inner.memory.ready.set_peers(any);
        self.note_deafness();
    }

    fn note_deafness(&self) {
        self.inner.walks.set_deaf(self.inner.memory.ready.has_peers() && self.inner.hearing.lock().is_deaf());
    }

    /// Listens to the others, for ever.
    pub async fn run_listener(&self, stop: &CancellationToken) -> BrokerResult<()> {
        let listening = async {
            let mut pause = LISTEN_RETRY;
            loop {
                match self.inner.store.listen().await {
                    Ok(mut notifications) => {
                        self.inner.hearing.lock().listens();
                        self.say(Word::Hello);
                        self.catch_up();
                        let end = self.listen(&mut notifications).await;
                        pause = if self.inner.hearing.lock().is_deaf() {
                            (pause * 2).min(LISTEN_RETRY_MAX)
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
                self.inner.hearing.lock().lost();
                self.note_deafness();
                tokio::time::sleep(pause).await;
            }
        };
        stop.run_until_cancelled(listening).await.unwrap_or(Ok(()))
    }

    /// Hears until the connection is lost or found dead.
    async fn listen(&self, notifications: &mut Notifications) -> End {
        let mut look = tokio::time::interval(BEAT_EVERY);
        loop {
            let mut next = std::pin::pin!(notifications.next());
            let heard = loop {
                tokio::select! {
                    heard = &mut next => break heard,
                    _ = look.tick() => {
                        let (silent, is_unechoed) = {
                            let (mut hearing, now) = (self.inner.hearing.lock(), Instant::now());
                            (hearing.fallen_silent(now), hearing.is_unechoed(now))
                        };
                        if silent > 0 {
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
                Ok(Some(payload)) => self.hear(&payload),
                Ok(None) | Err(_) => return End::Lost,
            }
        }
    }

    /// What may have been said and not heard is looked up: options are read again, ready partitions walked again.
    fn catch_up(&self) {
        self.forget_catalog();
        self.inner.walks.everything();
    }

    /// Makes this broker read all queues and consumer groups again.
    pub fn forget_catalog(&self) {
        self.inner.queues.forget_all();
        self.inner.queues.label_news().changed();
        self.inner.memory.groups.forget_all();
    }

    /// Reads what others said and this broker did not hear, for ever: twice a second, and at once where one is missing. Costs one
    /// statement, and then as much as was missed.
    pub async fn run_reader(&self, stop: &CancellationToken) -> BrokerResult<()> {
        loop {
            let gap = tokio::time::timeout(READ_EVERY, self.inner.gap.notified());
            let Some(gap) = stop.run_until_cancelled(gap).await else { return Ok(()) };
            if !self.inner.memory.ready.has_peers() {
                continue;
            }
            // Without a gap, what was said just now is still on its way.
            let age = if gap.is_ok() { Duration::ZERO } else { READ_EVERY / 2 };
            let read = self.read(age).await;
            crate::supervisor::count_pass("peer_reader", read.is_ok());
            match read {
                // Whoever said it keeps nothing, as an earlier version: every word of it would be asked for.
                Ok(0) if gap.is_ok() => tokio::time::sleep(FRUITLESS_PAUSE).await,
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(%error, "could not read the stored notifications of other brokers; will retry");
                    tokio::time::sleep(READ_EVERY).await;
                }
            }
        }
    }

    /// Answers how many words had not been heard.
    async fn read(&self, age: Duration) -> BrokerResult<u64> {
        let heard = self.inner.hearing.lock().positions();
        let (mut missed, mut lost) = (0, 0);
        for payload in self.inner.store.words_since(self.inner.id, &heard, age).await? {
            let Some(Envelope { from, number, word, leases }) = Envelope::read(&payload) else { continue };
            let Some(before) = self.inner.hearing.lock().read(from, number, Instant::now()) else { continue };
            missed += 1;
            lost += before;
            self.take_in(from, word, &leases);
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

    fn hear(&self, payload: &str) {
        if payload == STAGED {
            return self.inner.staged.notify_one();
        }
        let Some(Envelope { from, number, word, leases }) = Envelope::read(payload) else { return };
        let heard = self.inner.hearing.lock().heard(from, number, Instant::now());
        if from == self.inner.id {
            self.note_deafness();
            return;
        }
        metrics::counter!(crate::metrics::PEER_NOTIFICATIONS_HEARD).increment(1);
        self.set_peers(true);
        match heard {
            Heard::Known => return,
            Heard::Early => self.inner.gap.notify_one(),
            Heard::Next => {}
        }
        self.take_in(from, word, &leases);
    }

    fn take_in(&self, from: Uuid, word: Word, leases: &[Option<u32>]) {
        match word {
            Word::Hello | Word::Beat => {}
            Word::Unknown => self.catch_up(),
            Word::Landed(queue, partitions) => {
                self.inner.queues.label_news().heard_of(QueueId(queue));
                let appended: Vec<Appended> = partitions
                    .into_iter()
                    .map(|id| Appended { queue: QueueId(queue), partition: PartitionId(id), is_new: false })
                    .collect();
                self.inner.memory.activity.appended_elsewhere(&appended);
                self.inner.memory.ready.appended(&appended);
            }
            Word::LandedWidely(queue) => {
                self.inner.queues.label_news().heard_of(QueueId(queue));
                self.inner.walks.queue(QueueId(queue));
            }
            Word::Released(group, partitions) => {
                for (nth, id) in partitions.into_iter().enumerate() {
                    let lease = leases.get(nth).copied().flatten().map(LeaseMark);
                    self.inner.memory.ready.released(GroupId(group), PartitionId(id), Release::Finished(lease));
                }
            }
            Word::Returned(group, partition, wait_ms) => {
                let release = match Duration::from_millis(wait_ms.min(WAIT_MS_MAX)) {
                    Duration::ZERO => Release::Redeliver,
                    wait => Release::RedeliverAt(Instant::now() + wait),
                };
                self.inner.memory.ready.released(GroupId(group), PartitionId(partition), release);
            }
            Word::Emptied(queues) => {
                queues.into_iter().for_each(|queue| self.inner.memory.ready.wake_whole(QueueId(queue)));
            }
            Word::Configured(name) => {
                let name = QueueName::from(name);
                self.inner.queues.label_news().changed();
                if let Some(id) = self.inner.queues.forget(name.borrow()) {
                    self.inner.memory.ready.reconsider(id);
                }
                self.inner.memory.ready.wake_named(name.borrow());
            }
            Word::Deleted(name, id) => {
                for id in
                    [self.inner.queues.forget(QueueName::from(name).borrow()), Some(QueueId(id))].into_iter().flatten()
                {
                    self.inner.memory.forget_queue(id);
                }
            }
            Word::GroupsChanged(ids) => {
                let ids: Vec<GroupId> = ids.into_iter().map(GroupId).collect();
                self.inner.memory.forget_groups(&ids);
            }
            Word::CursorMoved(queue, group, partition) => {
                self.inner.memory.forget_cursor(QueueId(queue), GroupId(group), PartitionId(partition));
            }
            Word::SwitchTurned(round) => self.inner.switch_rounds.ask(from, round),
            Word::SwitchesRead(asker, round) if asker == self.inner.id => {
                self.inner.switch_rounds.confirm(from, round);
            }
            Word::SwitchesRead(..) => {}
        }
    }
}
