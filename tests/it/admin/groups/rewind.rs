//! Seeks that only rewind, and the number of messages that the others skip.

use serde_json::{Value, json};

use super::{GROUP, drain, seek_partition_reply, seek_reply};
use crate::harness::{PATIENCE, Pop, TestBroker, eventually_some, numbered};

async fn seek(broker: &TestBroker, queue: &str, body: Value) -> Value {
    seek_reply(broker, GROUP, queue, &body).await.expect(200).json()
}

fn next(queue: &str, partition: &str, batch: i64) -> Pop {
    Pop::partition(queue, partition).group(GROUP).all().batch(batch).lease(600)
}

async fn sorted_backlog(broker: &TestBroker, queue: &str) -> Vec<String> {
    let mut ids = drain(broker, queue, GROUP).await;
    ids.sort();
    ids
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_keeps_what_a_plain_seek_skips_and_reports() {
    let broker = TestBroker::start().await;
    for (is_ordered, only_rewinds) in [(true, true), (true, false), (false, true), (false, false)] {
        let queue = format!("q-{is_ordered}-{only_rewinds}");
        broker.configure(&queue, json!({ "ordered": is_ordered })).await;
        for partition in ["ahead", "behind", "untouched"] {
            broker.push_ids(&queue, partition, numbered(partition, 0..3)).await;
        }
        broker.pop(&next(&queue, "ahead", 3).auto_ack()).await;
        let running = broker.pop(&next(&queue, "behind", 1)).await;

        let plan = seek(&broker, &queue, json!({ "offset": 2, "rewindOnly": only_rewinds, "dryRun": true })).await;
        let counts = json!(["readAgain", "skipped", "unreadKept", "leasesEnded"].map(|key| &plan[key]));
        assert_eq!(counts, if only_rewinds { json!([1, 0, 4, 0]) } else { json!([1, 4, 0, 1]) }, "{queue}");
        let done = seek(&broker, &queue, json!({ "offset": 2, "rewindOnly": only_rewinds })).await;
        assert_eq!((&done["skipped"], &done["partitionsUpdated"]), (&plan["skipped"], &json!(3)), "{queue}");

        let mut expected = vec!["ahead2", "behind2", "untouched2"];
        if only_rewinds {
            assert!(broker.ack(GROUP, running.items("completed")).await[0].success, "{queue}");
            expected.extend(["behind1", "untouched0", "untouched1"]);
            expected.sort_unstable();
        }
        assert_eq!(sorted_backlog(&broker, &queue).await, expected, "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unordered_rewind_neither_repeats_nor_skips_messages_before_its_target() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({ "ordered": false, "maxConcurrencyPerPartition": 4 })).await;
    broker.push_ids("q", "p", numbered("m", 0..5)).await;
    let mut popped = Vec::new();
    for _ in 0..4 {
        popped.push(broker.pop(&next("q", "p", 1)).await);
    }
    for finished in [1, 2] {
        assert!(broker.ack(GROUP, popped[finished].items("completed")).await[0].success);
    }
    let plan = seek(&broker, "q", json!({ "offset": 2, "rewindOnly": true, "dryRun": true })).await;
    assert_eq!(json!([plan["readAgain"], plan["unreadKept"], plan["leasesEnded"]]), json!([1, 1, 1]));
    seek_partition_reply(&broker, GROUP, "q", "p", r#"{"offset": 2, "rewindOnly": true}"#).await.expect(200);

    assert!(!broker.ack(GROUP, popped[3].items("completed")).await[0].success);
    assert_eq!(broker.pop(&next("q", "p", 9)).await.ids(), ["m2", "m3", "m4"]);
    assert!(broker.ack(GROUP, popped[0].items("retry")).await[0].success);
    assert_eq!(broker.pop(&next("q", "p", 9).wait_ms(20_000)).await.ids(), ["m0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_reaches_messages_from_before_the_groups_start() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", numbered("old", 0..3)).await;
    assert!(broker.pop(&Pop::queue("q").group(GROUP).set("subscriptionMode", "new")).await.is_empty());
    seek(&broker, "q", json!({ "offset": 2, "rewindOnly": true })).await;
    assert_eq!(sorted_backlog(&broker, "q").await, ["old2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_needs_a_position_and_an_existing_group() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    let before = broker.db.row_counts().await;
    for body in
        [r#"{"rewindOnly": true}"#, r#"{"rewindOnly": true, "toEnd": true}"#, r#"{"rewindOnly": "yes", "offset": 0}"#]
    {
        seek_partition_reply(&broker, GROUP, "q", "p", body).await.expect_refusal(&["rewindOnly"]);
    }
    for is_dry_run in [true, false] {
        let body = json!({ "offset": 0, "rewindOnly": true, "dryRun": is_dry_run });
        seek_reply(&broker, GROUP, "q", &body).await.expect(404);
        seek_partition_reply(&broker, GROUP, "q", "p", &body.to_string()).await.expect(404);
    }
    assert_eq!(broker.db.row_counts().await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_skips_only_when_it_is_asked_to() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", numbered("m", 0..4)).await;
    broker.pop(&next("q", "p", 1).auto_ack()).await;
    for (skip, preview, outcome, committed) in [
        ("", "The group keeps 2 unread messages", "No unread message was skipped", 0),
        ("&skip=true", "Seek and skip 2 messages", "Skipped 2 unread messages", 2),
    ] {
        let address = format!("/console/group?queue=q&name=g&to=offset&offset=3{skip}");
        let shown = async || Some(broker.get(&address).await.text).filter(|page| page.contains(preview));
        let page = eventually_some(PATIENCE, shown).await;
        assert_eq!(page.contains("rewindOnly"), skip.is_empty());
        assert_eq!(page.contains(r#"name="skip" value="true" form="planned""#), !skip.is_empty());
        let done = broker.post("/console/seek", format!("queue=q&name=g&toOffset=3{skip}")).await.expect(200).text;
        assert!(done.contains(outcome), "{done}");
        assert_eq!(broker.db.cursor("q", "p", GROUP).await.committed, committed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_finds_no_mistyped_group_and_creates_none() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    let before = broker.db.row_counts().await;
    broker.get("/console/group?queue=q&name=typo&to=end").await.expect(404);
    for (action, fields) in [
        ("seek", "toEnd=true"),
        ("seek", "toOffset=0&partition=p"),
        ("switch-group", "act=pause"),
        ("switch-partition", "pause=new"),
        ("change-jobs", "state=running&act=retry"),
        ("delete-group", "sure=1"),
    ] {
        broker.post(&format!("/console/{action}"), format!("queue=q&name=typo&{fields}")).await.expect(404);
    }
    assert_eq!(broker.db.row_counts().await, before);
}
