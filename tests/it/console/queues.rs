//! Creating, configuring, testing and deleting a queue in the console.

use regex::Regex;
use serde_json::{Value, json};

use super::{give_up, page, post, words};
use crate::harness::{Client, PATIENCE, Pop, Road, TestBroker, eventually, numbered};

type Fields = Vec<(String, String)>;

/// The fields that a browser would submit for the form with this id.
pub(super) fn form(html: &str, id: &str) -> Fields {
    let form = html.split_once(&format!(r#" id="{id}""#)).unwrap_or_else(|| panic!("{id}: {html}")).1;
    let field =
        Regex::new(r#"<(?:input|select)[^>]* name="([^"]*)"(?: value="([^"]*)"|.*?value="([^"]*)" selected)"#).unwrap();
    let fields = field.captures_iter(form.split_once("</form>").unwrap().0);
    fields
        .map(|found| (found[1].to_owned(), found.get(2).or(found.get(3)).unwrap().as_str().replace("&amp;", "&")))
        .collect()
}

pub(super) async fn submit(
    client: &Client,
    action: &str,
    form: &Fields,
    changes: &[(&str, &str)],
    status: u16,
) -> String {
    let fields: Vec<(&str, &str)> = form.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    post(client, action, &[&fields, changes].concat()).await.expect(status).text
}

pub(super) async fn options(client: &Client, queue: &str) -> Value {
    client.configure_reply(&json!({"queue": queue, "mode": "merge"})).await.expect(200).json()["options"].take()
}

#[track_caller]
pub(super) fn assert_says(html: &str, statements: &[&str]) {
    let text = words(html);
    assert!(statements.iter().all(|statement| text.contains(statement)), "{statements:?}: {text}");
}

#[track_caller]
fn assert_error(html: &str, field: &str, error: &str) {
    let notes = html
        .split_once(&format!(r#"id="about-{field}"><p class="error">"#))
        .unwrap_or_else(|| panic!("{field}: {html}"));
    assert!(notes.1.split_once("</p>").unwrap().0.contains(error), "{field}: {html}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_editor_saves_only_what_was_changed_and_shows_errors_at_their_fields() {
    let broker = TestBroker::start().await;
    let new = form(&page(&broker, "queue-options").await.text, "editor");
    let wrong = [
        ("leaseTime", "soon"),
        ("retryLimit", "-1"),
        ("maxDeliveries", "5000"),
        ("minPopWaitTime", "2m"),
        ("ttl", "9999999d"),
    ];
    let html = submit(&broker, "create-queue", &new, &wrong, 400).await;
    for (field, error) in [
        ("name", "Enter a name"),
        ("leaseTime", "expected a duration"),
        ("retryLimit", "0 or more"),
        ("maxDeliveries", "from 0 to 1000"),
        ("minPopWaitTime", "at most 60 seconds"),
        ("ttl", "too large"),
    ] {
        assert_error(&html, field, error);
    }
    assert!(form(&html, "editor").contains(&("leaseTime".into(), "soon".into())), "the typed text stays");
    assert!(broker.db.queue_names().await.is_empty());
    assert!(html.contains(r#"<details id="for-queen" open>"#), "a folded field must not hide its error");
    let blank = page(&broker, "queue-options").await.text;
    let (shown, folded) = blank.split_once(r#"<details id="for-queen">"#).unwrap();
    assert!(shown.contains(r#"name="retentionEnabled""#) && folded.contains(r#"name="retentionSinkHold""#));

    let typed = [
        ("name", " q "),
        ("leaseTime", "1m 30s"),
        ("retryDelay", "1.5s"),
        ("retryBackoff", "2.5"),
        ("maxDeliveries", "7"),
    ];
    assert_says(
        &submit(&broker, "create-queue", &new, &typed, 200).await,
        &["The queue was created", "1 min 30 s", "1,500 ms", "× 2.5"],
    );
    assert_error(&submit(&broker, "create-queue", &new, &[("name", "q")], 400).await, "name", "already exists");

    let editor = form(&page(&broker, "queue-options?name=q").await.text, "editor");
    let elsewhere = json!({"queue": "q", "mode": "merge", "options": {"retryLimit": 9, "retryDelayMax": 1}});
    let mut expected = broker.configure_reply(&elsewhere).await.json()["options"].take();
    let missing: Vec<_> =
        expected.as_object().unwrap().keys().filter(|key| editor.iter().all(|(name, _)| name != *key)).collect();
    assert!(missing.is_empty(), "the editor has no field for {missing:?}");
    submit(&broker, "configure-queue", &editor, &[("leaseTime", ""), ("deadLetterQueue", "off")], 200).await;
    (expected["leaseTime"], expected["deadLetterQueue"]) = (json!(300), json!(false));
    assert_eq!(options(&broker, "q").await, expected);

    let retention = |age, sure| [("retentionEnabled", "on"), ("retentionSeconds", age), ("sure", sure)];
    let question = submit(&broker, "configure-queue", &editor, &retention("7d", ""), 200).await;
    assert_says(&question, &["Messages older than 7 d will be deleted, whether or not they have been consumed."]);
    let sure = Regex::new(r#"name="sure" value="(\w+)""#).unwrap().captures(&question).unwrap()[1].to_owned();
    assert_says(&submit(&broker, "configure-queue", &editor, &retention("7s", &sure), 200).await, &["older than 7 s"]);
    assert_eq!(options(&broker, "q").await["retentionEnabled"], false);
    submit(&broker, "configure-queue", &editor, &retention("7d", &sure), 200).await;
    assert_eq!(options(&broker, "q").await["retentionSeconds"], 604_800);
    assert_says(
        &submit(&broker, "configure-queue", &editor, &retention("8d", ""), 200).await,
        &["The options were saved"],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_test_message_fails_and_is_replayed_without_disturbing_a_real_group() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({"retryLimit": 1})).await;
    let real = Pop::queue("q").group("billing").all();
    broker.pop(&real).await;
    let html = page(&broker, "test-queue?name=q").await.expect(200).text;
    assert_says(&html, &["delivered to the 1 consumer group of this queue: billing."]);
    let (sender, receiver) = (form(&html, "sender"), form(&html, "consumer"));
    let html = submit(&broker, "send-message", &sender, &[("payload", "{\n  oops"), ("headers", "a: b\nc")], 400).await;
    assert_error(&html, "payload", "line 2");
    assert_error(&html, "headers", "Line 2");
    let html = submit(&broker, "send-message", &sender, &[("payload", "[1,]"), ("headers", "{'a': 'b'}")], 400).await;
    assert_error(&html, "payload", "remove the comma");
    assert_error(&html, "headers", "straight double quotes");
    post(&broker, "send-message", &[("name", "deleted"), ("payload", "1")]).await.expect(404);
    let message =
        [("payload", r#" {"n": 1}"#), ("headers", "Reply-To: a:b\r\n\r\n"), ("partition", "p"), ("transactionId", "t")];
    assert_says(&submit(&broker, "send-message", &sender, &message, 200).await, &["stored in partition p at offset 0"]);
    assert_says(&submit(&broker, "send-message", &sender, &message, 200).await, &["Nothing was stored"]);
    let popped = broker.pop(&real).await;
    assert_eq!(
        (&popped.messages[0].data, json!(popped.messages[0].headers)),
        (&json!({"n": 1}), json!({"Reply-To": "a:b"}))
    );

    let act =
        async |form: &Fields, changes: &[(&str, &str)]| submit(&broker, "test-consumer", form, changes, 200).await;
    let receive = async |attempt: &str| {
        let html = act(&receiver, &[("act", "receive")]).await;
        assert_says(&html, &[attempt, "Reply-To: a:b"]);
        form(&html, "consumer")
    };
    let held = receive("delivery attempt 1").await;
    let as_billing =
        [("act", "completed"), ("lease", &popped.lease_id), ("consumerGroup", "billing"), ("group", "billing")];
    assert_says(&act(&held, &as_billing).await, &["The ack was rejected"]);
    assert_says(&act(&held, &[("act", "failed")]).await, &["will be retried"]);
    assert_says(
        &act(&receive("delivery attempt 2").await, &[("act", "failed"), ("error", "no card")]).await,
        &["now a dead letter"],
    );
    let letter = broker.db.dead_letters().await.remove(0);
    assert_eq!((letter.group_name.as_str(), letter.reason.as_str()), ("__console_test__", "no card"));
    post(&broker, "replay-letter", &[("partition", &popped.partition_id), ("id", "t")]).await.expect(200);
    assert_says(&act(&receive("delivery attempt 1").await, &[("act", "completed")]).await, &["was completed"]);
    assert_says(&act(&receiver, &[("act", "receive")]).await, &["No message is available"]);
    act(&receiver, &[("act", "remove")]).await;
    assert!(broker.db.find_cursor("q", "p", "__console_test__").await.is_none());

    let acked = broker.ack("billing", popped.items("completed")).await;
    assert!(acked[0].success && !acked[0].noop, "{acked:?}");
    assert!(broker.pop(&real).await.is_empty(), "the replay was for the test consumer only");
    let trail = broker.get("/api/v1/audit?text=send-message").await.expect(200).text;
    assert!(trail.contains("POST /console/send-message") && !trail.contains("Reply-To"), "{trail}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_ignores_the_test_consumer() {
    let broker = TestBroker::sweeping(Road::Fused).await;
    for queue in ["unread", "read"] {
        broker.configure(queue, json!({"retentionEnabled": true, "completedRetentionSeconds": 3_600})).await;
        broker.push_ids(queue, "p", ["a"]).await;
    }
    let receive = async |queue: &str| {
        let fields = [("name", queue), ("act", "receive"), ("start", "oldest")];
        form(&post(&broker, "test-consumer", &fields).await.expect(200).text, "consumer")
    };
    let held = receive("unread").await;
    assert_says(&submit(&broker, "test-consumer", &held, &[("act", "completed")], 200).await, &["was completed"]);
    receive("read").await;
    assert_eq!(broker.pop(&Pop::queue("read").group("billing").all().auto_ack()).await.messages.len(), 1);
    broker.db.age(7_200).await;
    eventually(PATIENCE, async || {
        let sql = "SELECT q.name FROM queen.log_segments s JOIN queen.log_partitions p ON p.id = s.partition_id
                   JOIN queen.queues q ON q.id = p.queue_id";
        let kept: Vec<String> = sqlx::query_scalar(sql).fetch_all(&broker.db.pool).await.unwrap();
        kept == ["unread"]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deletion_lists_what_is_lost_and_waits_for_confirmation() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "g", &[("dead", "x")]).await;
    for queue in ["q", "other"] {
        broker.push_ids(queue, "p", numbered("m", 0..3)).await;
        broker.pop(&Pop::queue(queue).group("g").all().batch(1)).await;
    }
    let timer =
        json!({"op": "schedule", "queue": "q", "timerKey": "k", "txn": "t", "delayMs": 6_000_000, "payload": "e30="});
    broker.post_json("/api/v1/timers", &json!([timer])).await.expect(200);
    let queue = post(&broker, "delete-queue", &[("queue", "q")]).await.expect(200).text;
    assert_says(
        &queue,
        &[
            "Delete queue “q”?",
            "4 messages, including 3 still pending",
            "1 dead letter",
            "1 consumer group: g",
            "1 timer",
        ],
    );
    let group = post(&broker, "delete-group", &[("queue", "q"), ("name", "g")]).await.expect(200).text;
    assert_says(&group, &["position on 1 partition", "3 pending messages", "1 active lease"]);
    assert!(broker.db.find_cursor("q", "p", "g").await.is_some());

    for (status, result) in [(200, "was deleted from this queue"), (404, "Consumer group g not found")] {
        let confirmed = [("sure", "1"), ("force", "1")];
        assert_says(&submit(&broker, "delete-group", &form(&group, "outcome"), &confirmed, status).await, &[result]);
    }
    assert!(
        broker.db.find_cursor("q", "p", "g").await.is_none()
            && broker.db.find_cursor("other", "p", "g").await.is_some()
    );
    assert_eq!(broker.db.dead_letters().await.len(), 1);
    for status in [200, 404] {
        submit(&broker, "delete-queue", &form(&queue, "outcome"), &[("sure", "1")], status).await;
    }
    assert_eq!(broker.db.queue_names().await, ["other"]);
    let trail = broker.get("/api/v1/audit?text=console").await.expect(200).text;
    assert_eq!(trail.matches("POST /console/").count(), 2, "questions are not recorded: {trail}");
}
