//! Names, reasons and payloads are written by others: on a page they are text.

use regex::Regex;
use serde_json::json;

use super::{PAGES, page};
use crate::harness::{Pop, TestBroker, encode};

const SCRIPT: &str = "<script>alert('x')</script>";
const IMAGE: &str = "\"><img src=x onerror=alert(1)>";
const FRAME: &str = "'/><svg onload=alert(2)></textarea></title></pre>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_that_others_wrote_becomes_a_part_of_a_page() {
    let broker = TestBroker::start().await;
    let payload =
        json!({ SCRIPT: [IMAGE, FRAME], "javascript:alert(3)": "</main><script src=//evil.example></script>" });
    let item = |id: &str| json!({"queue": SCRIPT, "partition": IMAGE, "transactionId": id, "payload": payload});
    broker.push(json!([item(FRAME), item("second")])).await;
    let popped = broker.pop(&Pop::queue(SCRIPT).group(FRAME).all().batch(1)).await;
    let mut given_up = popped.messages[0].item("dlq");
    given_up["error"] = json!(format!("{SCRIPT} <n> {IMAGE}"));
    assert!(broker.ack_one(FRAME, given_up).await.dlq);
    let (queue, group, partition) = (encode(SCRIPT), encode(FRAME), encode(&popped.messages[0].partition_id));
    let trace = json!({"transactionId": FRAME, "partitionId": popped.messages[0].partition_id, "consumerGroup": IMAGE,
                       "eventType": SCRIPT, "data": {"text": IMAGE}});
    broker.post_json("/api/v1/traces", &trace).await;
    let causes = broker.get("/api/v1/dlq/causes").await.expect(200).json();
    let cause = causes["causes"][0]["key"].as_str().unwrap().to_owned();
    let key = json!({"op": "put", "ns": "n", "key": FRAME, "value": payload, "forever": true});
    let timer = json!({"op": "schedule", "queue": SCRIPT, "timerKey": FRAME, "partition": IMAGE, "txn": IMAGE, "delayMs": 600_000,
                       "payload": base64::Engine::encode(&base64::prelude::BASE64_STANDARD, payload.to_string())});
    broker
        .post_json("/api/v1/transaction", &json!({"operations": [], "kv": [key], "timers": [timer]}))
        .await
        .expect(200);
    let query = json!({"name": IMAGE, "source_queue": SCRIPT, "sink_queue": FRAME, "config_hash": "h"});
    broker.post_json("/streams/v1/queries", &query).await.expect(200);
    let mut addresses: Vec<String> = PAGES.map(str::to_owned).to_vec();
    addresses.extend([
        format!("queue?name={queue}"),
        format!("queue?name={queue}&group={group}&text={}", encode("IMG")),
        format!("queues?text={queue}&order={group}"),
        format!("group?queue={queue}&name={group}&to=start"),
        format!("group?queue={queue}&name={group}&to=1h&partition={}", encode(IMAGE)),
        format!("message?partition={partition}&id={group}"),
        format!("message?partition={partition}&id={group}&as=raw"),
        format!("messages?queue={queue}&id={group}"),
        format!("messages?queue={queue}"),
        format!("messages?partition={group}&id={queue}"),
        format!("dead-letters?cause={cause}&to={queue}"),
        format!("dead-letters?text={queue}&queue={queue}&group={group}"),
        format!("keys?prefix={queue}"),
        "keys?ns=n".to_owned(),
        format!("key?ns=n&key={group}"),
        "timers".to_owned(),
        "streams".to_owned(),
        format!("timers?queue={queue}"),
        format!("timer?queue={queue}&key={group}"),
        format!("queue-options?name={queue}"),
        format!("test-queue?name={queue}&partitionId={partition}&message={group}&offset=0&lease={queue}"),
        format!("jump?text={queue}"),
        format!("queue?name={group}"),
    ]);
    // What our own pages have of these: scripts with an address, no handler, no style, no frame.
    let script = Regex::new(r#"<script src="console\.js\?[0-9a-f]+"></script>"#).unwrap();
    let foreign =
        Regex::new(r#"(?i)<script|<img|<iframe|<svg onload|<[^>]+\son\w+\s*=|<[^>]+\sstyle=|href="javascript:"#)
            .unwrap();
    let quoted = Regex::new(r#"="[^"]*""#).unwrap();
    for address in addresses {
        let answer = page(&broker, &address).await;
        assert!([200, 404].contains(&answer.status), "{address}: {}", answer.status);
        let rest = script.replace_all(&answer.text, "");
        // Quoted values may hold anything.
        let rest = quoted.replace_all(&rest, "");
        let found = foreign.find(&rest).map(|found| &rest[found.start()..rest.len().min(found.end() + 80)]);
        assert_eq!(found, None, "{address}");
        if !address.starts_with("jump") {
            let policy = answer.headers["content-security-policy"].to_str().unwrap();
            assert!(policy.contains("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
        }
    }
}

/// A page of another site neither reads the console nor presses its buttons.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_others_press_no_button() {
    let broker = TestBroker::start().await;
    broker.push_ids("q", "p", ["m"]).await;
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    for address in ["seek", "replay-letters", "delete-letters", "replay-letter", "delete-letter", "push-copy"] {
        let request = http.post(format!("http://{}/console/{address}", broker.address));
        let request = request.header("sec-fetch-site", "cross-site").header("origin", "https://evil.example");
        let answer = request.body("queue=q&name=g&toEnd=true&cause=x&sure=1").send().await.unwrap();
        assert_eq!(answer.status(), 403, "{address}");
    }
}
