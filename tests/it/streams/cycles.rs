//! A cycle commits its state, output and ack together or not at all (I10).

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{GROUP, Shard, call, delete, output, pop, upsert};
use crate::harness::{Broker, Cut, Pop, Proxy, Road, TestBroker};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_cycle_leaves_nothing_behind() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        (config.streams.value_bytes_max, config.streams.partition_bytes_max) = (200, 500);
    })
    .await;
    let shard = Shard::leased(&broker, "p", &["a", "b"]).await;
    let cycle = |operations: Value, ack: Value| json!({ "state_ops": operations, "push_items": [output(json!(1))], "ack": ack });
    let (small, large) = (upsert("k", json!(1)), |key| upsert(key, json!("x".repeat(150))));
    let (no_query, no_partition) =
        (Shard { query: json!("?"), ..shard.clone() }, Shard { partition: "?".into(), ..shard.clone() });
    for (shard, operations, ack, error) in [
        (&shard, json!([small]), json!({}), "invalid or expired lease"),
        (&shard, json!([small]), json!({ "leaseId": uuid::Uuid::now_v7() }), "invalid or expired lease"),
        (&no_query, json!([small]), shard.ack(), "query not found"),
        (&no_partition, json!([small]), shard.ack(), "partition not found"),
        (&shard, json!([small, { "type": "add", "key": "k" }]), shard.ack(), "state_ops[1].type"),
        (&shard, json!([{ "type": "upsert", "key": "k" }]), shard.ack(), "state_ops[0].value"),
        (&shard, json!([delete(&"k".repeat(1025))]), shard.ack(), "longer than 1024 bytes"),
        (&shard, json!([upsert("k", json!("x".repeat(200)))]), shard.ack(), "--stream-value-bytes-max"),
        (&shard, json!([large("a"), large("b"), large("c")]), shard.ack(), "651 bytes"),
        (&shard, json!([delete("window")]), Value::Null, "already committed"),
    ] {
        let done = shard.cycle(&broker, cycle(operations, ack)).await;
        assert!(done["success"] == false && done["error"].as_str().unwrap().contains(error), "{error}: {done}");
    }
    let mut other_group = shard.body(cycle(json!([small]), shard.ack()));
    other_group["consumer_group"] = json!("other");
    assert_eq!(call(&broker, "cycle", other_group).await["reason"], "invalid_lease");
    broker.db.expire_leases().await;
    assert_eq!(shard.cycle(&broker, cycle(json!([small]), shard.ack())).await["reason"], "invalid_lease");
    for (field, value) in [("state_ops", json!({})), ("push_items", json!([1])), ("ack", json!({ "count": -1 }))] {
        broker.post_json("/streams/v1/cycle", &shard.body(json!({ field: value }))).await.expect_refusal(&[field]);
    }
    let forged =
        shard.body(json!({ "push_items": [{ "queue": "out", "partition": "p", "headers": { "queen-a": "" } }] }));
    broker.post_json("/streams/v1/cycle", &forged).await.expect_refusal(&["push_items[0].headers.queen-a"]);
    assert_eq!(shard.state(&broker, json!({})).await, json!([]));
    assert_eq!(broker.db.last_offset("out", "p").await, None);

    let again = pop(&broker, "p").await;
    assert_eq!(again.ids(), ["a", "b"]);
    let fits = cycle(json!([large("a"), large("b")]), json!({ "leaseId": again.lease_id }));
    assert_eq!(shard.commit(&broker, fits.clone()).await["ack_result"]["count"], 2);
    assert_eq!(shard.cycle(&broker, fits).await["reason"], "invalid_lease", "a retry is not applied twice");
    assert_eq!(
        (broker.db.last_offset("out", "p").await, broker.db.cursor("in", "p", GROUP).await.committed),
        (Some(0), 1)
    );
    assert_eq!(shard.cycle(&broker, json!({ "state_ops": [large("c")] })).await["reason"], "state_too_large");
    shard.commit(&broker, json!({ "state_ops": [large("c"), delete("a"), large("b")] })).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_is_filtered_and_output_is_deduplicated() {
    let broker = TestBroker::start().await;
    let shard = Shard::leased(&broker, "p", &["a"]).await;
    let rows = [
        ("", json!(null)),
        ("a\0b", json!({ "windowEnd": 10 })),
        ("a\u{1}\u{1}\u{2}", json!({ "windowEnd": "5" })),
        ("a%\u{1f}x", json!({ "windowEnd": 20.5 })),
        ("ab", json!([5])),
        ("é", json!("\0")),
    ];
    let mut operations: Vec<Value> = rows.iter().rev().map(|(key, value)| upsert(key, value.clone())).collect();
    operations.splice(0..0, [delete("ab"), upsert("ab", json!(0)), upsert("gone", json!(0)), delete("gone")]);
    broker.push_ids("out", "p", ["old"]).await;
    let item = |id: &str| json!({ "queue": "out", "partition": "p", "transactionId": id, "data": id, "headers": { "id": id } });
    let items = json!([item("old"), { "queue": "" }, item("new"), { "queue": "out", "partition": "p", "transaction_id": "new" }, { "queue": "out", "partition": "p", "messageId": "new" }]);
    let done = shard.commit(&broker, json!({ "state_ops": operations, "push_items": items })).await;
    assert_eq!(
        (&done["state_ops_applied"], &done["queueName"], &done["ack_result"]),
        (&json!(10), &json!("in"), &Value::Null)
    );
    let statuses: Vec<_> = done["push_results"].as_array().unwrap().iter().map(|result| &result["status"]).collect();
    assert_eq!(statuses, ["duplicate", "queued", "duplicate", "duplicate"]);
    let stored = broker.pop(&Pop::queue("out").group("g").all().batch(10)).await;
    assert_eq!(stored.ids(), ["old", "new"]);
    assert_eq!(stored.messages[1].headers, Some(json!({ "id": "new" })));
    assert!(broker.db.cursor("in", "p", GROUP).await.leased, "a cycle without an ack leaves the cursor alone");

    for (filter, expected) in [
        (json!({ "keys": [] }), &[0, 1, 2, 3, 4, 5][..]),
        (json!({ "keys": "ab", "ripe_at_or_before": "9" }), &[0, 1, 2, 3, 4, 5]),
        (json!({ "keys": ["é", "a\0b", "é", "none"] }), &[1, 5]),
        (json!({ "key_prefix": "a%" }), &[3]),
        (json!({ "key_prefix": "a\u{1}" }), &[2]),
        (json!({ "ripe_at_or_before": 20.5 }), &[1, 3]),
        (json!({ "ripe_at_or_before": 20, "key_prefix": "a", "keys": ["a\0b", "a%\u{1f}x"] }), &[1]),
    ] {
        let expected: Value = expected.iter().map(|nth| json!(rows[*nth])).collect();
        assert_eq!(shard.state(&broker, filter.clone()).await, expected, "{filter}");
    }
}

