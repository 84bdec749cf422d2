//! The ack of a cycle moves the cursor by position.

use serde_json::json;

use super::{GROUP, Shard, output, pop, register, upsert};
use crate::harness::{Aged, PATIENCE, Pop, Road, TestBroker, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partial_ack_keeps_the_lease_and_a_nack_commits_nothing() {
    let broker = TestBroker::start().await;
    let shard = Shard::leased(&broker, "p", &["a", "b", "c", "d", "e", "f"]).await;
    let partial = |lease: &str, last: &str, count: i64| {
        json!({ "ack": { "leaseId": lease, "transactionId": last, "count": count }, "release_lease": false,
                "state_ops": [upsert("last", json!(last))], "push_items": [output(json!(last))] })
    };
    let done = shard.commit(&broker, partial(&shard.lease, "c", 3)).await;
    assert_eq!(done["ack_result"], json!({ "success": true, "count": 3, "lease_released": false, "dlq": false }));
    assert_eq!(shard.cycle(&broker, partial(&shard.lease, "c", 3)).await["reason"], "already_committed");
    assert!(broker.pop(&Pop::queue("in").group(GROUP)).await.is_empty());
    broker.db.expire_leases().await;
    let rest = pop(&broker, "p").await;
    assert_eq!(rest.ids(), ["d", "e", "f"]);

    let mut nack = partial(&rest.lease_id, "f", 3);
    nack["ack"]["status"] = json!("dlq");
    let done = shard.commit(&broker, nack).await;
    assert_eq!(done["ack_result"], json!({ "success": true, "count": 0, "lease_released": true, "dlq": false }));
    assert_eq!(shard.state(&broker, json!({})).await, json!([["last", "c"]]));
    assert_eq!(broker.db.last_offset("out", "p").await, Some(0));
    let cursor = broker.db.cursor("in", "p", GROUP).await;
    assert_eq!((cursor.committed, cursor.leased, cursor.batch_retry_count), (2, false, 0));

    let rest = pop(&broker, "p").await;
    broker.push_ids("in", "p", ["later"]).await;
    assert_eq!(shard.commit(&broker, partial(&rest.lease_id, "unknown", 99)).await["ack_result"]["count"], 3);
    let cursor = broker.db.cursor("in", "p", GROUP).await;
    assert_eq!((cursor.committed, cursor.leased), (5, true), "the count stops at the end of the batch");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partial_ack_does_not_count_what_retention_deleted_before_the_pop() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    broker.configure("in", json!({ "retentionEnabled": true, "retentionSeconds": 3600 })).await;
    let query = register(&broker).await;
    broker.push_ids("in", "p", ["old 1", "old 2"]).await;
    pop(&broker, "p").await;
    broker.push_ids("in", "p", ["a", "b", "c"]).await;
    broker.db.expire_leases().await;
    broker.db.age_front("in", "p", Aged::Segments, 2, 7200).await;
    eventually(PATIENCE, async || broker.db.log_bounds("in", "p").await.unwrap().0 == 2).await;
    let popped = pop(&broker, "p").await;
    assert_eq!(popped.ids(), ["a", "b", "c"]);
    let ack = json!({ "leaseId": popped.lease_id, "transactionId": "b", "count": 2 });
    let shard = Shard { query, partition: popped.partition_id, lease: popped.lease_id };
    shard.commit(&broker, json!({ "ack": ack, "release_lease": false })).await;
    assert_eq!(broker.db.cursor("in", "p", GROUP).await.committed, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partial_ack_is_applied_once_if_its_id_is_reused_or_its_hash_is_purged() {
    const PURGE_HASHES: &str = "WITH purged AS (UPDATE queen.log_partitions SET txns_start = last_offset + 1 WHERE name = 'purged' \
        RETURNING id) DELETE FROM queen.log_txns WHERE partition_id IN (SELECT id FROM purged)";
    let broker = TestBroker::start().await;
    broker.configure("in", json!({ "dedupWindowSeconds": 0 })).await;
    let query = register(&broker).await;
    for (partition, last) in [("reused", "b"), ("purged", "e")] {
        broker.push_ids("in", partition, ["a", "b", "c", "d"]).await;
        broker.push_ids("in", partition, [last]).await;
        broker.db.execute(PURGE_HASHES).await;
        let popped = pop(&broker, partition).await;
        let shard = Shard { query: query.clone(), partition: popped.partition_id, lease: popped.lease_id };
        let two_up_to = |id: &str| json!({ "ack": { "leaseId": shard.lease, "transactionId": id, "count": 2 }, "release_lease": false });
        shard.commit(&broker, two_up_to("b")).await;
        assert_eq!(shard.cycle(&broker, two_up_to("b")).await["reason"], "already_committed", "{partition}");
        shard.commit(&broker, two_up_to("d")).await;
        assert_eq!(broker.db.cursor("in", partition, GROUP).await.committed, 3, "{partition}");
    }
}
