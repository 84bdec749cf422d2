//! Every queue and group name gets its own valid Prometheus series, whatever characters it contains.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;

use crate::harness::{BrokerProcess, PATIENCE, Pop, empty_database, eventually_some};

const NAMES: [&str; 8] = ["a\\b", "a\\\\b", "a\"b", "a\\\"b", "a\nb", "a\\nb", "a\\\nb", "ab\\"];

/// The values of each (metric, label), decoded. Panics on an invalid or repeated series.
fn label_values(exposition: &str) -> BTreeMap<(String, String), BTreeSet<String>> {
    let pair = r#"(\w+)="((?:[^"\\]|\\["\\n])*)""#;
    let sample = Regex::new(&format!(r"^((\w+)(?:\{{(?:{pair},?)*\}})?) \S+$")).unwrap();
    let label = Regex::new(pair).unwrap();
    let (mut seen, mut values) = (BTreeSet::new(), BTreeMap::<_, BTreeSet<_>>::new());
    for line in exposition.lines().filter(|line| line.contains('\\') || line.contains("queue=")) {
        let series = sample.captures(line).unwrap_or_else(|| panic!("invalid: {line}"));
        assert!(seen.insert(series[1].to_owned()), "repeated: {line}");
        for found in label.captures_iter(line) {
            // The three escapes of the exposition format mean the same in JSON.
            let value = serde_json::from_str::<String>(&format!("\"{}\"", &found[2])).unwrap();
            values.entry((series[2].to_owned(), found[1].to_owned())).or_default().insert(value);
        }
    }
    values
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_with_backslashes_quotes_and_newlines_have_distinct_series() {
    let db = empty_database().await;
    let watched = NAMES.join(",");
    let settings = [("REGENT_WATCHED_QUEUES", &*watched), ("STATS_INTERVAL_MS", "200"), ("METRICS_FLUSH_MS", "300")];
    let broker = BrokerProcess::on_with(&db.url, &settings).await;
    let client = broker.client();
    for name in NAMES {
        client.push_ids(name, "p", ["m0", "m1"]).await;
        client.pop(&Pop::queue(name).group(name).all().batch(1)).await;
    }
    let complete = async || {
        let mut values = label_values(&client.get("/metrics/prometheus").await.expect(200).text);
        // This gauge names only queues of at least a mebibyte.
        values.retain(|(metric, _), _| metric != "regent_queue_growth_bytes_per_day");
        let has_all = |metric: &str, label: &str| {
            let mut found = values.iter().filter(|(key, _)| key.0.contains(metric) && key.1 == label);
            found.any(|(_, names)| names.len() >= NAMES.len())
        };
        // Each metric is refreshed on its own schedule, so any of them can be the last to show a name.
        let is_behind = values.iter().any(|((_, label), names)| {
            (label == "queue" || label == "group")
                && names.iter().filter(|name| *name != "(other)").count() < NAMES.len()
        });
        (has_all("lag", "group") && has_all("per_minute", "queue") && !is_behind).then_some(values)
    };
    for ((metric, label), mut names) in eventually_some(3 * PATIENCE, complete).await {
        if label == "queue" || label == "group" {
            names.remove("(other)");
            assert_eq!(names, BTreeSet::from(NAMES.map(str::to_owned)), "{label} of {metric}");
        }
    }
}
