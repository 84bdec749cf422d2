//! Claims that no pop should send.

use regent::ids::{GroupId, LeaseId, PartitionId};
use regent::store::cursors::claims::general::Claim;
use regent::store::database::pool::{Limits, Pool};
use regent::store::{Generation, Store, StoreError};
use serde_json::json;
use uuid::Uuid;

use crate::harness::{PATIENCE, TestBroker};

/// I2, within one request and across two.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_that_names_a_cursor_twice_leases_nothing() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    let beginning = json!({ "timestamp": "1970-01-01T00:00:00Z" });
    broker.post_json("/api/v1/consumer-groups/g/queues/q/seek", &beginning).await.expect(200);
    let sql = "SELECT partition_id, group_id FROM queen.log_consumers";
    let (partition, group): (i64, i32) = sqlx::query_as(sql).fetch_one(&broker.db.pool).await.unwrap();
    let generation = Generation::default();
    let limits = Limits { connections: 1, checkout: PATIENCE, statement: PATIENCE };
    let pool = Pool::new(broker.db.url.as_str().parse().unwrap(), limits, generation.clone());
    let store = Store::open(pool.clone(), pool, generation).await.unwrap();

    let candidates = [(PartitionId(partition), LeaseId(Uuid::new_v4())); 2];
    let twice = Claim {
        group: GroupId(group),
        candidates: candidates.to_vec(),
        messages_max: 10,
        partitions_max: 10,
        lease_seconds: 600,
        delay_seconds: 0,
        window_seconds: 0,
        window_messages: 0,
        conflating: false,
        deliveries_max: 0,
        takes_suspect: true,
        by_label: false,
    };
    let once = Claim { candidates: candidates[..1].to_vec(), ..twice };
    for requests in [vec![&twice], vec![&once, &once]] {
        let answer = store.claim(&requests, None).await;
        std::assert_matches!(answer, Err(StoreError::Refused { .. }));
    }
    assert_eq!(broker.db.live_leases().await, 0);
    store.claim(&[&once], None).await.unwrap();
    assert_eq!(broker.db.live_leases().await, 1);
    store.close().await;
}
