//! What the console says about failures.

use regex::Regex;
use serde_json::json;

use super::{PAGES, give_up, page, post, words};
use crate::harness::{PATIENCE, Pop, TestBroker, encode, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_page_tells_which_groups_failed_and_how_often() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({"retryLimit": 1})).await;
    broker.push_ids("q", "p", ["m"]).await;
    let mut partition = String::new();
    for (group, status) in [("billing", "completed"), ("audit", "dlq"), ("mail", "failed"), ("mail", "failed")] {
        let popped = broker.pop(&Pop::queue("q").group(group).all().wait_ms(30_000)).await;
        broker.ack(group, popped.items(status)).await;
        partition.clone_from(&popped.messages[0].partition_id);
    }
    let text = words(&page(&broker, &format!("message?partition={partition}&id=m")).await.text);
    for statement in [
        "Dead-lettered after 2 failures",
        "mail failed to process this message, and gave up after 2 failures",
        "audit failed to process this message, and gave up after 1 failure",
        "billing has moved past",
    ] {
        assert!(text.contains(statement), "{statement}: {text}");
    }
    let replayed = post(&broker, "replay-letter", &[("partition", &partition), ("id", "m")]).await.expect(200);
    assert!(!words(&replayed.text).contains("mail has consumed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stuck_partition_may_be_a_job_that_outlasts_its_lease() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["slow"]).await;
    for _ in 0..6 {
        let popped = broker.pop(&Pop::queue("q").group("g").all().wait_ms(30_000)).await;
        broker.ack("g", popped.items("retry")).await;
    }
    for address in ["", "group?queue=q&name=g"] {
        let text = words(&page(&broker, address).await.text);
        assert!(text.contains("longer than the lease time"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_with_the_same_remedy_are_one_cause() {
    let broker = TestBroker::start().await;
    let cases = [
        (1, "550 mailbox ann@example.com unavailable", "550 mailbox b.o+b@mail.example.org unavailable"),
        (1, "timeout after 30001ms", "timeout after 404.5ms"),
        (1, "gave up after 1m30s", "gave up after 45s"),
        (1, "refused by 10.0.0.1:443", "refused by 10.0.7.21:8443"),
        (1, "order 404 of cus_9s6XKzkNRi is lost", "order 1,503 of cus_NffrFe7Hib is lost"),
        (1, "no user_17 for INV20417", "no user_4 for INV20999"),
        (1, "no 0198c7a4-0000-7000-8000-00000000e1ab", "no F198C7A4-ABCD-7000-8000-00000000E1AC"),
        (2, "failed with status code 404", "failed with status code 503"),
        (2, "HTTP/1.1 429", "HTTP/1.1 500"),
        (2, "upstream returned 404", "upstream returned 503"),
        (2, "450 mailbox unavailable", "550 mailbox unavailable"),
        (2, "exit code 1", "exit code 137"),
        (2, "SQLSTATE 23505", "SQLSTATE 40001"),
        (2, "bad sha256", "bad sha512"),
    ];
    for (nth, (expected, first, second)) in cases.into_iter().enumerate() {
        give_up(&broker, &format!("q{nth}"), "p", "g", &[("a", first), ("b", second)]).await;
        let causes = broker.get(&format!("/api/v1/dlq/causes?queue=q{nth}")).await.json();
        assert_eq!(causes["causes"].as_array().unwrap().len(), expected, "{causes}");
    }
    let key = broker.get("/api/v1/dlq/causes?queue=q0").await.json()["causes"][0]["key"].take();
    broker.post_json("/api/v1/dlq/delete", &json!({"causes": [key]})).await;
    eventually(PATIENCE, async || broker.db.dead_letters().await.len() == 2 * cases.len() - 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_characters_are_visible_in_text_and_unchanged_in_forms() {
    let (broker, name) = (TestBroker::start().await, "in\u{202e}voices\u{9b}");
    give_up(&broker, name, name, name, &[(name, name)]).await;
    for address in PAGES.into_iter().chain(["jump?text=in"]) {
        assert!(!words(&page(&broker, address).await.text).contains(['\u{202e}', '\u{9b}']), "{address}");
    }
    let form = page(&broker, &format!("queue-options?name={}", encode(name))).await.text;
    assert!(form.contains(r">in\u202evoices\u009b<") && form.contains(&format!(r#"value="{name}""#)), "{form}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refresh_updates_the_count_of_problems_in_the_navigation() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "p", "g", &[("m", "no card")]).await;
    page(&broker, "").await;
    assert!(page(&broker, "queues").await.text.contains(", needs attention"));
    let refreshed = page(&broker.with(&[("x-parts", "needs,nav-problems")]), "").await.text;
    let number = |pattern: &str| Regex::new(pattern).unwrap().captures(&refreshed).expect(pattern)[1].to_owned();
    assert_eq!(number(r#"id="nav-problems" data-live[^>]*><[^>]*>(\d+)"#), number(r"<h1>(\d+) problem"));
}
