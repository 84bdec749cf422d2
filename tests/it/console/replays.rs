//! Which consumer groups a replay from the console reaches, and the headers of a message.

use serde_json::json;

use super::{give_up, page, post};
use crate::harness::{PATIENCE, Pop, TestBroker, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_is_for_the_failed_group_unless_all_groups_are_chosen() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "mail", &[("a", "x"), ("b", "x"), ("c", "x")]).await;
    broker.configure("other", json!({})).await;
    let billing = Pop::queue("q").group("billing").all().auto_ack().batch(10);
    let partition = broker.pop(&billing).await.partition_id;
    let cause = broker.get("/api/v1/dlq/causes").await.json()["causes"][0]["key"].as_str().unwrap().to_owned();
    for (query, words) in [
        ("", "only to the consumer group that failed to process it: mail."),
        ("&to=other", "That queue has no consumer group named mail"),
        ("&onlyFailedGroup=false", "will receive the replayed messages</b>: billing, mail."),
        ("&onlyFailedGroup=false", "&quot;onlyFailedGroup&quot;:false"),
    ] {
        let preview = page(&broker, &format!("dead-letters?cause={cause}{query}")).await.expect(200).text;
        assert!(preview.contains(words), "{words}: {preview}");
    }
    post(&broker, "replay-letter", &[("partition", &partition), ("id", "a")]).await.expect(200);
    post(&broker, "replay-letter", &[("partition", &partition), ("id", "b"), ("onlyFailedGroup", "false")])
        .await
        .expect(200);
    post(&broker, "replay-letters", &[("cause", &cause)]).await.expect(200);
    eventually(6 * PATIENCE, async || broker.db.dead_letters().await.is_empty()).await;
    let mail = broker.pop(&Pop::partition("q", "p").group("mail").batch(10).wait_ms(30_000)).await;
    let only = mail.messages.iter().map(|message| message.headers.as_ref().unwrap()["queen-only-group"].as_str());
    assert_eq!(only.collect::<Vec<_>>(), [Some("mail"), None, Some("mail")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_are_shown_as_text_and_a_copy_is_pushed_with_edited_ones() {
    let broker = TestBroker::start().await;
    broker.push(json!([{"queue": "q", "transactionId": "a", "payload": 7, "headers": {"kind": "<img src=x>"}}])).await;
    let pop = Pop::queue("q").auto_ack().batch(10).wait_ms(30_000);
    let partition = broker.pop(&pop).await.partition_id;
    let shown = page(&broker, &format!("message?partition={partition}&id=a")).await.expect(200).text;
    assert!(shown.contains("kind<i>:</i> &lt;img src=x&gt;") && !shown.contains("<img"), "{shown}");
    for (headers, status) in [("{", 400), (r#"{"queen-x": "1"}"#, 400), (r#"{"kind": "copy"}"#, 200)] {
        post(&broker, "push-copy", &[("partition", &partition), ("id", "a"), ("headers", headers)])
            .await
            .expect(status);
    }
    let copies = broker.pop(&pop).await.messages.into_iter().map(|message| (message.data, message.headers));
    assert_eq!(copies.collect::<Vec<_>>(), [(json!(7), Some(json!({"kind": "copy"})))]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dead_letters_of_a_partition_need_no_ticked_cause() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "bob", "g", &[("a", "timeout"), ("b", "refused")]).await;
    give_up(&broker, "q", "dee", "g", &[("c", "timeout")]).await;
    give_up(&broker, "q", "eve", "g", &[("d", "timeout")]).await;
    let shown = page(&broker, "dead-letters?partition=bob").await.expect(200).text;
    assert!(shown.contains("Replay 2 dead letters of partition bob"), "{shown}");
    assert!(shown.contains(r#"name="partition" value="bob" form="planned""#), "{shown}");
    post(&broker, "replay-letters", &[("partition", "")]).await.expect(400);
    post(&broker, "replay-letters", &[("partition", "bob")]).await.expect(200);
    let question = post(&broker, "delete-letters", &[("partition", "eve")]).await.expect(200).text;
    assert!(question.contains("delete 1 dead letter of partition eve?"), "{question}");
    assert!(question.contains(r#"name="partition" value="eve" form="outcome""#), "{question}");
    post(&broker, "delete-letters", &[("partition", "eve"), ("sure", "1")]).await.expect(200);
    eventually(6 * PATIENCE, async || broker.db.dead_letters().await.len() == 1).await;
    assert_eq!(broker.get("/api/v1/dlq").await.json()["messages"][0]["partition"], "dee");
    assert_eq!(broker.db.last_offset("q", "bob").await, Some(3));
}
