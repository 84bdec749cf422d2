//! Looking at a healthy broker raises no alert.

use std::collections::BTreeSet;

use regent::http::routes::Method;
use regent::http::table;
use serde_json::json;

use super::job_list::one_job_per_state;
use super::page;
use crate::harness::{BrokerProcess, Database, Pop};
use crate::transfer::run;

/// Pages that need parameters. All others are opened without any.
const ADDRESSES: &str = "queue?name=$q queue-options?name=$q test-queue?name=$q group?queue=$q&name=g&to=start jobs?queue=$q
    jobs?text=$q-running messages?text=dead message?queue=b&partition=p&id=b-retrying message?queue=b&partition=p&id=b-dead
    dead-letters?queue=$q timers?queue=$q timer?queue=a&key=k keys?ns=n key?ns=n&key=k jump?text=$q";
const COMMANDS: &str =
    "queues; queue $q; groups; group g; group g -q $q; lag; tail $q; message b b-dead -p p; message b b-delayed -p p;
    dlq; dlq list; export $q; kv list n; kv get n k; timers list $q; queries; seek g $q --to start --dry-run;
    erase $q --all --dry-run; group g -q $q --dead-letter --all --dry-run";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_page_and_no_reading_command_counts_an_error() {
    let db = Database::migrated().await;
    let process = BrokerProcess::on(&db.url).await;
    let client = process.client();
    one_job_per_state(&client, "a", true).await;
    one_job_per_state(&client, "b", false).await;
    for id in ["x", "y", "z"] {
        client.push_ids("b", "p", [id]).await;
        client.pop(&Pop::queue("b").group("g").wait_ms(20_000)).await;
    }
    client
        .post_json("/api/v1/kv", &json!([{"op": "put", "ns": "n", "key": "k", "value": 1, "forever": true}]))
        .await
        .expect(200);
    let timer =
        json!([{"op": "schedule", "queue": "a", "timerKey": "k", "delayMs": 3_600_000, "txn": "t", "payload": "MQ=="}]);
    client.post_json("/api/v1/timers", &timer).await.expect(200);

    let for_both = |line: &str| ["a", "b"].map(|queue| line.trim().replace("$q", queue));
    let mut addresses: BTreeSet<String> = ADDRESSES.split_whitespace().flat_map(for_both).collect();
    let pages = table::all()
        .filter(|route| route.method == Method::Get)
        .filter_map(|route| route.path.strip_prefix("/console/"));
    addresses
        .extend(pages.filter(|page| page.is_empty() || !ADDRESSES.contains(&format!("{page}?"))).map(str::to_owned));
    let looking = async {
        for address in &addresses {
            assert!(page(&client, address).await.status < 400, "{address}");
        }
        for line in COMMANDS.split(';').flat_map(for_both).collect::<BTreeSet<_>>() {
            run(&client, 0, &line.split(' ').collect::<Vec<_>>(), b"").await;
        }
        // The command's exit code depends on the settings of the test server.
        client.get("/api/v1/system/doctor").await.expect(200);
    };
    let traffic = async {
        for id in 0..u64::MAX {
            client.push_ids("busy", "p", [id.to_string()]).await;
            let popped = client.pop(&Pop::queue("busy").group("g").all().wait_ms(20_000)).await;
            client.ack("g", popped.items("completed")).await;
        }
    };
    tokio::select! { () = looking => {}, () = traffic => {} }

    let metrics = client.get("/metrics/prometheus").await.text;
    let errors: Vec<&str> =
        metrics.lines().filter(|line| !line.starts_with('#') && line.contains("errors_total")).collect();
    assert!(!errors.is_empty() && errors.iter().all(|line| line.ends_with(" 0")), "{errors:#?}");
    assert!(!process.log().contains("ERROR"), "{}", process.log());
}
