//! Finding the partitions that hold state, and leasing the idle ones.

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{GROUP, Shard, call, delete, pop, upsert};
use crate::harness::{Client, PATIENCE, Pop, Road, TestBroker, eventually};

async fn claim(client: &Client, query: &Value, partitions: &[&str], group: &str) -> Value {
    let body =
        json!({ "query_id": query, "partition_ids": partitions, "consumer_group": group, "lease_seconds": 9000 });
    call(client, "claim", body).await
}

fn column<'a>(response: &'a Value, field: &str) -> Vec<&'a str> {
    response["partitions"].as_array().unwrap().iter().map(|row| row[field].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_partition_is_leased_to_one_worker() {
    let broker = TestBroker::start().await;
    let mut shards = Vec::new();
    for name in ["idle", "backlog", "busy"] {
        let shard = Shard::leased(&broker, name, &["a"]).await;
        let ack = (name != "busy").then(|| shard.ack());
        shard.commit(&broker, json!({ "state_ops": [upsert("k", json!(1))], "ack": ack })).await;
        shards.push(shard);
    }
    broker.push_ids("in", "backlog", ["b"]).await;
    broker.push_ids("other", "p", ["a"]).await;
    let elsewhere = broker.pop(&Pop::queue("other")).await.partition_id;
    let (query, [idle, backlog, busy]) = (&shards[0].query, [0, 1, 2].map(|nth| shards[nth].partition.as_str()));

    let first = claim(&broker, query, &[busy, idle, "?", backlog, idle, &elsewhere], "").await;
    assert_eq!(column(&first, "status"), ["busy", "claimed", "missing", "backlog", "missing"]);
    assert_eq!(first["lease_seconds"], 600);
    assert_eq!(broker.extend(first["lease_id"].as_str().unwrap(), 900).await["renewed"], 1);
    let close =
        |claim: &Value| json!({ "state_ops": [delete("k")], "ack": { "leaseId": claim["lease_id"], "count": 0 } });
    broker.db.expire_leases().await;
    assert_eq!(shards[0].cycle(&broker, close(&first)).await["reason"], "invalid_lease");

    let only = [idle];
    let claims = join_all((0..8).map(|_| claim(&broker, query, &only, GROUP))).await;
    let won: Vec<&Value> = claims.iter().filter(|claim| column(claim, "status") == ["claimed"]).collect();
    assert_eq!(won.len(), 1, "{claims:?}");
    broker.push_ids("in", "idle", ["b"]).await;
    assert!(broker.pop(&Pop::partition("in", "idle").group(GROUP)).await.is_empty());
    assert_eq!(shards[0].commit(&broker, close(won[0])).await["ack_result"]["count"], 0);
    assert_eq!(pop(&broker, "idle").await.ids(), ["b"]);

    // Groups without a cursor: one that has never popped, and one that starts after these messages.
    assert_eq!(column(&claim(&broker, query, &[busy], "unknown").await, "status"), ["backlog"]);
    broker.pop(&Pop::partition("in", "idle").group("late").set("subscriptionMode", "new")).await;
    let last_group_id = async || {
        let sql = "SELECT last_value FROM queen.consumer_groups_id_seq";
        sqlx::query_scalar::<_, i64>(sql).fetch_one(&broker.db.pool).await.unwrap()
    };
    let before = last_group_id().await;
    assert_eq!(column(&claim(&broker, query, &[busy], "late").await, "status"), ["claimed"]);
    assert_eq!(last_group_id().await, before, "a group that exists uses up no id");
    assert_eq!(claim(&broker, &json!("?"), &[idle], "").await["error"], "query not found");

    let mut with_state = [backlog, busy];
    with_state.sort_unstable();
    let list = async |mut fields: Value| {
        fields["query_id"] = query.clone();
        call(&broker, "state/partitions", fields).await
    };
    let page = list(json!({ "limit": 1 })).await;
    let last = list(json!({ "limit": 1, "after": page["next"] })).await;
    assert_eq!([column(&page, "partition_id"), column(&last, "partition_id")].concat(), with_state);
    assert_eq!(last["next"], Value::Null);
    broker.db.execute("UPDATE queen.stream_shards SET updated_at = updated_at - interval '2 hours'").await;
    shards[1].commit(&broker, json!({ "state_ops": [upsert("k", json!(2))] })).await;
    shards[2].commit(&broker, json!({ "state_ops": [delete("none")] })).await;
    assert_eq!(column(&list(json!({ "untouched_for_ms": 3_600_000 })).await, "partition"), ["busy"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_partition_stays_as_long_as_it_has_state() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    broker.configure("in", json!({ "retentionEnabled": true, "retentionSeconds": 3600 })).await;
    let (kept, stateless) =
        (Shard::leased(&broker, "kept", &["a"]).await, Shard::leased(&broker, "stateless", &["a"]).await);
    kept.commit(&broker, json!({ "state_ops": [upsert("k", json!(1))], "ack": kept.ack() })).await;
    stateless.commit(&broker, json!({ "ack": stateless.ack() })).await;
    broker.db.age(4_000_000).await;
    eventually(PATIENCE, || broker.db.is_swept()).await;
    eventually(PATIENCE, async || {
        broker.db.grow_old(None).await;
        broker.db.execute("UPDATE queen.empty_partitions SET look_at = '-infinity'").await;
        broker.db.last_offset("in", "stateless").await.is_none()
    })
    .await;
    assert_eq!(kept.state(&broker, json!({})).await, json!([["k", 1]]));
    assert_eq!(column(&claim(&broker, &kept.query, &[&kept.partition], "unknown").await, "status"), ["claimed"]);
}
