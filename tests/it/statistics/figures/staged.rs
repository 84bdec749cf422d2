//! What applications push and acknowledge in their own transactions.

use serde_json::json;

use super::{Stand, is, shows};
use crate::harness::Pop;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_commits_with_applications_is_counted_and_what_cannot_be_stored_is_shown() {
    let stand = Stand::with(&[]).await;
    let client = &stand.client;
    stand
        .db
        .execute(
            "SELECT queen.push('q', 'p', to_jsonb(n), transaction_id => 'm' || n % 3) FROM generate_series(1, 4) n",
        )
        .await;
    let popped = client.pop(&Pop::queue("q").group("g").all().wait_ms(10_000)).await;
    assert_eq!(popped.messages.len(), 3);
    let ack = sqlx::query("SELECT queen.ack($1)").bind(&popped.lease_id);
    ack.execute(&stand.db.pool).await.unwrap();
    let carried_on = [
        ("regent_staged_messages_total{result=stored}", is(3)),
        ("regent_staged_messages_total{result=duplicate}", is(1)),
        ("regent_staged_age_seconds_count", is(1)),
        ("regent_staged_acks_total", is(1)),
        ("regent_staged_partitions_held", is(0)),
    ];
    shows(client, &carried_on).await;

    let mut open = stand.db.pool.begin().await.unwrap();
    for queue in ["q", "free"] {
        let push = sqlx::query("SELECT queen.push($1, 'p', '5')").bind(queue);
        push.execute(&mut *open).await.unwrap();
    }
    // This broker has no key.
    client.configure("q", json!({ "encryptionEnabled": true })).await;
    open.commit().await.unwrap();
    let held = [("regent_staged_partitions_held", is(1)), ("regent_staged_messages_total{result=stored}", is(4))];
    shows(client, &held).await;
    client
        .configure_reply(&json!({ "queue": "q", "mode": "merge", "options": { "encryptionEnabled": false } }))
        .await
        .expect(200);
    let mended = [("regent_staged_partitions_held", is(0)), ("regent_staged_messages_total{result=stored}", is(5))];
    shows(client, &mended).await;
}
