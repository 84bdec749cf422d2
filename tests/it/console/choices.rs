//! An action applies to what the user has chosen, also on another broker than the one that showed it.

use serde_json::json;

use super::confirmations::{fields_of, letters_left};
use super::queues::{assert_says, form, options, submit};
use super::selections::captured;
use super::{give_up, page, post, words};
use crate::harness::{PATIENCE, Pop, TestBroker, eventually, numbered};

async fn groups_with_letters(broker: &TestBroker) -> Vec<String> {
    let groups = sqlx::query_scalar("SELECT group_name::text FROM queen.dead_letters ORDER BY 1");
    groups.fetch_all(&broker.db.pool).await.unwrap()
}

/// Ticks the first `number` dead letters on this page of the list, and returns the page with them.
async fn tick(broker: &TestBroker, address: &str, number: usize) -> String {
    let letters = captured(&page(broker, address).await.text, r#"type="checkbox"[^>]* name="letter" value="([^"]+)""#);
    let ticks: String = letters[..number].iter().map(|id| format!("&letter={id}")).collect();
    page(broker, &format!("{address}{ticks}")).await.text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_page_acts_on_the_dead_letter_that_was_opened() {
    for (action, list) in [("replay-letter", "dead-letters?partition=p"), ("delete-letter", "jobs?state=dead")] {
        let broker = TestBroker::start().await;
        broker.push_ids("q", "p", ["m"]).await;
        for group in ["billing", "mail"] {
            let mut item = broker.pop(&Pop::queue("q").group(group).all()).await.messages[0].item("dlq");
            item["error"] = json!(format!("error of {group}"));
            broker.ack_one(group, item).await;
        }
        assert_says(&page(&broker, list).await.text, &["Group billing", "Group mail"]);
        let list = page(&broker, &format!("{list}&group=billing")).await.text;
        let opened = page(&broker, &captured(&list, r#"href="(message\?[^"]+)""#)[0]).await.text;
        assert_says(&opened, &["in group billing error of billing Replay message", "View the dead letter of mail"]);
        let done = submit(&broker, action, &form(&opened, "letter"), &[], 200).await;
        assert_eq!(groups_with_letters(&broker).await, ["mail"], "{action}");
        assert!(!done.contains("Replay message"), "the other group's dead letter does not take its place");
        submit(&broker, action, &form(&opened, "letter"), &[], 200).await;
        assert_eq!(groups_with_letters(&broker).await, ["mail"], "{action}, repeated");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_button_of_the_options_form_confirms_no_deletion() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({})).await;
    let editor = form(&page(&broker, "queue-options?name=q").await.text, "editor");
    let question = submit(&broker, "configure-queue", &editor, &[("deadLetterRetentionSeconds", "1h")], 200).await;
    let buttons = captured(&question, r#"(<[^>]* form="editor"[^>]*>)"#);
    assert!(
        matches!(&buttons[..], [first, second] if !first.contains("sure") && second.contains("sure")),
        "{buttons:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_that_would_skip_more_than_it_said_asks_again_once() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    broker.push_ids("q", "p", numbered("a", 0..13)).await;
    broker.pop(&Pop::partition("q", "missing").group("g").all()).await;
    let preview = page(&broker, "group?queue=q&name=g&to=end").await.text;
    assert_says(&preview, &["Seek and skip 13 messages"]);
    broker.push_ids("q", "p", numbered("b", 0..5)).await;
    let question = submit(&other, "seek", &fields_of(&preview, "planned"), &[("toEnd", "true")], 200).await;
    assert_says(&question, &["Nothing was changed", "Seek and skip 18 messages"]);
    assert!(broker.db.find_cursor("q", "p", "g").await.is_none());
    broker.push_ids("q", "p", ["c"]).await;
    let done = submit(&broker, "seek", &fields_of(&question, "outcome"), &[("toEnd", "true")], 200).await;
    assert_says(&done, &["Skipped 19 unread messages"]);

    broker.push_ids("q", "p", ["d"]).await;
    let preview = page(&broker, "group?queue=q&name=g&to=end").await.text;
    let done = submit(&other, "seek", &fields_of(&preview, "planned"), &[("toEnd", "true")], 200).await;
    assert_says(&done, &["Skipped 1 unread message"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ticks_are_named_by_the_question_and_survive_its_cancellation() {
    let broker = TestBroker::start().await;
    let ids = numbered("m", 0..24);
    give_up(&broker, "q", "p", "g", &Vec::from_iter(ids.iter().map(|id| (id.as_str(), "x")))).await;
    let ticked = tick(&broker, "dead-letters?partition=p&from=20", 3).await;
    let question = submit(&broker, "delete-letters", &fields_of(&ticked, "planned"), &[], 200).await;
    let mut names = captured(&question, r#"<li>(m\d+) <span class="dim">of group g"#);
    names.sort();
    assert_eq!(names, ["m1", "m2", "m3"]);
    assert_says(&question, &["Permanently delete 3 dead letters"]);

    let cancelled = page(&broker, &captured(&question, r#"href="([^"]+)">Cancel<"#)[0]).await.text;
    assert_says(&cancelled, &["Replay 3 dead letters", "Newer dead letters"]);
    let first_page = page(&broker, &captured(&cancelled, r#"href="([^"]+)">Newer dead"#)[0]).await.text;
    assert_says(&first_page, &["Replay 3 dead letters", "m3 of group g This is selected, but is not on this page"]);

    let other = broker.another().await;
    submit(&other, "delete-letters", &fields_of(&question, "outcome"), &[("sure", "1")], 200).await;
    let left = letters_left(&broker).await;
    assert!(left.len() == 21 && names.iter().all(|name| !left.contains(name)), "{left:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_creates_no_queue_and_forgets_its_destination() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "g", &[("a", "x")]).await;
    broker.configure("second-try", json!({})).await;
    assert_says(&page(&broker, "dead-letters?partition=p&to=secnod-try").await.text, &["secnod-try does not exist"]);
    let refused = post(&broker, "replay-letters", &[("partition", "p"), ("to", "secnod-try")]).await.expect(200).text;
    assert_says(&refused, &["Nothing was replayed"]);
    assert_eq!((letters_left(&broker).await.len(), broker.db.queue_names().await.len()), (1, 2));
    let done = post(&broker, "replay-letters", &[("partition", "p"), ("to", "second-try")]).await.expect(200).text;
    assert!(!done.contains(r#"name="to" value="second-try""#), "{done}");
    assert!(letters_left(&broker).await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_partitions_of_a_group_show_which_are_retrying() {
    let broker = TestBroker::start().await;
    for (queue, ordered) in [("log", true), ("jobs", false)] {
        broker.configure(queue, json!({ "ordered": ordered, "retryDelay": 3_600_000 })).await;
        for partition in ["failing", "ready"] {
            broker.push_ids(queue, partition, ["m"]).await;
        }
        broker.ack("g", broker.pop(&Pop::partition(queue, "failing").group("g").all()).await.items("failed")).await;
        let html = page(&broker, &format!("group?queue={queue}&name=g")).await.text;
        let rows = captured(&html, r#"(?s)<tr id="p-\d+">(.*?)</tr>"#);
        let marks = rows.iter().map(|row| words(row).contains("Retrying, next attempt in"));
        assert_eq!(marks.collect::<Vec<_>>(), [true, false], "{rows:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_suggestion_is_the_name_that_was_typed() {
    let broker = TestBroker::start().await;
    let queues = [numbered("archive.orders.", 0..70), vec!["orders".to_owned(), "billing-runs".to_owned()]].concat();
    broker.push(queues.iter().map(|queue| json!({ "queue": queue, "payload": 1 })).collect()).await;
    broker.pop(&Pop::queue("orders").group("billing").all()).await;
    for (text, first) in [("orders", "queue?name=orders"), ("billing", "group?queue=orders&name=billing")] {
        let suggestions = page(&broker, &format!("jump?text={text}")).await.text;
        assert_eq!(captured(&suggestions, r#"href="([^"]+)""#)[0], first);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_overview_links_to_the_problems_that_it_leaves_out() {
    let broker = TestBroker::start().await;
    broker.push(numbered("q", 0..17).iter().map(|queue| json!({ "queue": queue, "payload": 1 })).collect()).await;
    broker.db.age(400).await;
    broker.post("/api/v1/stats/refresh", "").await.expect(200);
    let link = r#"href="\./([^"]+)">The list leaves out 9 more problems"#;
    let links = async || captured(&page(&broker, "").await.text, link);
    eventually(PATIENCE, async || !links().await.is_empty()).await;
    let all = page(&broker, &links().await[0]).await.text;
    assert_eq!((all.matches("has no consumers").count(), all.contains("leaves out")), (17, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_trims_a_pasted_name_unless_a_partition_has_it() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    for (partition, messages) in [("ann", 1), ("bob", 2), ("bob ", 3)] {
        broker.push_ids("q", partition, numbered("m", 0..messages)).await;
    }
    for (typed, deleted) in [(" ann\t", "Deleted 1 message"), ("bob ", "Deleted 3 messages")] {
        let question = post(&broker, "erase-partition", &[("queue", "q"), ("partition", typed)]).await.expect(200).text;
        let done = submit(&other, "erase-partition", &form(&question, "outcome"), &[("sure", "1")], 200).await;
        assert_says(&done, &[deleted]);
    }
    assert_eq!(broker.pop(&Pop::partition("q", "bob").batch(10)).await.messages.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_broker_acts_on_no_more_than_the_first_has_shown() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    give_up(&broker, "q", "p", "g", &[("a", "x")]).await;
    let shown = page(&broker, "dead-letters?partition=p").await.text;
    let emptying = post(&broker, "empty-queue", &[("queue", "q")]).await.expect(200).text;
    give_up(&other, "q", "p", "g", &[("b", "x")]).await;
    let again = submit(&other, "empty-queue", &form(&emptying, "outcome"), &[("sure", "1")], 200).await;
    assert_says(&again, &["Nothing was deleted"]);
    submit(&other, "replay-letters", &fields_of(&shown, "planned"), &[], 200).await;
    assert_eq!(letters_left(&broker).await, ["b"]);

    let editor = form(&page(&broker, "queue-options?name=q").await.text, "editor");
    let change = ("deadLetterRetentionSeconds", "1h");
    let question = submit(&broker, "configure-queue", &editor, &[change], 200).await;
    let sure = captured(&question, r#"name="sure" value="(\w+)""#).remove(0);
    submit(&other, "configure-queue", &editor, &[change, ("sure", &sure)], 200).await;
    assert_eq!(options(&broker, "q").await["deadLetterRetentionSeconds"], 3_600);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_retry_limit_is_set_only_when_it_is_typed() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({})).await;
    for (change, is_set) in [(("leaseTime", "7s"), false), (("retryLimit", "3"), true), (("retryLimit", ""), false)] {
        let editor = form(&page(&broker, "queue-options?name=q").await.text, "editor");
        let saved = words(&submit(&broker, "configure-queue", &editor, &[change], 200).await);
        assert_eq!(saved.contains("retryLimit 3"), is_set, "{saved}");
        assert_eq!(saved.contains("retryLimit not set"), !is_set, "{saved}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_names_the_dead_letters_that_it_removes() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "g", &[("a", "x"), ("b", "x")]).await;
    let preview = page(&broker, "group?queue=q&name=g&to=start").await.text;
    assert_says(&preview, &["2 dead letters will be removed"]);
    give_up(&broker, "q", "p", "g", &[("c", "x")]).await;
    let start = [("timestamp", "1970-01-01T00:00:00Z")];
    let question = submit(&broker, "seek", &fields_of(&preview, "planned"), &start, 200).await;
    assert_says(&question, &["Nothing was changed", "3 dead letters will be removed"]);
    assert_says(
        &submit(&broker, "seek", &fields_of(&question, "outcome"), &start, 200).await,
        &["Removed 3 dead letters"],
    );
}
