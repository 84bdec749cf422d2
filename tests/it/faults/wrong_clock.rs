//! The database's clock is wrong for a moment, and is then corrected.

mod behind;
mod pauses;

use chrono::{DateTime, TimeDelta, Timelike, Utc};
use serde_json::{Value, json};
use sqlx::{Executor, PgPool};

use crate::erasure::delete;
use crate::harness::{BrokerProcess, Client, Clock, PATIENCE, Pop, Server, TestBroker, comes_true, eventually};
use crate::sqs::client::{ARN, Protocol, Sqs};
use crate::transfer::{export, import};

/// Not a whole number of hours, so that a schedule which is merely shifted is noticed.
const JUMP: i64 = 8 * 3600 + 1000;
const DAY: i64 = 86_400;
const REPAIR: &str = "UPDATE queen.clock SET repair_at = now()";

/// A database and a broker, which normally share a clock.
struct Machine {
    broker: BrokerProcess,
    pool: PgPool,
    clock: Clock,
    _server: Server,
}

impl Machine {
    async fn start() -> (Machine, Client) {
        Machine::start_with(None).await
    }

    async fn start_with(broker_clock: Option<&Clock>) -> (Machine, Client) {
        let clock = Clock::new();
        let server = Server::with_clock(&clock, "max_connections = 60\nshared_buffers = 16MB\n");
        let url = server.url("postgres");
        let broker = BrokerProcess::on_with(&url, &broker_clock.unwrap_or(&clock).variables()).await;
        let client = broker.client();
        let machine = Machine { broker, pool: PgPool::connect(&url).await.unwrap(), clock, _server: server };
        machine.set_ahead(0).await;
        (machine, client)
    }

    /// Sets the clock, and waits until the broker has read it.
    async fn set_ahead(&self, seconds: i64) {
        self.clock.set_ahead(seconds);
        if self.holds("SELECT to_regclass('queen.clock') IS NOT NULL").await {
            self.wait_until("SELECT abs(extract(epoch FROM now() - seen_at)) < 60 FROM queen.clock").await;
        }
    }

    /// Sets the clock back, and waits until a whole repair has run.
    async fn set_back_to(&self, seconds: i64) {
        self.set_ahead(seconds).await;
        self.wait_until("SELECT seen_at > back_to FROM queen.clock").await;
    }

    async fn holds(&self, sql: &'static str) -> bool {
        sqlx::query_scalar(sql).fetch_optional(&self.pool).await.unwrap() == Some(true)
    }

    async fn wait_until(&self, sql: &'static str) {
        assert!(comes_true(2 * PATIENCE, async || self.holds(sql).await).await, "{sql}");
    }
}

fn waiting(queue: &str) -> Pop {
    Pop::queue(queue).group("g").all().batch(10).wait_ms(20_000)
}

async fn operate(broker: &Client, route: &str, operation: Value) -> Value {
    let reply = broker.post_json(&format!("/api/v1/{route}"), &json!({"operations": [operation]})).await;
    reply.expect(200).json()["results"][0].clone()
}

async fn schedule(broker: &Client, queue: &str, field: &str, value: Value) {
    let timer = json!({"op": "schedule", "queue": queue, "timerKey": "t", "txn": "t", "payload": "e30=", field: value});
    operate(broker, "timers", timer).await;
}

async fn due_at(broker: &Client, queue: &str) -> DateTime<Utc> {
    broker.get(&format!("/api/v1/timers/{queue}/t")).await.json()["deliverAt"].as_str().unwrap().parse().unwrap()
}

async fn increment(broker: &Client, key: &str, ttl: i64) -> Value {
    operate(broker, "kv", json!({"op": "incr", "ns": "n", "key": key, "delta": 1, "ttlSeconds": ttl})).await["value"]
        .clone()
}

async fn expiry(broker: &Client, key: &str) -> Value {
    operate(broker, "kv", json!({"op": "get", "ns": "n", "key": key})).await["expiresAt"].clone()
}

