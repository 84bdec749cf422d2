//! A confirmation acts on no more than it has shown, and an option that deletes data needs one.

use regex::Regex;
use serde_json::json;

use super::queues::{assert_says, form, options, submit};
use super::{give_up, page, post};
use crate::harness::{PATIENCE, Pop, TestBroker, eventually};

/// The hidden fields that belong to the form `id` from outside it.
pub(super) fn fields_of(html: &str, id: &str) -> Vec<(String, String)> {
    let field = Regex::new(&format!(r#"<input type="hidden" name="(\w+)" value="([^"]*)" form="{id}""#)).unwrap();
    field.captures_iter(html).map(|found| (found[1].to_owned(), found[2].to_owned())).collect()
}

pub(super) async fn letters_left(broker: &TestBroker) -> Vec<String> {
    let is_idle = async || {
        broker.get("/api/v1/dlq/jobs").await.json()["jobs"].as_array().unwrap().iter().all(|job| job["state"] == "done")
    };
    eventually(6 * PATIENCE, is_idle).await;
    let ids = sqlx::query_scalar("SELECT transaction_id::text FROM queen.dead_letters ORDER BY 1");
    ids.fetch_all(&broker.db.pool).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_that_arrive_after_the_count_are_left_alone() {
    for action in ["replay-letters", "delete-letters"] {
        let broker = TestBroker::start().await;
        give_up(&broker, "q", "p", "g", &[("a", "x"), ("b", "x")]).await;
        let mut fields = fields_of(&page(&broker, "dead-letters?partition=p").await.text, "planned");
        give_up(&broker, "q", "p", "g", &[("c", "x")]).await;
        if action == "delete-letters" {
            let question = submit(&broker, action, &fields, &[], 200).await;
            assert_says(&question, &["Permanently delete 2 dead letters"]);
            fields = fields_of(&question, "outcome");
        }
        give_up(&broker, "q", "p", "g", &[("d", "y")]).await;
        submit(&broker, action, &fields, &[("sure", "1")], 200).await;
        assert_eq!(letters_left(&broker).await, ["c", "d"], "{action}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_that_is_stored_late_with_an_earlier_time_stops_the_action() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "g", &[("a", "x")]).await;
    let fields = fields_of(&page(&broker, "dead-letters?partition=p").await.text, "planned");
    give_up(&broker, "q", "p", "g", &[("b", "x")]).await;
    broker.db.execute("UPDATE queen.dead_letters SET failed_at = failed_at - interval '1 hour'").await;
    assert_says(&submit(&broker, "replay-letters", &fields, &[], 200).await, &["Nothing was replayed"]);
    let again = submit(&broker, "delete-letters", &fields, &[("sure", "1")], 200).await;
    assert_says(&again, &["Nothing was deleted", "Permanently delete 2 dead letters"]);
    assert_eq!(letters_left(&broker).await, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_count_of_only_the_newest_dead_letters_is_called_a_lower_bound() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "many", "g", &[("a", "x")]).await;
    broker.db.execute(
        "INSERT INTO queen.dead_letters (id, queue_id, partition_id, log_offset, group_name, queue_name, partition_name, message_id,
           transaction_id, payload, reason, retry_count, message_created_at, failed_at, is_encrypted)
         SELECT gen_random_uuid(), queue_id, partition_id, n, group_name, queue_name, partition_name, message_id, n, '1', reason,
           0, now(), now(), false
         FROM queen.dead_letters, generate_series(1, 20000) n",
    ).await;
    give_up(&broker, "q", "few", "g", &[("b", "x")]).await;
    for (partition, amount) in [("many", "at least 20,000"), ("few", "1")] {
        let html = page(&broker, &format!("dead-letters?partition={partition}")).await.text;
        assert_says(&html, &[&format!("Delete {amount}…")]);
        let question = submit(&broker, "delete-letters", &fields_of(&html, "planned"), &[], 200).await;
        assert_says(&question, &[&format!("Permanently delete {amount} dead letter")]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deletion_asks_again_once_if_messages_keep_arriving() {
    let broker = TestBroker::start().await;
    for action in ["empty-queue", "erase-partition", "delete-queue"] {
        broker.push_ids(action, "p", ["a"]).await;
        let first = post(&broker, action, &[("queue", action), ("partition", "p")]).await.expect(200).text;
        broker.push_ids(action, "p", ["b"]).await;
        let second = submit(&broker, action, &form(&first, "outcome"), &[("sure", "1")], 200).await;
        assert_says(&second, &["Nothing was deleted", "2 messages"]);
        broker.push_ids(action, "p", ["c"]).await;
        let done = submit(&broker, action, &form(&second, "outcome"), &[("sure", "1")], 200).await;
        assert_says(&done, &[if action == "delete-queue" { "was deleted" } else { "Deleted 3 messages" }]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_button_for_all_jobs_asks_again_if_there_are_more() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({"retryDelay": "10h"})).await;
    let fail = async |partition| {
        broker.push_ids("q", partition, ["m"]).await;
        broker.ack("g", broker.pop(&Pop::partition("q", partition).group("g").all()).await.items("failed")).await;
    };
    fail("a").await;
    let html = page(&broker, "group?queue=q&name=g").await.text;
    let fields = form(&format!(r#" id="all"{}"#, html.split_once("Retry or dead-letter all (1)").unwrap().1), "all");
    fail("b").await;
    let mut question = String::new();
    for act in ["retry", "dead-letter"] {
        question = submit(&broker, "change-jobs", &fields, &[("act", act)], 200).await;
        assert_says(&question, &["Nothing was changed, because the number of retrying jobs has grown to 2"]);
    }
    let done = submit(&broker, "change-jobs", &form(&question, "outcome"), &[("act", "dead-letter")], 200).await;
    assert_says(&done, &["2 jobs went to the dead letters"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_option_that_deletes_data_asks_first() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({"deadLetterQueue": false, "dlqAfterMaxRetries": true})).await;
    let confirmation = Regex::new(r#"name="sure" value="(\w+)""#).unwrap();
    for (option, value, loss) in [
        ("deadLetterRetentionSeconds", "2h", Some("Dead letters older than 2 h will be deleted")),
        ("deadLetterRetentionSeconds", "1h", Some("Dead letters older than 1 h will be deleted")),
        ("deadLetterRetentionSeconds", "3h", None),
        ("groupExpirySeconds", "1d", Some("Consumer groups that have not popped for 1 d will be deleted")),
        ("groupExpirySeconds", "", None),
        ("dedupWindowSeconds", "1m", Some("forget transaction ids after 1 min")),
        ("retryLimit", "2", None),
        ("dlqAfterMaxRetries", "off", Some("drop the messages that have used up their retries")),
        ("retryLimit", "1", Some("drop the messages that have used up their retries")),
    ] {
        let (before, editor) =
            (options(&broker, "q").await, form(&page(&broker, "queue-options?name=q").await.text, "editor"));
        let mut html = submit(&broker, "configure-queue", &editor, &[(option, value)], 200).await;
        if let Some(loss) = loss {
            assert_says(&html, &[loss]);
            assert_eq!(options(&broker, "q").await, before, "{option}");
            let sure = confirmation.captures(&html).unwrap()[1].to_owned();
            html = submit(&broker, "configure-queue", &editor, &[(option, value), ("sure", &sure)], 200).await;
        }
        assert_says(&html, &["The options were saved"]);
    }
}

/// Runs a command on a pseudo-terminal, lets `arrival` happen while its question is open, and then types `replies`.
#[cfg(target_os = "linux")]
async fn answered_late(broker: &TestBroker, line: &str, arrival: impl Future<Output = ()>, replies: &str) -> String {
    use std::process::Stdio;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let mut terminal = tokio::process::Command::new("script");
    terminal.args(["--quiet", "--command", &format!("\"$PROGRAM\" {line}"), "/dev/null"]);
    terminal.envs([("SHELL", "/bin/sh"), ("PROGRAM", env!("CARGO_BIN_EXE_regent"))]);
    terminal.env("REGENT_URL", broker.address.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut terminal = terminal.kill_on_drop(true).spawn().unwrap();
    let (mut keyboard, mut screen, mut shown) =
        (terminal.stdin.take().unwrap(), terminal.stdout.take().unwrap(), Vec::new());
    while !String::from_utf8_lossy(&shown).contains("[y/N]") {
        assert_ne!(screen.read_buf(&mut shown).await.unwrap(), 0, "{line}: {}", String::from_utf8_lossy(&shown));
    }
    arrival.await;
    keyboard.write_all(replies.as_bytes()).await.unwrap();
    screen.read_to_end(&mut shown).await.unwrap();
    String::from_utf8_lossy(&shown).into_owned()
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_act_on_no_more_than_their_question_has_counted() {
    let broker = TestBroker::start().await;
    give_up(&broker, "dead", "p", "g", &[("a", "x")]).await;
    answered_late(&broker, "dlq delete", give_up(&broker, "dead", "p", "g", &[("b", "x")]), "y\n").await;
    assert_eq!(letters_left(&broker).await, ["b"]);

    broker.configure("q", json!({"retryDelay": "10h"})).await;
    let fail = async |partition| {
        broker.push_ids("q", partition, ["m"]).await;
        broker.ack("g", broker.pop(&Pop::partition("q", partition).group("g").all()).await.items("failed")).await;
    };
    fail("first").await;
    for line in ["group g -q q --dead-letter --all", "erase q --all", "queue q --delete"] {
        let shown = answered_late(&broker, line, fail(line), "y\nn\n").await;
        assert!(shown.contains("More has arrived") && shown.contains("Nothing was changed"), "{line}: {shown}");
    }
    let shown = answered_late(&broker, "queue q --set dedupWindowSeconds=1m", async {}, "n\n").await;
    assert!(shown.contains("forget transaction ids"), "{shown}");
}