/// Cycles without a lease can race, in one flush or on two brokers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_cycles_keep_exact_totals_and_close_a_window_once() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    let shard = Shard::leased(&broker, "p", &["a"]).await;
    shard.commit(&broker, json!({ "state_ops": [upsert("window", json!(7))] })).await;
    let cycles = (0..40).map(|nth: usize| {
        let fields = match nth % 5 {
            0 => json!({ "state_ops": [delete("window")], "push_items": [output(json!(7))] }),
            key => json!({ "state_ops": [upsert(&key.to_string(), json!("x".repeat(nth))), delete(&(nth % 7).to_string())] }),
        };
        shard.cycle(if nth.is_multiple_of(2) { &broker } else { &other }, fields)
    });
    assert_eq!(join_all(cycles).await.iter().filter(|done| done["success"] == true).count(), 33);
    assert_eq!(broker.db.last_offset("out", "p").await, Some(0));
    let totals = "SELECT (SELECT (count(*), sum(64 + length(key) + length(value)))::text FROM queen.stream_state), \
                    (SELECT (coalesce(sum(keys), 0), sum(bytes))::text FROM queen.stream_shards)";
    let (counted, recorded): (String, String) = sqlx::query_as(totals).fetch_one(&broker.db.pool).await.unwrap();
    assert_eq!(counted, recorded);
    other.stop().await;
}

/// Clients retry after a 503. After a 404 they give the batch up, and its partition waits for the lease to expire.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_is_not_reported_as_a_foreign_partition() {
    let broker = TestBroker::start().await;
    let shard = Shard::leased(&broker, "p", &["a"]).await;
    let proxy = Proxy::to(&broker.db).await;
    let with_tenants = Broker::tuned(&proxy.url, |config| {
        config.authentication.tenancy_header = true;
        config.postgres.pool_checkout_timeout_ms = 2000;
    })
    .await;
    proxy.go_down();
    with_tenants.post_json("/streams/v1/cycle", &shard.body(json!({ "ack": shard.ack() }))).await.expect(503);
    proxy.come_back();
    with_tenants.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_breaks_at_the_commit_applies_the_cycle_once() {
    let (broker, proxy) = TestBroker::behind_a_proxy(Road::Fused).await;
    for (nth, cut) in (0..).zip([Cut::Before, Cut::After]) {
        let shard = Shard::leased(&broker, &format!("p{nth}"), &["a"]).await;
        proxy.arm_behind(cut, b"marked key", b"COMMIT");
        let cycle = json!({ "state_ops": [upsert("marked key", json!(1))], "push_items": [output(json!(1))], "ack": shard.ack() });
        shard.commit(&broker, cycle).await;
        assert!(!proxy.is_armed());
        assert_eq!(shard.state(&broker, json!({})).await, json!([["marked key", 1]]));
        assert_eq!(broker.db.last_offset("out", "p").await, Some(nth));
    }
}
