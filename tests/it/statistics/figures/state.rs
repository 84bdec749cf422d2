//! Keys, locks and timers.

use reqwest::Method;
use serde_json::{Value, json};

use super::{Stand, is, shows};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_happens_to_keys_locks_and_timers_is_counted() {
    let stand = Stand::with(&[("QUEEN_KV_EXPIRE_EVERY_MS", "100"), ("QUEEN_SWEEPER_MAX_ATTEMPTS", "1")]).await;
    let (client, db) = (&stand.client, &stand.db);
    let post = async |route: &str, body: Value| client.post_json(&format!("/api/v1/{route}"), &body).await;
    let marker =
        json!([{ "op": "putIfAbsent", "ns": "n", "key": "k", "value": 123, "ttlSeconds": 600, "required": true }]);
    post("kv", marker.clone()).await;
    post("transaction", json!({ "operations": [], "kv": marker })).await;
    client.get("/api/v1/kv/n/k").await;
    let keys = [
        ("queen_kv_ops_total{op=put,outcome=yes}", is(1)),
        ("queen_kv_ops_total{op=put,outcome=no}", is(1)),
        ("queen_kv_ops_total{op=get,outcome=yes}", is(1)),
        ("queen_kv_bytes_total{direction=read}", is(3)),
        ("queen_kv_bytes_total{direction=written}", is(3)),
    ];
    shows(client, &keys).await;
    for _ in 0..3 {
        post("locks", json!([{ "op": "acquire", "name": "l", "ttlSeconds": 600 }])).await;
    }

    // Neither can be worked off: timers are paused, and somebody has the row of the key.
    post("system/kv-timers", json!({ "timersFire": false })).await;
    let timer = |queue| json!({ "op": "schedule", "queue": queue, "timerKey": "k", "delayMs": -100_000, "txn": "t", "payload": "MQ==" });
    post("timers", json!([timer("q"), timer("damaged")])).await;
    let mut holder = db.pool.begin().await.unwrap();
    sqlx::query("SELECT FROM queen.kv FOR KEY SHARE").execute(&mut *holder).await.unwrap();
    db.execute("UPDATE queen.kv SET expires_at = now() - interval '1000 s' WHERE ns = 'n'").await;
    let overdue = [
        ("regent_lock_requests_total{outcome=acquired}", is(1)),
        ("regent_lock_requests_total{outcome=held}", is(2)),
        ("regent_timer_operations_total{status=scheduled}", is(2)),
        ("regent_state_paused{switch=timersFire}", is(1)),
        ("queen_timers_due", is(2)),
        ("queen_timers_oldest_late_seconds", 100.0..=200.0),
        ("queen_kv_expired_not_pruned", is(1)),
        ("queen_kv_expiry_lag_seconds", 1000.0..=1100.0),
    ];
    shows(client, &overdue).await;

    holder.rollback().await.unwrap();
    db.execute("UPDATE queen.timers SET is_zstd = true WHERE queue = 'damaged'").await;
    post("system/kv-timers", json!({ "timersFire": true })).await;
    let nothing = json!({ "maxRows": 0, "maxTimers": 0 }).to_string();
    client.try_send(Method::PUT, "/api/v1/system/kv-timers/quotas/default", Some(nothing.into())).await.unwrap();
    post("kv", marker).await.expect(403);
    post("timers", json!([timer("q")])).await.expect(403);
    let worked_off = [
        ("regent_state_paused", is(0)),
        ("regent_timers_total{result=fired}", is(1)),
        ("regent_timers_total{result=dead}", is(1)),
        ("queen_timers_fire_lag_seconds_sum", 100.0..=200.0),
        ("queen_timers_oldest_late_seconds", is(0)),
        ("regent_kv_pruned_total", is(1)),
        ("queen_kv_expiry_lag_seconds", is(0)),
        ("queen_kv_read_rejected_total{reason=quota}", is(1)),
        ("queen_timers_schedule_rejected_total{reason=quota}", is(1)),
    ];
    shows(client, &worked_off).await;
}
