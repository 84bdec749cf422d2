//! The filters of consumer groups.

mod history;

use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::{Client, PATIENCE, Pop, Popped, Reply, TestBroker, eventually};
use crate::transfer::{export, import, run};

const PAID: &str = r#"{"type":"paid"}"#;

/// Pushes one message for each id. An id such as `paid-1` gives the header `type` the value `paid`.
async fn push(broker: &Client, queue: &str, partition: &str, ids: &[impl AsRef<str>]) {
    let item = |id: &str| {
        let headers = json!({"Type": id.split('-').next()});
        json!({"queue": queue, "partition": partition, "transactionId": id, "payload": id, "headers": headers})
    };
    let results = broker.push(ids.iter().map(|id| item(id.as_ref())).collect()).await;
    assert!(results.iter().all(|result| result.status == "queued"));
}

/// The ids of `count` messages, of which every `nth` is paid.
fn mixed(count: usize, nth: usize) -> Vec<String> {
    (1..=count).map(|n| format!("{}-{n}", if n % nth == 0 { "paid" } else { "other" })).collect()
}

fn paid(queue: &str) -> Pop {
    Pop::queue(queue).group("g").all().set("where", PAID).set("details", true)
}

async fn set_filter(broker: &Client, queue: &str, group: &str, filter: Value) -> Reply {
    let target = format!("/api/v1/consumer-groups/{group}/queues/{queue}/filter");
    broker.try_send(Method::PUT, &target, Some(json!({"where": filter}).to_string().into())).await.unwrap()
}

async fn complete(broker: &Client, popped: &Popped) {
    assert!(broker.ack("g", popped.items("completed")).await.iter().all(|result| result.success));
}

/// Completes messages until a pop is empty, and returns their ids.
async fn drain(broker: &Client, pop: &Pop, batch: usize) -> Vec<String> {
    let mut ids = Vec::new();
    loop {
        let popped = broker.pop(&pop.clone().batch(batch as i64)).await;
        if popped.is_empty() {
            return ids;
        }
        assert!(popped.messages.len() <= batch);
        ids.extend(popped.ids().into_iter().map(str::to_owned));
        if !popped.lease_id.is_empty() {
            complete(broker, &popped).await;
        }
    }
}

