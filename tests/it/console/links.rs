//! Pages answer, and whatever they lead to does, too.

use std::collections::BTreeSet;

use regex::Regex;

use super::{PAGES, give_up, page, without_minutes};
use crate::harness::{Client, PATIENCE, Pop, TestBroker, eventually, numbered};

/// Follows every link, from the overview on; answers the addresses that were seen.
async fn walk(client: &Client) -> BTreeSet<String> {
    let link = Regex::new(r#"\s(?:href|src)="([^"]*)""#).unwrap();
    let (mut seen, mut next) = (BTreeSet::new(), vec![String::new()]);
    while let Some(address) = next.pop() {
        if !seen.insert(address.clone()) {
            continue;
        }
        assert!(seen.len() < 500, "the pages of so small a broker have an end");
        let answer = page(client, &address).await.expect(200);
        if !answer.headers["content-type"].to_str().unwrap().starts_with("text/html") {
            continue;
        }
        for found in link.captures_iter(&answer.text) {
            let target = found[1].replace("&amp;", "&");
            if target.starts_with('#') || target.starts_with("data:") {
                continue;
            }
            // A proxy may have put the pages below any path.
            assert!(!target.starts_with('/') && !target.contains("://"), "{address:?} leads to {target}");
            next.push(target.trim_start_matches("./").split('#').next().unwrap().to_owned());
        }
    }
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_broker_has_all_pages_and_says_how_to_begin() {
    let broker = without_minutes().await;
    let seen = walk(&broker).await;
    for address in PAGES {
        assert!(seen.contains(address), "{address:?} is linked: {seen:?}");
    }
    // On a busy machine, the overview can briefly report that PostgreSQL is slow.
    eventually(3 * PATIENCE, async || {
        let overview = page(&broker, "").await.text;
        ["No problems detected", "Create a queue", "api/v1/push"].iter().all(|text| overview.contains(text))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_that_the_pages_of_a_used_broker_name_is_there() {
    let broker = TestBroker::start().await;
    broker.push_ids("orders", "customer/42", numbered("o", 0..3)).await;
    let popped = broker.pop(&Pop::queue("orders").group("billing").all().batch(2)).await;
    broker.ack("billing", popped.items("completed")).await;
    broker.pop(&Pop::queue("orders").all().batch(2)).await;
    give_up(&broker, "mail", "p", "smtp", &[("m0", "took 3 ms"), ("m1", "took 4 ms")]).await;
    let seen = walk(&broker).await;
    for start in
        ["queue?name=orders", "group?queue=orders&name=billing", "messages?queue=orders", "dead-letters?queue=mail"]
    {
        assert!(seen.iter().any(|address| address.starts_with(start)), "{start}: {seen:?}");
    }
    let found = page(&broker, "messages?id=o1").await.text;
    assert!(found.contains("message?partition=") && found.contains("orders/customer/42"), "{found}");
    eventually(6 * PATIENCE, async || {
        let causes = page(&broker, "dead-letters?text=TOOK").await.text;
        causes.contains("took <i>n</i> ms") && causes.contains("2 dead letters")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_root_leads_to_the_console_below_any_path() {
    let broker = TestBroker::start().await;
    let http = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).no_proxy().build().unwrap();
    let answer = http.get(format!("http://{}/", broker.address)).send().await.unwrap();
    assert_eq!((answer.status().as_u16(), answer.headers()["location"].to_str().unwrap()), (302, "console/"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_not_there_is_said_with_its_status() {
    let broker = TestBroker::start().await;
    for (address, status) in [
        ("queue?name=x", 404),
        ("group?queue=x&name=y", 404),
        ("message?partition=x&id=y", 404),
        ("queue", 400),
        ("group?queue=x", 400),
        ("queues?text=%zz", 400),
    ] {
        let answer = page(&broker, address).await.expect(status);
        assert!(answer.text.starts_with("<!DOCTYPE html>"), "{address}: {}", answer.text);
    }
}

/// A page that is there already gets its content without what stands around it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refresh_answers_the_content_alone() {
    let broker = TestBroker::start().await;
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let answer =
        http.get(format!("http://{}/console/", broker.address)).header("x-parts", "needs").send().await.unwrap();
    let text = answer.text().await.unwrap();
    assert!(text.starts_with("<main") && text.ends_with("</main>") && text.contains(r#"id="live""#), "{text}");
}
