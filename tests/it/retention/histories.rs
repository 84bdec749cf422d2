//! Checks retention against a model (invariants I9 and I12), while one group consumes, ids repeat, time passes, and
//! `keepLastMessage` is turned on and off.
//!
//! Each history begins before an upgrade. In that part, segments are deleted through the function that release 0.8.0 calls,
//! and their hashes and age lists stay behind for the current step.

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::erasure::{delete, path_of};
use crate::harness::{Broker, Client, Database, PATIENCE, Pop, eventually, seeds};

const PARTITIONS: usize = 2;
/// The unit of ages, in seconds. A history takes far less time, so real time never affects a result.
const GRAIN: i32 = 300;
const RETENTION: i32 = 2;
/// The age up to which a hash stays without a deduplication window, unless it goes with its segment.
const HASHES_KEPT: i32 = 3;
const STEPS_BEFORE_UPGRADE: usize = 10;
const STEPS: usize = 30;

#[derive(Debug, Default)]
struct Log {
    /// The id and the age of the message at each offset.
    messages: Vec<(String, i32)>,
    stored_from: usize,
    erased_to: usize,
    /// The offset after the group's last completed message.
    consumed: usize,
    /// The ack item of the message at `consumed`, if it is leased.
    lease: Option<Value>,
}

struct History<'a> {
    seed: u64,
    rng: StdRng,
    db: &'a Database,
    queue: String,
    window: i32,
    /// Whether the period is `completedRetentionSeconds` instead of `retentionSeconds`.
    waits_for_group: bool,
    keeps_last: bool,
    logs: [Log; PARTITIONS],
}

fn name(partition: usize) -> String {
    format!("p{partition}")
}