async fn acquire(broker: &Client, owner: &str) -> bool {
    operate(broker, "locks", json!({"op": "acquire", "name": "l", "ttlSeconds": 3, "owner": owner})).await["acquired"]
        == true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_times_in_the_future_hold_nothing_back() {
    let (machine, broker) = Machine::start().await;
    broker.configure("delayed", json!({"delayedProcessing": 1})).await;
    broker.configure("window", json!({"windowBuffer": 1})).await;
    broker.configure("slow", json!({"delayedProcessing": 3600})).await;
    broker.push_ids("slow", "p", ["before"]).await;
    machine.clock.set_ahead(JUMP);
    for queue in ["delayed", "window", "slow"] {
        broker.push_ids(queue, "p", ["early"]).await;
    }
    machine.clock.set_ahead(0);
    for queue in ["delayed", "window"] {
        broker.push_ids(queue, "p", ["later"]).await;
        let popped = broker.pop(&waiting(queue)).await;
        assert_eq!(popped.ids(), ["early", "later"], "{queue}");
        assert!(popped.messages[0].created_at <= popped.messages[1].created_at);
    }
    assert!(broker.pop(&Pop::queue("slow").group("g").all()).await.is_empty(), "a true commit time still counts");
    let report = broker.get("/api/v1/system/doctor").await.json().to_string();
    assert!(report.contains("clock: partitions (3 found"), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_group_skips_exactly_the_messages_before_its_registration() {
    let (machine, broker) = Machine::start().await;
    let new = |group: &str, partition: &str| {
        Pop::partition("q", partition).group(group).set("subscriptionMode", "new").batch(10)
    };
    broker.push_ids("q", "right", ["old"]).await;
    machine.set_ahead(JUMP).await;
    broker.push_ids("q", "wrong", ["old"]).await;
    for group in ["during", "idle"] {
        assert!(broker.pop(&new(group, "other")).await.is_empty());
    }
    machine.clock.set_ahead(0);
    assert!(broker.pop(&new("after", "other")).await.is_empty());
    for partition in ["right", "wrong"] {
        broker.push_ids("q", partition, ["new"]).await;
        for group in ["during", "after"] {
            assert_eq!(broker.pop(&new(group, partition)).await.ids(), ["new"], "{group} in {partition}");
        }
    }
    machine.wait_until("SELECT max(registered_at) <= now() FROM queen.consumer_groups").await;
    machine.clock.set_ahead(DAY);
    for partition in ["right", "wrong"] {
        assert_eq!(broker.pop(&new("idle", partition)).await.ids(), ["new"], "a day later, in {partition}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_retry_delays_keys_and_retention_recover() {
    let (machine, broker) = Machine::start().await;
    increment(&broker, "monthly", 30 * DAY).await;
    let monthly = expiry(&broker, "monthly").await;
    machine.set_ahead(JUMP).await;
    broker.configure("expiring", json!({"maxWaitTimeSeconds": 3})).await;
    broker.configure("kept", json!({"maxWaitTimeSeconds": 3600})).await;
    for queue in ["leased", "extended", "retried", "retried-sql", "expiring", "kept"] {
        broker.push_ids(queue, "p", ["m"]).await;
    }
    broker.pop(&waiting("leased").lease(3)).await;
    let mut retry = broker.pop(&waiting("retried")).await.messages[0].item("retry");
    retry["delayMs"] = json!(3000);
    broker.ack_one("g", retry).await;
    let popped = broker.pop(&waiting("retried-sql")).await;
    let ack = sqlx::query("SELECT queen.ack($1, 'm', 'retry', 3000::bigint)");
    ack.bind(&popped.lease_id).execute(&machine.pool).await.unwrap();
    let lease = broker.pop(&waiting("extended").lease(60)).await.lease_id;
    assert!(acquire(&broker, "first").await);
    increment(&broker, "monthly", 30 * DAY).await;
    increment(&broker, "busy", 3).await;

    machine.clock.set_ahead(0);
    broker.extend(&lease, 3600).await;
    broker.push_ids("expiring", "p", ["later"]).await;
    let redelivered = async |queue: &str| assert_eq!(broker.pop(&waiting(queue)).await.ids(), ["m"], "{queue}");
    let restarted = eventually(2 * PATIENCE, async || increment(&broker, "busy", 3).await == 1);
    tokio::join!(redelivered("leased"), redelivered("retried"), redelivered("retried-sql"), restarted);
    eventually(PATIENCE, async || acquire(&broker, "second").await).await;
    machine.wait_until("SELECT count(*) = 5 FROM queen.log_segments").await;
    assert_eq!(broker.pop(&waiting("kept")).await.ids(), ["m"]);
    assert_eq!(expiry(&broker, "monthly").await, monthly);
    let extension = "SELECT max(lease_expires_at) - now() BETWEEN '50 minutes' AND '1 hour' FROM queen.log_consumers";
    assert!(machine.holds(extension).await);
    // Leased messages would keep their hashes.
    machine.pool.execute("DELETE FROM queen.log_consumers").await.unwrap();
    machine.clock.set_ahead(2 * 3600);
    machine.wait_until("SELECT count(*) = 0 FROM queen.log_txns").await;
    assert_eq!(broker.metric(r#"regent_loop_passes_total{loop="clock",result="failed"}"#).await, 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timers_recover_after_a_restart_and_intended_times_stay() {
    let (mut machine, broker) = Machine::start().await;
    schedule(&broker, "ticks", "repeat", json!({"everySeconds": 1})).await;
    schedule(&broker, "hourly", "repeat", json!({"cron": "0 * * * *"})).await;
    schedule(&broker, "before", "delayMs", json!(DAY * 1000)).await;
    let before = due_at(&broker, "before").await;
    machine.set_ahead(JUMP).await;
    schedule(&broker, "during", "delayMs", json!(DAY * 1000)).await;
    let push = "SELECT queen.push('absolute', 'p', '{}'::jsonb, 'm', \
        jsonb_build_object('timerKey', 't', 'deliverAt', now() + interval '1 day'))";
    machine.pool.execute(push).await.unwrap();
    machine.wait_until("SELECT count(*) = 5 FROM queen.timers WHERE deliver_at > now() - interval '1 hour'").await;
    let absolute = due_at(&broker, "absolute").await;

    machine.broker.kill();
    machine.clock.set_ahead(0);
    machine.broker.restart().await;
    let broker = machine.broker.client();
    let ticks = Pop::queue("ticks").group("g").set("subscriptionMode", "new").wait_ms(20_000);
    assert!(!broker.pop(&ticks).await.is_empty());
    let hourly = due_at(&broker, "hourly").await;
    assert!(hourly.minute() == 0 && hourly <= Utc::now() + TimeDelta::hours(1), "{hourly}");
    let during = due_at(&broker, "during").await;
    assert!((before..before + TimeDelta::minutes(10)).contains(&during), "{during}");
    assert_eq!((due_at(&broker, "before").await, due_at(&broker, "absolute").await), (before, absolute));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_is_behind_shortens_no_wait() {
    let (machine, broker) = Machine::start().await;
    schedule(&broker, "later", "delayMs", json!(3_600_000)).await;
    increment(&broker, "hourly", 3600).await;
    let times = async || (due_at(&broker, "later").await, expiry(&broker, "hourly").await);
    let before = times().await;
    broker.push_ids("q", "p", ["old"]).await;
    broker.pop(&Pop::partition("q", "other").group("g").set("subscriptionFrom", Utc::now().to_rfc3339())).await;
    broker.push_ids("deleted", "p", ["m"]).await;
    broker.delete_queue("deleted").await;
    // The second step back undoes a jump forward, but that jump was the correction.
    for _ in 0..2 {
        machine.set_back_to(-365 * DAY).await;
        machine.set_ahead(-120).await;
        machine.wait_until("SELECT seen_at > stepped_at FROM queen.clock").await;
        machine.set_ahead(0).await;
    }
    assert!(machine.holds("SELECT deleted_at > now() - interval '1 hour' FROM queen.deleted_queues").await);
    assert_eq!(times().await, before);
    let is_kept = "SELECT subscribed_at > now() - interval '1 hour' FROM queen.consumer_groups WHERE name = 'g'";
    assert!(machine.holds(is_kept).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_is_no_jump_and_an_operator_can_ask_for_the_repair() {
    let (mut machine, _) = Machine::start().await;
    machine.broker.kill();
    machine.clock.set_ahead(JUMP);
    machine.broker.restart().await;
    machine.set_ahead(JUMP).await;
    let broker = machine.broker.client();
    increment(&broker, "hourly", 3600).await;
    let before = expiry(&broker, "hourly").await;
    machine.set_back_to(0).await;
    assert_eq!(expiry(&broker, "hourly").await, before);
    let report = broker.get("/api/v1/system/doctor").await.json().to_string();
    assert!(report.contains(REPAIR), "{report}");
    machine.pool.execute(REPAIR).await.unwrap();
    machine.wait_until("SELECT expires_at - now() BETWEEN '50 minutes' AND '61 minutes' FROM queen.kv").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_does_not_look_unused_after_the_clock_was_behind() {
    let (machine, broker) = Machine::start().await;
    broker.configure("q", json!({"groupExpirySeconds": 7 * DAY})).await;
    broker.pop(&Pop::queue("q").group("before")).await;
    machine.set_ahead(-30 * DAY).await;
    broker.pop(&Pop::queue("q").group("during")).await;
    let are_fresh = "SELECT count(*) >= 2 AND bool_and(now() - used_at BETWEEN '0' AND '1 hour') FROM queen.group_uses";
    machine.wait_until(are_fresh).await;
    machine.set_ahead(0).await;
    machine.wait_until(are_fresh).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unordered_leases_expire_after_a_correction_even_if_they_are_extended() {
    let (machine, broker) = Machine::start().await;
    machine.set_ahead(JUMP).await;
    for queue in ["leased", "extended"] {
        broker.configure(queue, json!({"ordered": false})).await;
        broker.push_ids(queue, "p", ["m"]).await;
    }
    broker.pop(&waiting("leased").lease(3)).await;
    let lease = broker.pop(&waiting("extended").lease(600)).await.lease_id;
    machine.set_ahead(0).await;
    broker.extend(&lease, 600).await;
    assert_eq!(broker.pop(&waiting("leased")).await.ids(), ["m"]);
    assert!(machine.holds("SELECT max(next_due) < now() + interval '1 hour' FROM queen.log_consumers").await);
}

/// A group would otherwise compare its snapshot with another server's transaction ids, and skip new messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identically_built_servers_do_not_trust_each_others_snapshots() {
    let mut origins = Vec::new();
    for _ in 0..2 {
        let server = Server::with_new_identity("autovacuum = off\nshared_buffers = 16MB\n");
        let url = server.url("postgres");
        let _broker = BrokerProcess::on(&url).await;
        let pool = PgPool::connect(&url).await.unwrap();
        origins.push(sqlx::query_scalar::<_, i64>("SELECT queen.xid_origin()").fetch_one(&pool).await.unwrap());
    }
    assert_ne!(origins[0], origins[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_deletion_in_the_future_does_not_quarantine_later_pushes() {
    let (machine, broker) = Machine::start().await;
    broker.push_ids("q", "p", ["old"]).await;
    machine.set_ahead(JUMP).await;
    broker.delete_queue("q").await;
    machine.set_ahead(0).await;
    broker.post_json("/api/v1/system/maintenance", &json!({"enabled": true})).await.expect(200);
    broker.push(json!([{"queue": "q", "transactionId": "spooled", "payload": 1}])).await;
    machine.wait_until("SELECT deleted_at < now() FROM queen.deleted_queues").await;
    broker.post_json("/api/v1/system/maintenance", &json!({"enabled": false})).await.expect(200);
    assert_eq!(broker.pop(&waiting("q")).await.ids(), ["spooled"]);
}

/// Spools one push before and one after a `DELETE` of `path`, just after only the database's clock has jumped.
async fn assert_only_the_later_push_survives(jump: i64, path: &str) {
    let broker_clock = Clock::new();
    let (machine, broker) = Machine::start_with(Some(&broker_clock)).await;
    let spool = async |id: &str| {
        let results = broker.push(json!([{"queue": "q", "partition": "p", "transactionId": id, "payload": 1}])).await;
        assert_eq!(results[0].status, "buffered");
    };
    // The broker has used the clock offset from before the jump.
    broker.post_json("/api/v1/system/maintenance", &json!({"enabled": true})).await.expect(200);
    spool("first").await;
    broker.post_json("/api/v1/system/maintenance", &json!({"enabled": false})).await.expect(200);
    machine.wait_until("SELECT last_offset = 0 FROM queen.log_partitions").await;
    broker.post_json("/api/v1/system/maintenance", &json!({"enabled": true})).await.expect(200);
    // The task that repairs stored times is stuck, as it would be during a long repair.
    let mut holder = machine.pool.begin().await.unwrap();
    sqlx::query("LOCK queen.clock IN EXCLUSIVE MODE").execute(&mut *holder).await.unwrap();
    machine.wait_until("SELECT true FROM pg_locks WHERE NOT granted AND relation = 'queen.clock'::regclass").await;
    machine.clock.set_ahead(jump);
    broker.wait_for_clock_offset(PATIENCE).await;
    spool("earlier").await;
    // The offset can be too large by the duration of a clock query, so let more time than that pass.
    broker.wait_for_clock_offset(PATIENCE).await;
    delete(&broker, path).await.expect(200);
    spool("later").await;
    holder.commit().await.unwrap();
    broker.post_json("/api/v1/system/maintenance", &json!({"enabled": false})).await.expect(200);
    assert_eq!(broker.pop(&waiting("q")).await.ids(), ["later"], "{path} after a jump of {jump} s");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spooled_push_does_not_outlive_its_queue_after_the_clock_steps_back() {
    assert_only_the_later_push_survives(-JUMP, "q").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_that_follows_an_erasure_is_kept_after_the_clock_jumps_forward() {
    assert_only_the_later_push_survives(JUMP, "q/partitions/p").await;
}

/// The target never reads a wrong clock, just as after a jump between two readings.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn imported_times_from_a_clock_that_was_ahead_are_repaired_on_request() {
    let ((machine, source), target) = tokio::join!(Machine::start(), TestBroker::start());
    increment(&source, "monthly", 30 * DAY).await;
    machine.set_ahead(JUMP).await;
    source.configure("unordered", json!({"ordered": false})).await;
    for queue in ["ordered", "unordered"] {
        source.push_ids(queue, "p", ["m"]).await;
        let mut retry = source.pop(&waiting(queue)).await.messages[0].item("retry");
        retry["delayMs"] = json!(600_000);
        assert!(source.ack_one("g", retry).await.success);
    }
    increment(&source, "monthly", 30 * DAY).await;
    increment(&source, "short", 600).await;
    schedule(&source, "relative", "delayMs", json!(600_000)).await;
    let push = "SELECT queen.push('absolute', 'p', '{}'::jsonb, 'm', \
        jsonb_build_object('timerKey', 't', 'deliverAt', now() + interval '1 day'))";
    machine.pool.execute(push).await.unwrap();

    import(&target, &[], &export(&source, &[]).await).await;
    target.db.execute(REPAIR).await;
    let is_repaired = "SELECT bool_and(at - now() BETWEEN '5 minutes' AND '15 minutes') AND count(at) = 4 FROM (VALUES \
        ((SELECT max(not_before) FROM queen.log_consumers WHERE handed_out IS NULL)), ((SELECT max(due_at) FROM queen.deliveries)), \
        ((SELECT min(expires_at) FROM queen.kv)), ((SELECT min(deliver_at) FROM queen.timers))) AS waits (at)";
    eventually(3 * PATIENCE, async || sqlx::query_scalar(is_repaired).fetch_one(&target.db.pool).await.unwrap()).await;
    assert_eq!(due_at(&target, "absolute").await, due_at(&source, "absolute").await);
    assert_eq!(expiry(&target, "monthly").await, expiry(&source, "monthly").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeating_timer_continues_if_the_clock_steps_back_while_it_fires() {
    let (machine, broker) = Machine::start().await;
    broker.push_ids("q", "Default", ["first"]).await;
    machine.set_ahead(JUMP).await;
    // The broker locks an existing partition after it has read the timer, and before it stores the next due time.
    let mut holder = machine.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM queen.log_partitions FOR NO KEY UPDATE").execute(&mut *holder).await.unwrap();
    schedule(&broker, "q", "repeat", json!({"everySeconds": 1})).await;
    machine.wait_until("SELECT true FROM pg_locks, queen.timers WHERE NOT granted AND fire_at <= now()").await;
    machine.clock.set_ahead(0);
    holder.commit().await.unwrap();
    machine.wait_until("SELECT last_offset > 2 FROM queen.log_partitions").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newest_move_task_is_listed_first_after_the_clock_steps_back() {
    let (machine, broker) = Machine::start().await;
    let (sqs, source) = (Sqs::new(broker.address, Protocol::Json), format!("{ARN}:dead"));
    let policy = json!({"deadLetterTargetArn": source, "maxReceiveCount": 1});
    sqs.create("dead", json!({})).await.unwrap();
    sqs.create("q", json!({"RedrivePolicy": policy.to_string()})).await.unwrap();
    for (ahead, rate) in [(JUMP, 1), (0, 2), (0, 3)] {
        machine.set_ahead(ahead).await;
        let task = json!({"SourceArn": source, "MaxNumberOfMessagesPerSecond": rate});
        sqs.call("StartMessageMoveTask", task).await.unwrap();
        machine.wait_until("SELECT bool_and(state = 'completed') FROM queen.move_tasks").await;
        let listed = sqs.call("ListMessageMoveTasks", json!({"SourceArn": source})).await.unwrap();
        assert_eq!(listed["Results"][0]["MaxNumberOfMessagesPerSecond"], rate);
    }
}
