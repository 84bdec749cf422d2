//! How `regent queue` checks and shows queue options.

use serde_json::json;

use super::{answers, says, script};
use crate::harness::{TestBroker, encode};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mistake_in_one_option_is_an_error_and_changes_nothing() {
    let (broker, file) = (TestBroker::start().await, tempfile::NamedTempFile::new().unwrap());
    broker.configure("q", json!({})).await;
    let (before, path) = (answers(&broker, &["queue", "q"]).await, file.path().to_str().unwrap());
    for mistake in [
        "retention=7d",
        "mode=replace",
        "leaseTime=-5",
        "leaseTime=0s",
        "retryLimit=-1",
        "dedupWindowSeconds=-1",
        "minPopWaitTime=2m",
    ] {
        let said = says(&broker, 1, &["queue", "q", "--set", "task=t", "--set", mistake]).await;
        assert!(said.contains(mistake.split('=').next().unwrap()), "{said}");
    }
    assert_eq!(answers(&broker, &["queue", "q"]).await["options"], before["options"]);
    for (code, content) in
        [(1, json!({"retry_limit": 9})), (1, json!({"retryDelay": -1})), (0, json!({"retryLimit": 5.0})), (0, before)]
    {
        std::fs::write(path, content.to_string()).unwrap();
        says(&broker, code, &["queue", "q", "--file", path]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delay_that_outlasts_retention_is_reported() {
    let broker = TestBroker::start().await;
    for (options, warning) in [
        (json!({"delayedProcessing": 20, "retentionSeconds": 4}), Some("retentionSeconds")),
        (json!({"completedRetentionSeconds": "1d"}), Some("completedRetentionSeconds")),
        (json!({"completedRetentionSeconds": "1d", "retentionEnabled": true}), None),
        (json!({"delayedProcessing": 20, "maxWaitTimeSeconds": 21}), None),
        (json!({"windowBuffer": 20, "maxWaitTimeSeconds": 20}), Some("windowBuffer")),
        (json!({"retryDelay": "10s", "retryBackoff": 2, "maxWaitTimeSeconds": 60}), Some("retryDelay")),
        (json!({"delayedProcessing": 20, "retentionSeconds": 4, "retentionEnabled": true}), Some("delayedProcessing")),
    ] {
        let response = broker.configure_reply(&json!({"queue": "q", "options": options})).await.expect(200).json();
        assert_eq!(response["warnings"][0].as_str().and_then(|text| text.split(' ').next()), warning, "{response}");
    }
    let warning = "before they are delivered";
    assert!(broker.get("/console/queue?name=q").await.text.contains(warning));
    let steps = [
        (0, "queue q", warning),
        (0, "queue q --set retryLimit=1", warning),
        (0, "queue q --set retentionSeconds=1h", "1 h"),
        (1, "queue q --set delayedProcessing=2h", warning),
    ];
    script(&broker, &steps).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn options_are_shown_with_units_and_those_for_queen_only_if_set() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({"retryDelay": 500, "windowBuffer": 2, "ttl": 5})).await;
    let said = says(&broker, 0, &["queue", "q"]).await.split_whitespace().collect::<Vec<_>>().join(" ");
    for row in [
        "leaseTime 5 min Regent's workers use their leaseSeconds",
        "retryDelay 500 ms retryBackoff",
        "maxDeliveries not set Regent's workers use their maxDeliveries, by default 5",
        "retentionSeconds forever",
        "windowBuffer 2 s",
    ] {
        assert!(said.contains(row), "{row}: {said}");
    }
    assert!(
        !["ttl", "maxSize", "retentionSinkHold", "dlqAfterMaxRetries"].iter().any(|name| said.contains(name)),
        "{said}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_printed_option_is_in_the_help_and_can_be_set_as_printed() {
    let broker = TestBroker::start().await;
    let odd = json!({"retryDelay": 1500, "retryDelayMax": 10_500, "retryBackoff": 1.5, "leaseTime": 3661, "task": "t",
                     "maxConcurrency": 2000, "maxStoredBytes": 100_000_000, "retentionSeconds": 90_001,
                     "retryLimit": 0, "dedupWindowSeconds": 0, "priority": -5, "ordered": false,
                     "maxConcurrencyPerPartition": 3, "maxRatePerPartition": 0.000_125});
    let help = says(&broker, 0, &["queue", "--help"]).await;
    for options in [odd, json!({})] {
        broker.delete_queue("q").await;
        broker.configure("q", options).await;
        let (shown, mut flags) = (says(&broker, 0, &["queue", "q"]).await, Vec::new());
        let rows = shown.lines().skip_while(|line| !line.starts_with("OPTION")).skip(1);
        for (name, value) in rows.filter_map(|row| row.split_once("  ")) {
            assert!(help.contains(&format!("  {name}=")), "{name}");
            flags.push(format!("--set={name}={}", value.trim().split("  ").next().unwrap()));
        }
        broker.delete_queue("copy").await;
        let line: Vec<&str> =
            ["queue", "copy", "--create"].into_iter().chain(flags.iter().map(String::as_str)).collect();
        says(&broker, 0, &line).await;
        assert_eq!(
            answers(&broker, &["queue", "copy"]).await["options"],
            answers(&broker, &["queue", "q"]).await["options"]
        );
    }
    let steps = [
        (0, "queue new --create --set retryDelay=30", "means 30 ms"),
        (0, "queue new --set leaseTime=30 --dry-run", "leaseTime=30 s"),
        (0, "queue new --set leaseTime=30", "30 s"),
        (0, "queue new --set maxDeliveries=unlimited --set retryDelay=none", "not set"),
        (1, "queue new --set retryLimit=unlimited", "retryLimit"),
        (0, "queue new --set groupExpirySeconds=7d --dry-run", "permanently delete its unused groups"),
    ];
    script(&broker, &steps).await;
    for never in ["groupExpirySeconds=forever", "deadLetterRetentionSeconds=0s"] {
        let said = says(&broker, 0, &["queue", "new", "--set", never, "--dry-run"]).await;
        assert!(!said.contains("delete"), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_label_can_be_the_word_none() {
    let broker = TestBroker::start().await;
    script(&broker, &[(0, "queue q --create --set task=none", "To clear the option")]).await;
    assert_eq!(answers(&broker, &["queue", "q"]).await["options"]["task"], "none");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_means_the_same_to_the_command_the_api_and_the_console() {
    let broker = TestBroker::start().await;
    for (name, text, expected) in [
        ("maxRatePerPartition", "30/minute", Some(json!(0.5))),
        ("maxRatePerPartition", "1800 per 15 min", Some(json!(2))),
        ("maxRatePerPartition", "1,000/h", None),
        ("maxMessagesPerSecond", "600/min", Some(json!(10))),
        ("maxMessagesPerSecond", "30/min", None),
        ("retentionSeconds", "Forever", Some(json!(0))),
        ("retryLimit", "5.0", Some(json!(5))),
        ("retryLimit", "unlimited", None),
    ] {
        for queue in ["command", "api", "console"] {
            broker.configure(queue, json!({ "ordered": false, "retentionSeconds": 9 })).await;
        }
        says(&broker, i32::from(expected.is_none()), &["queue", "command", "--set", &format!("{name}={text}")]).await;
        let status = if expected.is_some() { 200 } else { 400 };
        broker.configure_reply(&json!({"queue": "api", "mode": "merge", "options": {name: text}})).await.expect(status);
        broker.post("/console/configure-queue", format!("name=console&{name}={}", encode(text))).await.expect(status);
        let Some(expected) = expected else { continue };
        for queue in ["command", "api", "console"] {
            let stored = broker.get(&format!("/api/v1/resources/queues/{queue}")).await.json();
            assert_eq!(stored["options"][name], expected, "{queue}: {name}={text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_period_turns_retention_on_unless_that_activates_another() {
    let broker = TestBroker::start().await;
    let (completed, all) = ("completedRetentionSeconds", "retentionSeconds");
    // `None` stands for a refusal.
    for (stored, name, text, expected) in [
        (json!({}), completed, "1d", Some(true)),
        (json!({}), all, "forever", Some(false)),
        (json!({all: 3_600}), all, "2h", Some(true)),
        (json!({all: 3_600}), all, "60m", Some(false)),
        (json!({all: 3_600}), completed, "1d", None),
        (json!({completed: 3_600}), all, "1d", None),
        (json!({all: 3_600, "retentionEnabled": true}), completed, "1d", Some(true)),
        (json!({all: 3_600, "retentionEnabled": true}), all, "0", Some(true)),
    ] {
        let options = async |queue: &str| {
            broker.get(&format!("/api/v1/resources/queues/{queue}")).await.json()["options"].clone()
        };
        for queue in ["command", "api", "console"] {
            broker.configure(queue, stored.clone()).await;
        }
        let before = options("api").await;
        says(&broker, i32::from(expected.is_none()), &["queue", "command", "--set", &format!("{name}={text}")]).await;
        let body = json!({"queue": "api", "mode": "merge", "options": {name: text, "retentionEnabled": "auto"}});
        broker.configure_reply(&body).await.expect(if expected.is_some() { 200 } else { 400 });
        let form = format!("name=console&{name}={text}");
        let page = broker.post("/console/configure-queue", form.clone()).await.text;
        assert_eq!(page.contains("would also activate"), expected.is_none(), "{stored}: {form}");
        if let Some((_, rest)) = page.split_once(r#"name="sure" value=""#) {
            let confirmation = rest.split('"').next().unwrap();
            broker.post("/console/configure-queue", format!("{form}&sure={confirmation}")).await.expect(200);
        }
        for queue in ["command", "api", "console"] {
            let after = options(queue).await;
            match expected {
                Some(is_on) => assert_eq!(after["retentionEnabled"], is_on, "{queue} with {stored}: {name}={text}"),
                None => assert_eq!(after, before, "{queue} with {stored}: {name}={text}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strict_request_with_an_option_without_effect_changes_nothing() {
    let broker = TestBroker::start().await;
    let strictly = async |options: serde_json::Value| {
        broker.configure_reply(&json!({"queue": "q", "mode": "merge", "strict": true, "options": options})).await
    };
    for name in ["retry_limit", "ttl", "retryBackoff", "priority"] {
        let refusal = strictly(json!({name: 2})).await.expect(400).text;
        assert!(refusal.contains(name), "{refusal}");
    }
    assert!(broker.db.queue_names().await.is_empty());
    broker.configure("q", json!({"retryDelay": 5, "priority": 2})).await;
    strictly(json!({"retryBackoff": 2})).await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_default_retry_limit_is_shown_and_copied_as_set_or_not_set() {
    const HOLDS: &str = "It is not set, so Regent's workers retry";
    let (broker, folder) = (TestBroker::start().await, tempfile::tempdir().unwrap());
    let file = folder.path().join("q.json");
    broker.configure("q", json!({})).await;
    for (change, printed, is_set) in [
        ("leaseTime=2m", "leaseTime", false),
        ("retryLimit=3", "retryLimit  (not set)  3", true),
        ("retryLimit=3", "no option has changed", true),
        ("retryLimit=", "retryLimit  3       (not set)", false),
    ] {
        super::script(&broker, &[(0, &format!("queue q --set {change}"), printed)]).await;
        std::fs::write(&file, answers(&broker, &["queue", "q"]).await.to_string()).unwrap();
        answers(&broker, &["queue", "copy", "--create", "--file", file.to_str().unwrap()]).await;
        for queue in ["q", "copy"] {
            let shown = super::says(&broker, 0, &["queue", queue]).await;
            assert_eq!(shown.contains(HOLDS), !is_set, "{queue} after {change}: {shown}");
        }
    }
}
