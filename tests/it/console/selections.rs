//! The page shows every tick and filter that is in effect, reaches all dead letters, and accepts pasted ids.

use regex::Regex;

use super::queues::assert_says;
use super::{give_up, page};
use crate::harness::{TestBroker, numbered};

pub(super) fn captured(html: &str, pattern: &str) -> Vec<String> {
    Regex::new(pattern).unwrap().captures_iter(html).map(|found| found[1].replace("&amp;", "&")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_tick_or_filter_is_hidden() {
    let broker = TestBroker::start().await;
    give_up(&broker, "q", "bob", "g", &[("a", "timeout")]).await;
    give_up(&broker, "q", "dee", "g", &[("b", "refused")]).await;
    let of_bob = page(&broker, "dead-letters?partition=bob").await.text;
    for field in ["letter", "cause"] {
        let ticks = format!(r#"type="checkbox"[^>]* name="{field}" value="([^"]+)""#);
        let tick = captured(&of_bob, &ticks).remove(0);
        let of_dee = page(&broker, &format!("dead-letters?partition=dee&{field}={tick}")).await.text;
        assert_eq!(captured(&of_dee, &format!("{ticks} checked")), [tick]);
    }
    for (address, field) in
        [("dead-letters?group=g", r#"name="group" value="g""#), ("messages?id=a", r#"name="id" value="a""#)]
    {
        assert!(page(&broker, address).await.text.contains(&format!(r#"type="text" {field}"#)), "{address}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn links_lead_through_all_dead_letters_of_a_partition() {
    let broker = TestBroker::start().await;
    let ids = numbered("m", 0..23);
    give_up(&broker, "q", "bob", "g", &Vec::from_iter(ids.iter().map(|id| (id.as_str(), "timeout")))).await;
    give_up(&broker, "q", "dee", "g", &[("other", "timeout")]).await;
    broker.db.execute("UPDATE queen.dead_letters SET failed_at = now()").await;
    let (mut next, mut listed) = (Some("dead-letters?partition=bob".to_owned()), Vec::new());
    while let Some(address) = next {
        let html = page(&broker, &address).await.text;
        assert_says(&html, &["Replay 23 dead letters of partition bob"]);
        listed.extend(captured(&html, r#"aria-label="Select (\w+)""#));
        next = captured(&html, r#"href="([^"]+)">Older dead letters"#).pop();
    }
    listed.sort_by_key(|id| (id.len(), id.clone()));
    assert_eq!(listed, ids);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spaces_around_a_pasted_id_count_only_if_the_id_has_them() {
    let broker = TestBroker::start().await;
    give_up(&broker, "orders", "bob", "g", &[("order-1", "timeout"), ("order-2", "plain"), ("order-2 ", "spaced")])
        .await;
    for (address, words) in [
        ("jobs?text=order-1+", "timeout"),
        ("jobs?text=+order-1&partition=bob+", "timeout"),
        ("messages?text=order-1+", "Found 1 of 3"),
        ("message?queue=orders&partition=bob+&id=order-1%09", "timeout"),
        ("dead-letters?partition=bob+", "Replay 3 dead letters of partition bob"),
        ("dead-letters?text=timeout+", "1 cause"),
        ("queues?text=orders+", "1 to 1 of 1"),
        ("groups?text=orders+", "1 to 1 of 1"),
        ("jobs?text=order-2+", "spaced"),
        ("message?queue=orders&partition=bob&id=order-2+", "spaced"),
    ] {
        assert_says(&page(&broker, address).await.expect(200).text, &[words]);
    }
}
