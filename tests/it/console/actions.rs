//! What the buttons do, what they say before, and the same calls of the API.

use regex::Regex;
use serde_json::{Value, json};

use super::{give_up, page, post};
use crate::harness::{Pop, TestBroker, numbered};

async fn causes(broker: &TestBroker) -> Vec<(String, String, i64)> {
    let body = broker.get("/api/v1/dlq/causes").await.expect(200).json();
    let text = |cause: &Value, key: &str| cause[key].as_str().unwrap().to_owned();
    let causes = body["causes"].as_array().unwrap().iter();
    causes.map(|cause| (text(cause, "key"), text(cause, "text"), cause["messages"].as_i64().unwrap())).collect()
}

/// The 3,000 messages that failed with "timeout", but not the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_are_replayed_by_cause_and_the_others_stay() {
    let broker = TestBroker::start().await;
    let letters =
        [("a", "timeout after 3 ms"), ("b", "no card"), ("c", "timeout after 40 ms"), ("d", "timeout after 5 ms")];
    give_up(&broker, "pay", "p", "capture", &letters).await;
    let before = causes(&broker).await;
    let shape: Vec<(&str, i64)> = before.iter().map(|(_, text, number)| (text.as_str(), *number)).collect();
    assert_eq!(shape, [("timeout after <n> ms", 3), ("no card", 1)]);

    let key = &before[0].0;
    let plan = page(&broker, &format!("dead-letters?cause={key}")).await.expect(200).text;
    for words in [
        "Replay 3 dead letters",
        "only to the consumer group that failed to process it: capture",
        "api/v1/dlq/replay",
        "timeout after 40 ms",
    ] {
        assert!(plan.contains(words), "{words}: {plan}");
    }
    post(&broker, "replay-letters", &[("cause", key)]).await.expect(200);
    let done = page(&broker, "dead-letters").await.text;
    assert!(done.contains("3 of 3 dead letters replayed"), "{done}");
    assert_eq!(causes(&broker).await.len(), 1);
    let again = broker.pop(&Pop::queue("pay").group("capture").all().batch(10)).await;
    let payloads: Vec<&Value> = again.messages.iter().map(|message| &message.data["id"]).collect();
    assert_eq!(payloads, ["a", "c", "d"], "in their old order");
}

/// What nothing brings back is asked for twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_are_deleted_when_somebody_is_sure() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "g", &[("a", "x"), ("b", "x")]).await;
    let key = causes(&broker).await[0].0.clone();
    let question = post(&broker, "delete-letters", &[("cause", &key)]).await.expect(200).text;
    assert!(question.contains("Permanently delete 2 dead letters?"), "{question}");
    assert_eq!(causes(&broker).await.len(), 1);
    post(&broker, "delete-letters", &[("cause", &key), ("sure", "1")]).await.expect(200);
    assert!(page(&broker, "dead-letters").await.text.contains("2 of 2 dead letters deleted"));
    assert_eq!(causes(&broker).await.len(), 0);
    post(&broker, "delete-letters", &[("sure", "1")]).await.expect(400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_moved_after_it_was_said_what_that_means() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", numbered("m", 0..5)).await;
    let popped = broker.pop(&Pop::queue("q").group("g").all().batch(3)).await;
    broker.ack("g", popped.items("completed")).await;
    let plan = page(&broker, "group?queue=q&name=g&to=start").await.expect(200).text;
    assert!(plan.contains("<b>3 messages</b> will be delivered again"), "{plan}");
    let plan = page(&broker, "group?queue=q&name=g&to=end").await.expect(200).text;
    assert!(plan.contains("<b>2 messages</b> that the group has not acknowledged will be skipped"), "{plan}");
    let dry = json!({"toEnd": true, "dryRun": true});
    let told = broker.post_json("/api/v1/consumer-groups/g/queues/q/seek", &dry).await.expect(200).json();
    assert_eq!((&told["skipped"], &told["readAgain"], &told["partitions"]), (&json!(2), &json!(0), &json!(1)));

    assert_eq!(broker.db.cursor("q", "p", "g").await.committed, 2, "nothing has moved yet");
    let fields = [("queue", "q"), ("name", "g"), ("timestamp", "1970-01-01T00:00:00Z")];
    let done = post(&broker, "seek", &fields).await.expect(200).text;
    assert!(done.contains("to the oldest retained message on 1 partition"), "{done}");
    assert_eq!(broker.db.cursor("q", "p", "g").await.committed, -1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_message_tells_its_story_and_its_dead_letter_goes_again() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "g", &[("order-4711", "no card")]).await;
    let found = page(&broker, "messages?id=order-4711").await.expect(200).text;
    let link = Regex::new(r#"href="(message\?partition=([^&"]+)&amp;id=order-4711[^"]*)""#).unwrap();
    let link = link.captures(&found).unwrap_or_else(|| panic!("{found}"));
    let story = page(&broker, &link[1].replace("&amp;", "&")).await.expect(200).text;
    for words in ["Dead-lettered", "no card", "failed to process this message", "order-4711"] {
        assert!(story.contains(words), "{words}: {story}");
    }
    let fields = [("partition", &link[2]), ("id", "order-4711")];
    let done = post(&broker, "replay-letter", &fields).await.expect(200).text;
    assert!(done.contains("replayed into q/p with"), "{done}");
    assert!(post(&broker, "delete-letter", &fields).await.expect(200).text.contains("has no dead letter"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_button_sends_what_it_says_also_when_the_ticked_letter_has_left_the_list() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "g", &[("a", "x"), ("b", "x")]).await;
    let (key, letter) = (causes(&broker).await[0].0.clone(), "6a1f7c52-5d0c-4a53-8f0e-0c7c0f6f1a01");
    for (address, sent) in [
        (format!("dead-letters?cause={key}&letter={letter}"), letter),
        ("group?queue=q&name=g&to=start&partition=p".to_owned(), "p"),
    ] {
        let text = page(&broker, &address).await.text;
        assert!(text.contains(&format!(r#"value="{sent}" form="planned""#)), "{text}");
        // Enter in a filter would press one that belongs to the filter's form.
        assert_eq!(text.matches("formmethod").count(), text.matches(r#"form="planned" formmethod"#).count());
    }
}
