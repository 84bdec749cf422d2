//! Two brokers on one database.

use uuid::{NoContext, Timestamp, Uuid};

use super::{Stand, is, shows};
use crate::harness::{BrokerProcess, PATIENCE, Pop, eventually};

/// What one says the other hears, and what one stores the other looks up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_brokers_tell_each_other_is_counted_on_both_sides() {
    count_on_both_sides(true).await;
    count_on_both_sides(false).await;
}

async fn count_on_both_sides(is_guarded: bool) {
    let stand = Stand::with(&[]).await;
    let one = &stand.client;
    let second =
        BrokerProcess::on_with(&stand.db.url, &[("REGENT_GUARDED_WRITES", is_guarded.to_string().as_str())]).await;
    let other = &second.client();
    shows(one, &[("regent_peers", is(1))]).await;
    shows(other, &[("regent_peers", is(1)), ("regent_peer_notifications_lost_total", is(0))]).await;
    let (client, pop) = (other.clone(), Pop::queue("told").group("g").wait_ms(50_000));
    let waiting = tokio::spawn(async move { client.pop(&pop).await });
    shows(other, &[("queen_parked_long_polls", is(1))]).await;
    one.push_ids("told", "p", ["m"]).await;
    assert_eq!(waiting.await.unwrap().ids(), ["m"]);
    // Others hear of something a moment before whoever says it has counted it.
    eventually(PATIENCE, async || {
        let heard = other.metric("regent_peer_notifications_heard_total").await;
        heard >= 1.0 && heard <= one.metric("regent_peer_notifications_sent_total").await
    })
    .await;

    // A partition that this broker has not stored in before, an id made long ago, and what the other has stored since.
    one.push_ids("q", "p", ["a"]).await;
    stand.db.execute("UPDATE queen.log_txns SET created_at = created_at - interval '5 minutes', dated = true").await;
    one.push_ids("q", "p", ["newer"]).await;
    other.push_ids("q", "p", ["b"]).await;
    shows(other, &[("regent_dedup_reads_total{kind=window}", is(1)), ("regent_dedup_reads_total", is(1))]).await;
    let seconds = chrono::Utc::now().timestamp().unsigned_abs() - 300;
    let made_before = Uuid::new_v7(Timestamp::from_unix(NoContext, seconds, 0)).to_string();
    other.push_ids("q", "p", [made_before]).await;
    // The read before a guarded push has also cached the old id, which leaves nothing to search for.
    let searches = usize::from(!is_guarded);
    shows(
        other,
        &[("regent_dedup_reads_total{kind=earlier}", is(searches)), ("regent_dedup_reads_total", is(1 + searches))],
    )
    .await;
    one.push_ids("q", "p", ["c"]).await;
    shows(one, &[("regent_dedup_reads_total{kind=from_offset}", is(1)), ("regent_dedup_reads_total", is(1))]).await;
}
