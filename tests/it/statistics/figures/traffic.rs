//! Producers and consumers.

use serde_json::json;

use super::{SOME, Stand, is, shows};
use crate::harness::{Pop, numbered};

fn of_g(pop: Pop, batch: i64) -> Pop {
    pop.group("g").all().batch(batch)
}

/// New and repeated messages, every kind of pop, every kind of ack. One request at a time, so that every flush is known.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_producers_and_consumers_do_is_counted_once() {
    let stand = Stand::with(&[("QUEEN_V2_FUSION_SHARDS", "1")]).await;
    let client = &stand.client;
    client.configure("q", json!({})).await;
    let labelled = json!({ "queue": "labelled", "namespace": "figures", "options": {} });
    client.configure_reply(&labelled).await.expect(200);

    // 16 messages of 9 bytes and their ids, and six of one byte: four that are stored, and a new one twice.
    client.push_ids("q", "a", numbered("a", 0..10)).await;
    client.push_ids("q", "b", numbered("b", 0..5)).await;
    client.push_ids("labelled", "p", ["l"]).await;
    let item = |id: &str| json!({ "queue": "q", "partition": "a", "transactionId": id, "payload": 1 });
    let told = client.push(["a0", "a1", "a2", "a3", "new", "new"].map(item).into_iter().collect()).await;
    let told: Vec<&str> = told.iter().map(|result| result.status.as_str()).collect();
    assert_eq!(told, ["duplicate", "duplicate", "duplicate", "duplicate", "queued", "duplicate"]);

    // All of a batch; then a message that fails, comes again and is given up.
    let popped = client.pop(&of_g(Pop::partition("q", "a"), 10)).await;
    assert_eq!(popped.messages.len(), 10);
    client.ack("g", popped.items("completed")).await;
    for status in ["failed", "dlq"] {
        let popped = client.pop(&of_g(Pop::partition("q", "a"), 10)).await;
        assert_eq!(popped.ids(), ["new"]);
        client.ack("g", popped.items(status)).await;
    }
    assert!(client.pop(&of_g(Pop::partition("q", "a"), 10)).await.is_empty());
    // A batch in two parts, the rest without an ack, and nothing more.
    let popped = client.pop(&of_g(Pop::queue("q"), 3)).await;
    assert_eq!(popped.ids(), ["b0", "b1", "b2"]);
    let items = popped.items("completed");
    client.ack("g", items[..1].to_vec()).await;
    client.ack("g", items[1..].to_vec()).await;
    assert_eq!(client.pop(&of_g(Pop::queue("q"), 3).auto_ack()).await.ids(), ["b3", "b4"]);
    assert!(client.pop(&of_g(Pop::queue("q"), 3)).await.is_empty());
    let popped = client.pop(&of_g(Pop::discover().set("namespace", "figures"), 3).wait_ms(20_000)).await;
    assert!(client.ack_one("g", popped.messages[0].item("completed")).await.success);
    // Without a lease: one that is finished already, and one that never was.
    let done = client.pop(&Pop::partition("q", "a").group("another").all().batch(1)).await;
    let mut items = vec![done.messages[0].leaseless("completed"); 2];
    items[1]["transactionId"] = json!("nowhere");
    let told = client.ack("g", items).await;
    assert_eq!(told.iter().map(|result| result.success).collect::<Vec<_>>(), [true, false], "{told:?}");
    // Three partitions with something for the group, one of them leased.
    for partition in ["r0", "r1", "r2"] {
        client.push_ids("q", partition, [partition]).await;
    }
    assert_eq!(client.pop(&of_g(Pop::queue("q"), 1)).await.messages.len(), 1);

    let pushes = [
        ("queen_process_push_requests_total", is(7)),
        ("queen_process_push_messages_total", is(25)),
        ("regent_push_items_total{status=queued}", is(20)),
        ("regent_push_items_total{status=duplicate}", is(5)),
        ("regent_push_items_total{status=buffered}", is(0)),
        ("regent_push_items_total{status=failed}", is(0)),
        ("regent_push_payload_bytes_total", is(15 * 11 + 10 + 6 + 3 * 11)),
        ("regent_push_segments_total", is(7)),
        // The one that came twice in a request goes once into the flush.
        ("queen_batches_fired_total{op=push}", is(7)),
        ("queen_batch_items_fired_total{op=push}", is(7)),
        ("regent_push_flush_groups_count", is(7)),
        ("regent_push_flush_groups_sum", is(7)),
        ("regent_push_flush_messages_count", is(7)),
        ("regent_push_flush_messages_sum", is(24)),
        ("regent_push_flush_seconds_count", is(7)),
        ("regent_push_flush_seconds_sum", stand.seconds()),
        ("regent_push_flush_retries_total", is(0)),
        ("regent_push_flush_failures_total", is(0)),
        ("regent_db_statement_seconds_count{statement=begin of push}", is(7)),
        ("regent_db_statement_seconds_count{statement=commit of push}", is(7)),
        ("regent_db_statement_seconds_sum{statement=commit of push}", stand.seconds()),
        ("regent_dedup_reads_total{kind=candidates}", is(1)),
        ("regent_dedup_reads_total", is(1)),
        ("regent_dedup_candidates_total", is(4)),
        // 20 ids and the six partitions that they are in.
        ("regent_dedup_memory_bytes", 20.0 * 16.0..=10_000.0),
        ("regent_request_memory_bytes", is(0)),
        ("regent_request_memory_bytes_max", is(512 << 20)),
    ];
    shows(client, &pushes).await;
    let pops = [
        ("queen_process_pop_requests_total", is(10)),
        ("queen_process_pop_messages_total", is(20)),
        ("queen_pop_targeted_total", is(5)),
        ("queen_pop_wildcard_total", is(5)),
        ("regent_pops_total{scope=partition,result=messages}", is(4)),
        ("regent_pops_total{scope=partition,result=empty}", is(1)),
        ("regent_pops_total{scope=queue,result=messages}", is(3)),
        ("regent_pops_total{scope=queue,result=empty}", is(1)),
        ("regent_pops_total{scope=labels,result=messages}", is(1)),
        ("regent_pops_total", is(10)),
        ("regent_pop_deliveries_total{attempt=first}", is(19)),
        ("regent_pop_deliveries_total{attempt=again}", is(1)),
        ("regent_pop_claims_total{outcome=claimed}", is(8)),
        ("regent_pop_claim_seconds_count", 8.0..=30.0),
        ("regent_pop_claim_seconds_sum", stand.seconds()),
        ("regent_pop_claim_wait_seconds_count", is(0)),
        ("regent_pop_delivery_age_seconds_count", is(8)),
        ("regent_pop_delivery_age_seconds_sum", 0.0..=8.0 * stand.seconds().end()),
        ("regent_ready_groups", is(2)),
        ("regent_ready_entries", is(3)),
        ("regent_ready_deadlines", is(1)),
        // `a` and `b` for one group and `p` for the other, and again by the walk that a broker begins with.
        ("regent_ready_partitions_walked_total", 3.0..=12.0),
    ];
    shows(client, &pops).await;
    let acks = [
        ("queen_process_ack_requests_total", is(7)),
        ("queen_process_ack_messages_total", is(18)),
        ("regent_ack_items_total{result=success}", is(17)),
        ("regent_ack_items_total{result=failure}", is(1)),
        ("regent_ack_late_total", is(0)),
        ("regent_ack_hits_total", is(2)),
        ("regent_ack_misses_total{reason=signal}", is(2)),
        ("regent_ack_misses_total{reason=partial}", is(1)),
        ("regent_ack_misses_total{reason=unknown}", is(1)),
        ("regent_ack_misses_total{reason=no_lease}", is(1)),
        ("regent_ack_misses_total", is(5)),
        ("regent_ack_seconds_count{path=fused}", is(2)),
        ("regent_ack_seconds_count{path=resolved}", is(5)),
        ("regent_ack_seconds_count", is(7)),
        ("regent_ack_seconds_sum", stand.seconds()),
        ("queen_batches_fired_total{op=ack}", is(3)),
        ("queen_batch_items_fired_total{op=ack}", is(3)),
        ("regent_ack_flush_seconds_count", is(3)),
        ("regent_ack_flush_seconds_sum", stand.seconds()),
        ("regent_db_statement_seconds_count{statement=ack flush}", is(3)),
        ("regent_db_statement_seconds_count{statement=ack}", is(4)),
        ("regent_dead_letters_total", is(1)),
        // Of the last pop, and of the other group's.
        ("regent_ack_partition_actors", is(2)),
        ("regent_ack_registry_bytes", 2.0..=2.0 * 1536.0),
    ];
    shows(client, &acks).await;
    let requests = [
        ("regent_http_requests_total{route=/api/v1/push,status=2xx}", is(7)),
        ("regent_http_request_seconds_count{route=/api/v1/push}", is(7)),
        ("regent_http_request_seconds_sum{route=/api/v1/push}", stand.seconds()),
        ("regent_http_requests_total{route=/api/v1/pop/queue/{queue}}", is(4)),
        ("regent_http_requests_total{route=/api/v1/pop/queue/{queue}/partition/{partition}}", is(5)),
        ("regent_http_requests_total{route=/api/v1/pop,status=2xx}", is(1)),
        ("regent_http_requests_total{route=/api/v1/ack/batch}", is(6)),
        ("regent_http_requests_total{route=/api/v1/ack}", is(1)),
        ("regent_http_requests_total{status=4xx}", is(0)),
        ("regent_errors_total", is(0)),
        ("regent_db_errors_total", is(0)),
        ("regent_loop_running{loop=push_flush}", is(1)),
        ("regent_loop_running{loop=retention}", is(1)),
        ("regent_loop_running{loop=finish_boot}", is(0)),
        ("regent_loop_passes_total{loop=peer_heartbeat,result=done}", SOME),
        ("regent_loop_passes_total{result=failed}", is(0)),
    ];
    shows(client, &requests).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_after_its_lease_is_counted() {
    let stand = Stand::with(&[]).await;
    let client = &stand.client;
    client.push_ids("q", "p", ["a", "b"]).await;
    let pop = || Pop::queue("q").group("g").all().batch(2);
    let (late, timely) = (client.pop(&pop().lease(1)).await, client.pop(&pop().wait_ms(30_000)).await);
    for popped in [late, timely] {
        client.ack("g", popped.items("completed")).await;
    }
    shows(client, &[("regent_ack_late_total", is(2))]).await;
}