async fn listed(broker: &Client, queue: &str) -> Value {
    broker.get(&format!("/api/v1/consumer-groups?queue={queue}")).await.expect(200).json()[0].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_receives_only_matching_messages_and_ends_without_lag() {
    let broker = TestBroker::start().await;
    let counted = broker.metric("regent_pop_filtered_messages_total").await;
    for (nth, (options, auto_ack)) in [
        (json!({}), false),
        (json!({}), true),
        (json!({"ordered": false}), false),
        (json!({"ordered": false}), true),
        (json!({"maxConcurrency": 1}), false),
        (json!({"ordered": false, "maxConcurrency": 3, "maxConcurrencyPerPartition": 2}), false),
    ]
    .into_iter()
    .enumerate()
    {
        let (queue, ids) = (format!("q{nth}"), mixed(65, 10));
        broker.configure(&queue, options.clone()).await;
        for (partition, ids) in ids.chunks(13).enumerate() {
            push(&broker, &queue, &(partition % 3).to_string(), ids).await;
        }
        let pop = if auto_ack { paid(&queue).auto_ack() } else { paid(&queue) };
        let mut received = drain(&broker, &pop.partitions(2), 4).await;
        received.sort();
        assert_eq!(received, ["paid-10", "paid-20", "paid-30", "paid-40", "paid-50", "paid-60"], "{options}");
        eventually(PATIENCE, async || listed(&broker, &queue).await["totalLag"] == 0).await;
        assert_eq!(listed(&broker, &queue).await["where"], json!({"type": ["paid"]}));
    }
    assert!(broker.metric("regent_pop_filtered_messages_total").await >= counted + 6.0 * 59.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_claim_fills_the_batch_and_sql_counts_only_its_matches() {
    let broker = TestBroker::start().await;
    push(&broker, "q", "p", &mixed(1000, 10)).await;
    let popped = broker.pop(&paid("q").batch(50)).await;
    assert_eq!((popped.messages.len(), popped.filtered), (50, Some(true)));
    let cursor = broker.db.cursor("q", "p", "g").await;
    assert_eq!((cursor.committed, cursor.batch_end), (8, Some(499)));

    let ack = sqlx::query_scalar::<_, bool>("SELECT queen.ack($1, 'paid-10')").bind(&popped.lease_id);
    assert!(!ack.fetch_one(&broker.db.pool).await.unwrap());
    let ack = sqlx::query_scalar::<_, i64>("SELECT queen.ack($1::text)").bind(&popped.lease_id);
    assert_eq!(ack.fetch_one(&broker.db.pool).await.unwrap(), 49);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filter_matches_all_its_headers_with_any_of_their_values() {
    let broker = TestBroker::start().await;
    let headers = [
        json!({"type": "order.paid", "region": "eu"}),
        json!({"type": "order.shipped.\"late\"", "REGION": ""}),
        json!({"type": "order.paid"}),
        json!({"type": "order.paid.twice", "region": "eu"}),
        json!({"type": "Order.Paid", "region": "eu"}),
        Value::Null,
    ];
    let item = |(nth, headers): (usize, &Value)| json!({"queue": "q", "transactionId": nth.to_string(), "payload": 1, "headers": headers});
    broker.push(headers.iter().enumerate().map(item).collect()).await;
    let pop = Pop::queue("q").set("where", json!({"Type": ["order.shipped.*", "order.paid"], "region": "*"}));
    assert_eq!(broker.pop(&pop).await.ids(), ["0", "1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_filter_is_refused_with_its_cause() {
    let broker = TestBroker::start().await;
    let names: serde_json::Map<String, Value> = (0..9).map(|nth| (format!("h{nth}"), json!("v"))).collect();
    for (filter, cause) in [
        (json!("paid"), "JSON object"),
        (json!({"type": []}), "where.type"),
        (json!({"type": ["a", 1]}), "where.type"),
        (json!({"no spaces": "a"}), "header name"),
        (json!({"Queen-Wait": "earlier"}), "reserved"),
        (json!({"type": "a", "TYPE": "b"}), "more than once"),
        (Value::Object(names), "8 headers"),
        (json!({"type": mixed(65, 2)}), "64 values"),
        (json!({"type": "x".repeat(2048)}), "2048 bytes"),
    ] {
        broker.pop_reply(&Pop::queue("q").set("where", &filter)).await.expect_refusal(&[cause]);
        set_filter(&broker, "q", "g", filter).await.expect_refusal(&[cause]);
    }
    assert_eq!(set_filter(&broker, "q", "g", Value::Null).await.expect(404).json()["code"], "no_such_group");

    broker.pop_reply(&paid("q").set("conflation", true)).await.expect_refusal(&["conflation"]);
    broker.pop_reply(&Pop::queue("q").group("g").set("conflation", true)).await.expect(200);
    broker.pop_reply(&paid("q")).await.expect_refusal(&["conflation"]);
    set_filter(&broker, "q", "g", json!({"type": "paid"})).await.expect_refusal(&["conflation"]);
    broker.pop(&paid("r")).await;
    broker.pop_reply(&Pop::queue("r").group("g").set("conflation", true)).await.expect_refusal(&["conflation"]);

    let sqs = broker.with(&[("x-amz-target", "AmazonSQS.CreateQueue"), ("content-type", "application/x-amz-json-1.0")]);
    sqs.post("/", r#"{"QueueName":"s"}"#).await.expect(200);
    broker.pop_reply(&Pop::queue("s").set("where", PAID)).await.expect_refusal(&["SQS"]);
    broker.pop(&Pop::queue("s")).await;
    set_filter(&broker, "s", "__QUEUE_MODE__", json!({"type": "paid"})).await.expect_refusal(&["SQS"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_reaches_other_brokers_and_a_rewind_reads_with_it() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    push(&broker, "q", "p", &["paid-1", "sent-2", "paid-3", "sent-4"]).await;
    let held = other.pop(&paid("q")).await;
    for pop in [Pop::worker("q", 5), Pop::queue("q").group("g").set("where", r#"{"type":"sent"}"#)] {
        let refusal = other.pop_reply(&pop).await.expect(409).json();
        assert_eq!((&refusal["code"], &refusal["where"]), (&json!("filter_mismatch"), &json!({"type": ["paid"]})));
    }
    for changed in [true, false] {
        let change = set_filter(&broker, "q", "g", json!({"type": "sent"})).await.expect(200).json();
        assert_eq!(change, json!({"where": {"type": ["sent"]}, "changed": changed}));
    }
    assert_eq!(held.ids(), ["paid-1", "paid-3"]);
    complete(&other, &held).await;
    let stored = Pop::partition("q", "p").group("g");
    assert_eq!(drain(&other, &stored, 9).await, ["sent-4"]);
    other.pop_reply(&paid("q")).await.expect(409);

    let rewind = json!({"timestamp": "1970-01-01T00:00:00Z"});
    broker.post_json("/api/v1/consumer-groups/g/queues/q/seek", &rewind).await.expect(200);
    assert_eq!(drain(&broker, &stored, 9).await, ["sent-2", "sent-4"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_pop_of_a_group_that_a_seek_has_created_stores_its_filter() {
    let broker = TestBroker::start().await;
    push(&broker, "q", "p", &["other-1", "paid-2"]).await;
    let start = json!({"timestamp": "1970-01-01T00:00:00Z"});
    broker.post_json("/api/v1/consumer-groups/g/queues/q/seek", &start).await.expect(200);
    assert_eq!(broker.pop(&paid("q")).await.ids(), ["paid-2"]);
    broker.pop_reply(&Pop::worker("q", 1)).await.expect(409);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outdated_cache_skips_no_message() {
    let broker = TestBroker::start().await;
    for (queue, is_ordered) in [("shop.ordered", true), ("shop.jobs", false)] {
        broker.configure(queue, json!({"ordered": is_ordered, "namespace": queue})).await;
        for (group, pop) in [("g", Pop::queue(queue)), ("h", Pop::discover().set("namespace", queue))] {
            for _ in 0..2 {
                assert!(broker.pop(&pop.clone().group(group).all().set("where", PAID)).await.is_empty());
            }
        }
        broker.db.execute(r#"UPDATE queen.consumer_groups SET filter = '{"type":["sent"]}'"#).await;
        push(&broker, queue, "p", &["sent-1", "paid-2"]).await;
        assert_eq!(broker.pop(&Pop::queue(queue).group("g")).await.ids(), ["sent-1"]);
        assert_eq!(broker.pop(&Pop::discover().set("namespace", queue).group("h")).await.ids(), ["sent-1"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_failing_message_becomes_a_dead_letter_and_its_replay_bypasses_the_filter() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({"retryLimit": 2, "deadLetterQueue": true})).await;
    push(&broker, "q", "p", &["other-1", "paid-2", "other-3", "other-4", "paid-5", "other-6"]).await;
    let popped = broker.pop(&paid("q")).await;
    broker.ack("g", vec![popped.messages[0].item("completed"), popped.messages[1].failed("no")]).await;
    let jobs = broker.get("/api/v1/consumer-groups/g/queues/q/jobs").await.expect(200).text;
    assert!(jobs.contains("paid-5") && !jobs.contains("other-"), "{jobs}");
    for attempt in [2, 3] {
        let popped = broker.pop(&paid("q")).await;
        let message = &popped.messages[0];
        assert_eq!(
            (popped.ids(), message.attempt, message.failures),
            (vec!["paid-5"], Some(attempt), Some(attempt - 1))
        );
        assert_eq!(broker.ack("g", vec![message.failed("no")]).await[0].dlq, attempt == 3);
    }
    let letters = broker.db.dead_letters().await;
    assert_eq!(letters.iter().map(|letter| letter.transaction_id.as_str()).collect::<Vec<_>>(), ["paid-5"]);

    set_filter(&broker, "q", "g", json!({"type": "none"})).await.expect(200);
    let sql = "SELECT id::text FROM queen.dead_letters";
    let letter: String = sqlx::query_scalar(sql).fetch_one(&broker.db.pool).await.unwrap();
    broker.post_json(&format!("/api/v1/dlq/{letter}/replay"), &json!({})).await.expect(200);
    let replays = broker.pop(&Pop::queue("q").group("g")).await;
    assert_eq!(replays.messages.iter().map(|message| &message.data).collect::<Vec<_>>(), [&json!("paid-5")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_a_new_filter_leaves_out_passes_on_no_failures() {
    let broker = TestBroker::start().await;
    push(&broker, "q", "p", &["paid-1", "sent-2"]).await;
    let popped = broker.pop(&paid("q")).await;
    broker.ack("g", vec![popped.messages[0].failed("no")]).await;
    set_filter(&broker, "q", "g", json!({"type": "sent"})).await.expect(200);
    let popped = broker.pop(&Pop::queue("q").group("g").set("details", true)).await;
    let message = &popped.messages[0];
    assert_eq!((popped.ids(), message.attempt, message.failures), (vec!["sent-2"], Some(1), Some(0)));
    assert_eq!(broker.db.cursor("q", "p", "g").await.batch_retry_count, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_exhausted_message_that_is_filtered_by_now_becomes_no_dead_letter() {
    let broker = TestBroker::start().await;
    for (queue, is_ordered) in [("ordered", true), ("jobs", false)] {
        broker.configure(queue, json!({"ordered": is_ordered, "maxDeliveries": 1, "deadLetterQueue": true})).await;
        push(&broker, queue, "p", &["paid-1"]).await;
        assert_eq!(broker.pop(&paid(queue).lease(1)).await.ids(), ["paid-1"]);
        set_filter(&broker, queue, "g", json!({"type": "sent"})).await.expect(200);
    }
    for queue in ["ordered", "jobs"] {
        let pop = Pop::partition(queue, "p").group("g");
        eventually(PATIENCE, async || {
            broker.pop(&pop).await.is_empty() && listed(&broker, queue).await["totalLag"] == 0
        })
        .await;
    }
    assert!(broker.db.dead_letters().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filtered_messages_use_no_rate_and_hold_back_no_follow_up() {
    let broker = TestBroker::start().await;
    for (queue, options) in [
        ("ordered", json!({"maxMessagesPerSecond": 1})),
        ("jobs", json!({"ordered": false, "maxMessagesPerSecond": 1})),
        ("limited", json!({"ordered": false, "maxRatePerPartition": 0.01})),
    ] {
        broker.configure(queue, options).await;
        push(&broker, queue, "p", &mixed(30, 31)).await;
        let headers = json!({"type": "paid", "queen-wait": "earlier"});
        broker
            .push(
                json!([{"queue": queue, "partition": "p", "transactionId": "last", "payload": 1, "headers": headers}]),
            )
            .await;
        assert_eq!(broker.pop(&paid(queue).wait_ms(9000)).await.ids(), ["last"], "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_poll_waits_through_filtered_messages_also_before_its_queue_exists() {
    let broker = TestBroker::start().await;
    for (queue, pop) in [
        ("a.q", Pop::queue("a.q")),
        ("b.q", Pop::partition("b.q", "p")),
        ("c.q", Pop::discover().set("namespace", "c")),
    ] {
        let pop = pop.group("g").all().set("where", PAID).offering(5, 5).wait_ms(9000);
        let pushes = async {
            eventually(PATIENCE, async || broker.parked() > 0).await;
            for (offset, id) in [(0, "other-1"), (1, "other-2")] {
                push(&broker, queue, "p", &[id]).await;
                let has_passed =
                    async || broker.db.find_cursor(queue, "p", "g").await.is_some_and(|at| at.committed == offset);
                eventually(PATIENCE, has_passed).await;
            }
            push(&broker, queue, "p", &["other-3", "paid-4"]).await;
        };
        let (popped, ()) = tokio::join!(broker.pop(&pop), pushes);
        assert_eq!((popped.ids(), popped.filtered), (vec!["paid-4"], Some(true)), "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_run_of_filtered_messages_starves_no_other_partition() {
    let broker = TestBroker::start().await;
    push(&broker, "q", "flood", &mixed(3000, 3001)).await;
    push(&broker, "q", "calm", &["paid-1"]).await;
    assert_eq!(broker.pop(&paid("q").batch(1)).await.ids(), ["paid-1"]);
    let flood = broker.db.find_cursor("q", "flood", "g").await;
    assert!(flood.is_none_or(|cursor| cursor.committed < 2999));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_line_sets_a_filter_that_the_console_shows_and_an_export_keeps() {
    let (source, target) = (TestBroker::start().await, TestBroker::start().await);
    push(&source, "q", "p", &["other-1", "paid-2", "paid-3", "sent-4", "paid-5", "<b>-6"]).await;
    for (code, line, piece) in [
        (0, "consume q -g g --where type=paid -n 1", "paid-2"),
        (1, "consume q -g g -n 1", "has the filter"),
        (0, "pop q -g g --ack", "paid-3"),
        (2, "group g --where type", "HEADER=VALUE"),
        (0, "group g --where type=sent --where type=<b>", "Changed"),
        (0, "group g", "type=sent"),
        (0, "groups", "(filtered)"),
    ] {
        if line == "group g" {
            // A listing that was slow is cached for a while.
            eventually(PATIENCE * 2, async || listed(&source, "q").await["where"]["type"][1] == "sent").await;
        }
        let (out, errors) = run(&source, code, &line.split(' ').collect::<Vec<_>>(), b"").await;
        assert!(out.contains(piece) || errors.contains(piece), "{line}: {out}{errors}");
    }
    eventually(PATIENCE, async || source.get("/console/group?queue=q&name=g").await.text.contains("&lt;b&gt;")).await;

    import(&target, &[], &export(&source, &[]).await).await;
    assert_eq!(drain(&target, &Pop::queue("q").group("g"), 9).await, ["sent-4", "<b>-6"]);
    run(&target, 0, &["group", "g", "--no-filter"], b"").await;
    target.pop_reply(&Pop::worker("q", 1)).await.expect(204);
}
