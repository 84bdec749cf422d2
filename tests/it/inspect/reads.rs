//! Reads without a lease: by offset, by following, by searching.

use serde_json::{Value, json};

use crate::harness::{Client, PATIENCE, Pop, Road, TestBroker, eventually, numbered};

async fn fetch(client: &Client, body: Value) -> Vec<Value> {
    client.post_json("/api/v1/fetch", &body).await.expect(200).json()["entries"].as_array().unwrap().clone()
}

fn ids(rows: &Value) -> Vec<String> {
    rows.as_array().unwrap().iter().map(|row| row["transactionId"].as_str().unwrap().to_owned()).collect()
}

fn entry(partition: &str, offset: i64) -> Value {
    json!({"queue": "q", "partition": partition, "offset": offset})
}

/// All that a search finds, however many calls that takes.
async fn search(client: &Client, wanted: &str) -> Vec<String> {
    let (mut found, mut after) = (Vec::new(), String::new());
    loop {
        let page = client.get(&format!("/api/v1/messages/search?{wanted}&after={after}")).await.expect(200).json();
        found.extend(ids(&page["messages"]));
        let Some(next) = page["next"].as_str() else { return found };
        after = next.to_owned();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetch_keeps_to_offsets_and_budgets_and_moves_nothing() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "3", ["a", "b"]).await;
    broker.push_ids("q", "3", ["c"]).await;
    let entries = json!([{"queue": "q", "partition": 3, "offset": 1}, entry("3", 3), entry("3", 4), entry("unwritten", 0),
                         {"queue": "none"}, {"queue": "q", "partition": "3", "maxBytes": 1}]);
    let got = fetch(&broker, json!({ "entries": entries })).await;
    let told: Value = got.iter().map(|e| json!([ids(&e["records"]), e["highWatermark"], e["error"]])).collect();
    let expected = json!([
        [["b", "c"], 3, null],
        [[], 3, null],
        [[], 3, "OFFSET_OUT_OF_RANGE"],
        [[], 0, null],
        [[], 0, "UNKNOWN_TOPIC_OR_PARTITION"],
        [["a"], 3, null]
    ]);
    assert_eq!(told, expected);
    let tight = fetch(&broker, json!({"entries": [entry("3", 0), entry("3", 2)], "maxBytes": 1})).await;
    assert_eq!(json!([ids(&tight[0]["records"]), tight[1]["records"]]), json!([["a"], []]));
    broker.post_json("/api/v1/fetch", &json!({"entries": [entry("3", -1)]})).await.expect_refusal(&["offset"]);

    for (at, offset) in
        [(json!(0), json!(0)), (got[0]["records"][1]["ts"].clone(), json!(2)), (json!("2999-01-01"), json!(null))]
    {
        let body = json!({"entries": [{"queue": "q", "partition": "3", "timestamp": at}]});
        assert_eq!(
            broker.post_json("/api/v1/fetch/offsets", &body).await.expect(200).json()["entries"][0]["offset"],
            offset
        );
    }
    let pop = Pop::queue("q").group("g").all().batch(9);
    assert_eq!(broker.pop(&pop).await.ids(), ["a", "b", "c"]);
    let seek = "/api/v1/consumer-groups/g/queues/q/partitions/3/seek";
    assert_eq!(broker.post(seek, r#"{"offset":99,"dryRun":true}"#).await.expect(200).json()["skipped"], 3);
    broker.post(seek, r#"{"offset":1}"#).await.expect(200);
    assert_eq!(broker.pop(&pop).await.ids(), ["b", "c"], "from the middle of a segment");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetch_waits_for_what_is_pushed() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a"]).await;
    for (partition, offset) in [("p", 1), ("new", 0)] {
        let push = async {
            eventually(PATIENCE, async || broker.parked() == 1).await;
            broker.push_ids("q", partition, ["b"]).await;
        };
        let (got, ()) =
            tokio::join!(fetch(&broker, json!({"entries": [entry(partition, offset)], "maxWaitMs": 25_000})), push);
        assert_eq!(ids(&got[0]["records"]), ["b"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tail_shows_each_message_once_and_ends_with_its_broker() {
    let broker = TestBroker::start().await;
    let other = broker.another().await;
    broker.push_ids("q", "p", ["before"]).await;
    let mut tail =
        reqwest::get(format!("http://{}/api/v1/tail?queue=q&followSeconds=60", other.address)).await.unwrap();
    let (mut text, mut pushed) = (String::new(), Vec::new());
    for (partition, more) in [("p", numbered("a", 0..5_100)), ("new", numbered("b", 0..2)), ("p", numbered("c", 0..1))]
    {
        broker.push_ids("q", partition, &more).await;
        pushed.extend(more);
        while text.matches("}\n").count() < pushed.len() {
            text.push_str(std::str::from_utf8(&tail.chunk().await.unwrap().unwrap()).unwrap());
        }
    }
    let lines = text.lines().filter(|line| !line.is_empty()).map(|line| line.parse::<Value>().unwrap());
    assert_eq!(ids(&lines.collect()), pushed);
    let (rest, ()) = tokio::join!(tail.text(), other.stop());
    assert!(rest.unwrap().contains("shutting down"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_goes_on_where_it_ended_and_needs_no_hashes() {
    let broker = TestBroker::start().await;
    let item = |n| {
        json!({"queue": format!("q{}", n / 600), "partition": format!("{:03}", n % 600), "transactionId": format!("m{n}"),
                          "payload": {"city": if n % 100 == 0 { "Zürich (CH)" } else { "Bern" }}})
    };
    broker.push((0..700).map(item).collect()).await;
    broker.db.age(86_400).await;
    broker.db.execute("DELETE FROM queen.log_txns").await;
    broker.push_ids("q0", "000", ["x1", "x2", "x3"]).await;
    assert_eq!(
        search(&broker, "text=z%C3%BCRICH%20(&limit=6").await,
        ["m0", "m100", "m200", "m300", "m400", "m500", "m600"]
    );
    assert_eq!(search(&broker, "transactionId=m65").await, ["m65"]);
    assert_eq!(search(&broker, "partition=000&limit=2").await, ["m0", "x1", "x2", "x3", "m600"]);
    let hour_ago = (chrono::Utc::now() - chrono::TimeDelta::hours(1)).format("%FT%TZ");
    assert_eq!(search(&broker, &format!("from={hour_ago}")).await, ["x1", "x2", "x3"]);
    assert_eq!(search(&broker, &format!("queue=q0&partition=000&to={hour_ago}")).await, ["m0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn i14_nothing_of_another_tenant_is_read() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.authentication.tenancy_header = true).await;
    let stranger = broker.with(&[("x-queen-tenant", "6a1f7c52-5d0c-4a53-8f0e-0c7c0f6f1a01")]);
    broker.push_ids("q", "secret", ["a"]).await;
    for (client, sees) in [(&**broker, true), (&stranger, false)] {
        for target in ["tail?queue=q&from=2020-01-01", "messages/search", "resources/partitions?limit=5"] {
            assert_eq!(
                client.get(&format!("/api/v1/{target}")).await.expect(200).text.contains("secret"),
                sees,
                "{target}"
            );
        }
        assert_eq!(fetch(client, json!({"entries": [entry("secret", 0)]})).await[0]["highWatermark"], i64::from(sees));
        assert_eq!(client.post("/api/v1/resources/queues/q/pause", "").await.status == 200, sees);
    }
}

/// Read as they were sent, eight of these would take more than all memory of requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetch_that_waits_has_let_go_of_its_body() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["a"]).await;
    let asked = json!({ "entries": [{ "queue": "q", "partition": "p", "offset": 1 }], "maxWaitMs": 30_000 });
    let padded = asked.to_string() + &" ".repeat(1_000_000);
    let fetches = futures_util::future::join_all((0..8).map(|_| broker.post("/api/v1/fetch", padded.clone())));
    let (fetched, _) = tokio::join!(fetches, async {
        eventually(2 * PATIENCE, async || broker.parked() == 8).await;
        broker.push_ids("q", "p", ["b"]).await
    });
    assert!(fetched.iter().all(|reply| reply.json()["entries"][0]["records"][0]["transactionId"] == "b"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_tails_that_wake_together_all_go_on() {
    let broker = TestBroker::start().await;
    let (client, url) =
        (reqwest::Client::new(), format!("http://{}/api/v1/tail?queue=q&followSeconds=60", broker.address));
    let mut tails = Vec::new();
    for _ in 0..100 {
        tails.push(client.get(&url).send().await.unwrap());
    }
    broker.push_ids("q", "p", ["awaited"]).await;
    for mut tail in tails {
        let mut text = String::new();
        while !text.contains("awaited") {
            let chunk = tail.chunk().await.unwrap().unwrap_or_else(|| panic!("ended with {text}"));
            text.push_str(std::str::from_utf8(&chunk).unwrap());
        }
    }
}