impl<'a> History<'a> {
    async fn begin(seed: u64, db: &'a Database, client: &Client) -> History<'a> {
        let mut rng = StdRng::seed_from_u64(seed);
        let (window, waits_for_group) = ([1, 2, 4][rng.random_range(0..3)], rng.random_bool(0.5));
        let (queue, logs) = (format!("q{seed}"), Default::default());
        let history = History { seed, rng, db, queue, window, waits_for_group, keeps_last: false, logs };
        history.configure(client).await;
        client.pop(&Pop::queue(&history.queue).group("g").all()).await;
        history
    }

    async fn configure(&self, client: &Client) {
        let mut options = json!({ "retentionEnabled": true, "dedupWindowSeconds": self.window * GRAIN, "keepLastMessage": self.keeps_last });
        options[if self.waits_for_group { "completedRetentionSeconds" } else { "retentionSeconds" }] =
            json!(RETENTION * GRAIN);
        client.configure(&self.queue, options).await;
    }

    async fn run(&mut self, client: &Client, steps: usize, is_upgraded: bool) {
        for _ in 0..steps {
            let (partition, draw) = (self.rng.random_range(0..PARTITIONS), self.rng.random_range(0..100));
            match draw {
                0..35 => self.push(client, partition).await,
                35..50 => self.pop(client, partition).await,
                50..62 => self.ack(client, partition).await,
                62..72 if is_upgraded => {
                    self.keeps_last = !self.keeps_last;
                    self.configure(client).await;
                }
                72..75 => self.erase(client, partition).await,
                _ => self.age(client).await,
            }
            self.sweep(is_upgraded).await;
        }
    }

    async fn push(&mut self, client: &Client, partition: usize) {
        let (id, window) = (format!("t{}", self.rng.random_range(0..5)), self.window);
        let log = &mut self.logs[partition];
        let is_original = |at: &usize| log.messages[*at].0 == id && log.messages[*at].1 < window;
        let original = (log.erased_to..log.messages.len()).find(is_original);
        let expected = original.map_or(("queued", log.messages.len()), |offset| ("duplicate", offset));
        let item = json!({ "queue": self.queue, "partition": name(partition), "transactionId": id, "payload": 0 });
        let result = client.push(json!([item])).await.remove(0);
        assert_eq!((result.status.as_str(), result.offset.unwrap() as usize), expected, "seed {}: {log:?}", self.seed);
        if original.is_none() {
            log.messages.push((id, 0));
        }
    }

    async fn pop(&mut self, client: &Client, partition: usize) {
        self.ack(client, partition).await;
        let log = &mut self.logs[partition];
        log.consumed = log.consumed.max(log.stored_from);
        let Some((id, age)) = log.messages.get(log.consumed).cloned() else { return };
        let pop = Pop::partition(&self.queue, &name(partition)).group("g").batch(1).lease(600).wait_ms(9_000);
        let popped = client.pop(&pop).await;
        assert_eq!(popped.ids(), [id.as_str()], "seed {}: {log:?}", self.seed);
        log.lease = popped.items("completed").pop();
        if age >= HASHES_KEPT {
            self.ack(client, partition).await;
        }
    }

    /// An ack succeeds even if retention has deleted its message, because the lease has kept the hash.
    async fn ack(&mut self, client: &Client, partition: usize) {
        let log = &mut self.logs[partition];
        let Some(item) = log.lease.take() else { return };
        let result = client.ack("g", vec![item]).await.remove(0);
        assert!(result.success, "seed {}: {result:?}, {log:?}", self.seed);
        log.consumed += 1;
    }

    async fn erase(&mut self, client: &Client, partition: usize) {
        self.ack(client, partition).await;
        delete(client, &path_of(&self.queue, Some(name(partition)))).await.expect(200);
        let log = &mut self.logs[partition];
        (log.stored_from, log.erased_to) = (log.messages.len(), log.messages.len());
    }

    async fn age(&mut self, client: &Client) {
        for partition in 0..PARTITIONS {
            let log = &self.logs[partition];
            if log.lease.is_some() && log.messages[log.consumed].1 + 1 >= HASHES_KEPT {
                self.ack(client, partition).await;
            }
            self.logs[partition].messages.iter_mut().for_each(|(_, age)| *age += 1);
        }
        self.db.age_queue(&self.queue, GRAIN).await;
    }

    /// Lets retention visit every listed partition, and compares what is left with the model.
    async fn sweep(&mut self, is_upgraded: bool) {
        if is_upgraded {
            self.db.revisit_queue(&self.queue).await;
            eventually(PATIENCE, || self.db.is_queue_swept(&self.queue)).await;
        }
        for (partition, log) in self.logs.iter_mut().enumerate() {
            let expired = log.messages.iter().filter(|(_, age)| *age >= RETENTION).count();
            let end = if self.waits_for_group { expired.min(log.consumed) } else { expired };
            let end = end.min(log.messages.len().saturating_sub(usize::from(self.keeps_last)));
            log.stored_from = log.stored_from.max(end);
            if !is_upgraded {
                let sql = "SELECT queen.trim_partitions(0, ARRAY[p.id], ARRAY[p.log_start], ARRAY[$3]) \
                    FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = $1 AND p.name = $2";
                let trim = sqlx::query(sql).bind(&self.queue).bind(name(partition)).bind(log.stored_from as i64);
                trim.execute(&self.db.pool).await.unwrap();
            }
            let (stored_from, hashes_from, _) =
                self.db.log_bounds(&self.queue, &name(partition)).await.unwrap_or_default();
            assert_eq!(stored_from as usize, log.stored_from, "seed {}: {log:?}", self.seed);
            let forgettable = log.messages.iter().filter(|(_, age)| *age >= self.window).count().max(log.erased_to);
            assert!(hashes_from as usize <= forgettable, "seed {}: hashes from {hashes_from} in {log:?}", self.seed);
        }
    }

    /// A new group with conflation reads the last message of every partition that has one.
    async fn read_states(&self, client: &Client) {
        for (partition, log) in self.logs.iter().enumerate() {
            let pop = Pop::partition(&self.queue, &name(partition)).group("states").all().set("conflation", true);
            let Some((last, _)) = log.messages[log.stored_from..].last() else { continue };
            assert_eq!(client.pop(&pop).await.ids(), [last.as_str()], "seed {}: {log:?}", self.seed);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_follows_the_model_across_an_upgrade() {
    let db = Database::migrated().await;
    let start = || Broker::tuned(&db.url, |config| config.retention.interval_ms = 40);
    let mut seeds = seeds(6);
    loop {
        let some: Vec<u64> = seeds.by_ref().take(6).collect();
        if some.is_empty() {
            return;
        }
        // The brokers of this release get no lease on retention before the upgrade.
        db.execute(
            "CREATE FUNCTION public.refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$;
             CREATE TRIGGER refuse BEFORE INSERT ON queen.loop_leases FOR EACH ROW WHEN (NEW.name = 'age_lists')
               EXECUTE FUNCTION public.refuse()",
        )
        .await;
        let broker = start().await;
        let mut histories = join_all(some.iter().map(|seed| History::begin(*seed, &db, &broker))).await;
        join_all(histories.iter_mut().map(|history| history.run(&broker, STEPS_BEFORE_UPGRADE, false))).await;
        broker.stop().await;
        db.execute("DROP FUNCTION public.refuse CASCADE").await;
        let broker = start().await;
        join_all(histories.iter_mut().map(|history| history.run(&broker, STEPS, true))).await;
        join_all(histories.iter().map(|history| history.read_states(&broker))).await;
        broker.stop().await;
    }
}
