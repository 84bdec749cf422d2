//! The pages for people, as a browser without a script has them. `.ci/console` walks them in a real one.

mod actions;
mod filters;
mod hostile;
mod jobs;
mod links;
mod replays;
mod shell_lines;
mod state;

use serde_json::json;

use crate::harness::{Client, PATIENCE, Pop, Reply, encode, eventually_some};

/// Every page that needs no name.
const PAGES: [&str; 6] = ["", "queues", "groups", "messages", "dead-letters", "brokers"];

/// As the script has it: asked for again while something is missing or under way.
async fn page(client: &Client, address: &str) -> Reply {
    let whole = async || {
        Some(client.get(&format!("/console/{address}")).await).filter(|reply| !reply.text.contains(" data-soon"))
    };
    eventually_some(3 * PATIENCE, whole).await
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
