//! Waits for states of a broker that no response reports.

use regent::broker::ready::{ReadyIndex, WakeKey};
use regent::ids::{QueueName, TenantId};
use uuid::Uuid;

use super::{Broker, Database, PATIENCE, eventually};

impl Broker {
    fn ready(&self) -> &ReadyIndex {
        self.internals().peers().ready()
    }

    /// Waits until exactly this many long polls are waiting.
    #[track_caller]
    pub fn wait_until_parked(&self, pops: usize) -> impl Future<Output = ()> {
        eventually(PATIENCE, async move || self.parked() == pops)
    }

    /// Waits until this many long polls are in the wait lists of their groups, and no partition is left to try. Only then
    /// can a push hand its messages over.
    #[track_caller]
    pub fn wait_until_idle_with(&self, pops: usize) -> impl Future<Output = ()> {
        eventually(PATIENCE, async move || {
            let ready = self.ready();
            let waiting: usize = ready.waiting_by_group().iter().map(|(_, pops)| pops).sum();
            waiting == pops
                && ready.size().0 == 0
                && ready.groups.all_with_named().iter().all(|group| group.is_scanned())
        })
    }

    /// Waits until this many long polls are waiting, and no partition is left to try or to check.
    #[track_caller]
    pub fn wait_until_settled_with(&self, pops: usize) -> impl Future<Output = ()> {
        eventually(PATIENCE, async move || {
            let waiting: usize = self.ready().waiting_by_group().iter().map(|(_, pops)| pops).sum();
            waiting == pops && self.ready().groups.unchecked(usize::MAX).is_empty()
        })
    }

    /// Makes the broker notice waits that the test has ended by hand.
    pub fn recheck_deadlines(&self) {
        self.ready().recheck_deadlines();
    }

    /// Scans the queues of up to 100 groups, and returns how many partitions with deliverable messages only a scan has
    /// ever found.
    pub async fn count_fallbacks(&self) -> Result<u64, String> {
        for group in self.ready().groups.all_with_named().iter().filter(|group| group.is_scanned()).take(100) {
            let scanned = tokio::time::timeout(PATIENCE, self.ready().scanner.rescan(group)).await;
            scanned.map_err(|_| "a scan timed out")?.map_err(|error| format!("a scan failed: {error}"))?;
        }
        // A dropped group gets no ticks, and so never decides.
        let counts = async || self.ready().groups.all_with_named().iter().map(|group| group.fallbacks()).sum();
        Ok(super::eventually_some(PATIENCE, counts).await)
    }

    /// Waits until a long poll has found that its queue does not exist, and waits for its creation.
    #[track_caller]
    pub fn wait_until_queue_is_awaited(&self, queue: &str) -> impl Future<Output = ()> {
        let key = WakeKey::Queue(QueueName { tenant: TenantId::DEFAULT, name: queue.to_owned() });
        eventually(PATIENCE, async move || self.ready().keyed.has(&key))
    }

    /// Waits until this broker counts this many waiting consumers on all brokers, in the groups that have popped here.
    #[track_caller]
    pub fn wait_until_it_counts_consumers(&self, consumers: usize) -> impl Future<Output = ()> {
        eventually(PATIENCE, async move || {
            let ready = self.ready();
            ready.groups.all_with_named().iter().map(|group| ready.consumers(group, 0)).sum::<usize>() == consumers
        })
    }

    /// Sends a notification that has no effect, and returns a text that only its payload contains.
    pub fn send_marker(&self) -> String {
        // This confirms a request of a broker that does not exist.
        let nobody = Uuid::new_v4();
        self.internals().peers().confirm_switches(nobody, 0);
        nobody.to_string()
    }
}

impl Database {
    /// Waits until these brokers know each other, and each has caught up with the others' notifications and waiting pops.
    ///
    /// A broker that joins has missed the earlier notifications. It notices that only with the next one, up to a second
    /// later, and may then drop its caches and scan its queues.
    pub async fn synchronize(&self, brokers: &[&Broker]) {
        let ids: Vec<Uuid> = brokers.iter().map(|broker| broker.internals().peers().id()).collect();
        let listed = "SELECT count(*) = cardinality($1) FROM queen.brokers WHERE id = ANY ($1)";
        eventually(PATIENCE, async || sqlx::query_scalar(listed).bind(&ids).fetch_one(&self.pool).await.unwrap()).await;
        // A broker counts a notification before it applies it. The second round shows that the first was applied.
        for _ in 0..2 {
            let markers: Vec<String> = brokers.iter().map(|broker| broker.send_marker()).collect();
            for (sender, marker) in ids.iter().zip(&markers) {
                let number = self.last_notification(*sender, marker).await;
                let has_caught_up = |broker: &&Broker| {
                    let peers = broker.internals().peers();
                    peers.id() == *sender || peers.last_received(*sender) >= Some(number) && peers.is_up_to_date()
                };
                eventually(PATIENCE, async || brokers.iter().all(has_caught_up)).await;
            }
        }
    }

    /// Waits until a broker has sent this marker, and returns its last sequence number. Notifications that were queued
    /// before the marker can follow it in the same statement.
    async fn last_notification(&self, sender: Uuid, marker: &str) -> u64 {
        let sql = "SELECT max(number) FROM queen.broker_words WHERE broker_id = $1 HAVING bool_or(payload ~ $2)";
        let read = async || sqlx::query_scalar(sql).bind(sender).bind(marker).fetch_optional(&self.pool).await.unwrap();
        super::eventually_some::<i64>(PATIENCE, read).await.unsigned_abs()
    }

    /// Starts to count the statements that try to update cursors. Call this before locking any cursor.
    pub async fn count_cursor_updates(&self) {
        self.execute(
            "CREATE SEQUENCE public.cursor_updates;
             CREATE FUNCTION public.count_cursor_update() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS
               $$ BEGIN PERFORM nextval('public.cursor_updates'); RETURN NULL; END $$;
             CREATE TRIGGER count_cursor_update AFTER UPDATE ON queen.log_consumers
               FOR EACH STATEMENT EXECUTE FUNCTION public.count_cursor_update()",
        )
        .await;
    }

    /// Runs `cause`, and waits until a broker has tried to release a lease, whether or not it could. This needs
    /// [`Database::count_cursor_updates`], and nothing else may update cursors meanwhile.
    pub async fn wait_for_release_attempt(&self, cause: impl FnOnce()) {
        let sql = "SELECT last_value + is_called::int FROM public.cursor_updates";
        let updates = async || sqlx::query_scalar::<_, i64>(sql).fetch_one(&self.pool).await.unwrap();
        let before = updates().await;
        cause();
        eventually(PATIENCE, async || updates().await > before).await;
    }
}
