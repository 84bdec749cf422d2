//! Every search ignores case in the same way, whatever the database's locale.

use super::{give_up, page};
use crate::harness::{Broker, Client, Database, Road, encode};

/// Each name, and ways to type it. The Turkish locale pairs `I` with `ı`, and Greek has two lower-case forms of `Σ`.
const NAMES: [(&str, [&str; 2]); 6] = [
    ("Иван", ["иван", "ИВАН"]),
    ("Özil", ["özil", "ÖZIL"]),
    ("INVOICE", ["invoice", "Invoice"]),
    ("İzmir", ["izmir", "İZMİR"]),
    ("οδος", ["ΟΔΟΣ", "Οδος"]),
    ("[a-z].*", ["[A-Z].*", "z]."]),
];

async fn listed_by_command(client: &Client, text: &str) -> String {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
    command.args(["queues", text, "--url", &format!("http://{}", client.address)]);
    String::from_utf8(command.output().await.unwrap().stdout).unwrap()
}

async fn every_search_ignores_case(db: Database) {
    let broker = Broker::start(&db.url, Road::Fused).await;
    for (name, _) in NAMES {
        let name = format!("{name}-x");
        broker.configure(&name, serde_json::json!({})).await;
        give_up(&broker, "orders", &name, &name, &[(&name, &name)]).await;
    }
    let everything = NAMES.map(|(name, _)| name);
    for (name, typed) in NAMES.iter().flat_map(|(name, ways)| ways.map(|typed| (*name, typed))) {
        let mut found = vec![("regent queues", listed_by_command(&broker, typed).await)];
        for address in ["queues?", "groups?", "jump?", "messages?", "audit?"] {
            found.push((address, page(&broker, &format!("{address}text={}", encode(typed))).await.text));
        }
        // The queue's page also names every group, so only its partitions count.
        let html = page(&broker, &format!("queue?name=orders&text={}", encode(typed))).await.text;
        found.push(("partitions", html.split_once(r#"id="partitions""#).unwrap().1.to_owned()));
        for path in ["/api/v1/audit?", "/api/v1/messages/search?queue=orders&", "/api/v1/dlq/causes?"] {
            found.push((path, broker.get(&format!("{path}text={}", encode(typed))).await.expect(200).text));
        }
        for (place, text) in found {
            let named: Vec<_> = everything.into_iter().filter(|other| text.contains(&format!("{other}-x"))).collect();
            assert_eq!(named, [name], "{typed} in {place}");
        }
    }
    // The longest text, of the letter with the most forms.
    for address in ["queues", "audit", "dead-letters", "messages"] {
        page(&broker, &format!("{address}?text={}", "i".repeat(1024))).await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn searches_ignore_case_in_the_c_locale() {
    every_search_ignores_case(Database::encoded("UTF8").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn searches_ignore_case_in_the_turkish_locale() {
    every_search_ignores_case(Database::localized("tr").await).await;
}
