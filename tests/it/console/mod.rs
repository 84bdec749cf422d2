//! The pages for people, as a browser without a script has them. `tests/console/run` walks them in a real one.

mod actions;
mod choices;
mod confirmations;
mod consumers;
mod diagnoses;
mod filters;
mod hostile;
mod job_list;
mod jobs;
mod links;
mod locales;
mod looking;
mod overview;
mod queues;
mod replays;
mod search;
mod selections;
mod sessions;
mod shell_lines;
mod state;
mod waits;

use regex::Regex;
use serde_json::json;

use crate::harness::{Client, PATIENCE, Pop, Reply, Road, TestBroker, encode, eventually_some};

/// Every page that needs no name.
const PAGES: [&str; 7] = ["", "jobs", "queues", "groups", "messages", "dead-letters", "brokers"];

/// A broker that writes no per-minute statistics. They would include the database errors of other tests in this process.
async fn without_minutes() -> TestBroker {
    TestBroker::tuned(Road::Fused, |config| config.statistics.metrics_flush_ms = 10_000_000_000_000).await
}

/// As the script has it: asked for again while something is missing or under way.
async fn page(client: &Client, address: &str) -> Reply {
    let whole = async || {
        Some(client.get(&format!("/console/{address}")).await).filter(|reply| !reply.text.contains(" data-soon"))
    };
    eventually_some(3 * PATIENCE, whole).await
}

/// The text of some HTML, with single spaces between its words.
fn words(html: &str) -> String {
    let joined = Regex::new(r"</?(?:a|b|i|code|time)(?: [^>]*)?>").unwrap().replace_all(html, "");
    let text = Regex::new("<[^>]*>").unwrap().replace_all(&joined, " ");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

async fn post(client: &Client, address: &str, fields: &[(&str, &str)]) -> Reply {
    let fields: Vec<String> = fields.iter().map(|(name, value)| format!("{name}={}", encode(value))).collect();
    client.post(&format!("/console/{address}"), fields.join("&")).await
}

/// Pushes messages and has a group give each of them up, for the reason beside it.
async fn give_up(client: &Client, queue: &str, partition: &str, group: &str, letters: &[(&str, &str)]) {
    client.push_ids(queue, partition, letters.iter().map(|(id, _)| id)).await;
    for (id, reason) in letters {
        let popped = client.pop(&Pop::partition(queue, partition).group(group).all()).await;
        assert_eq!(popped.messages[0].transaction_id, *id);
        let mut item = popped.messages[0].item("dlq");
        item["error"] = json!(reason);
        assert!(client.ack_one(group, item).await.dlq);
    }
}
