//! The exposition of one broker, by series.

use regent::metrics::{ALL, Kind, Metric};

use crate::harness::Client;

/// Everything that a broker shows at one moment.
pub struct Scrape(Vec<Series>);

struct Series {
    name: String,
    labels: Vec<(String, String)>,
    value: f64,
}

impl Scrape {
    /// What it shows now.
    pub async fn of(client: &Client) -> Scrape {
        let text = client.get("/metrics/prometheus").await.expect(200).text;
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        Scrape(lines.map(Series::parse).collect())
    }

    /// The sum of the series of a name that have these labels, written `name{label=value,…}`; `None`: there is none.
    pub fn figure(&self, selector: &str) -> Option<f64> {
        let (name, labels) = parts(selector);
        let wanted: Vec<(&str, &str)> = labels.split(',').filter_map(|label| label.split_once('=')).collect();
        let has = |series: &Series, key: &str, value: &str| series.labels.iter().any(|(k, v)| k == key && v == value);
        let is_meant =
            |series: &&Series| series.name == name && wanted.iter().all(|(key, value)| has(series, key, value));
        let found: Vec<f64> = self.0.iter().filter(is_meant).map(|series| series.value).collect();
        (!found.is_empty()).then(|| found.iter().sum())
    }

    /// Series that nobody declared: they are not there before they count something, and `increase()` misses the first time.
    pub fn latecomers(&self) -> Vec<String> {
        let late = self.0.iter().filter(|series| !series.is_declared());
        late.map(|series| format!("{} {:?} was not there from the start", series.name, series.labels)).collect()
    }
}

impl Series {
    fn parse(line: &str) -> Series {
        let (series, value) = line.rsplit_once(' ').unwrap_or_else(|| panic!("{line}"));
        let (name, labels) = parts(series);
        let label =
            |text: &str| text.trim_end_matches('"').split_once("=\"").map(|(k, v)| (k.to_owned(), v.to_owned()));
        let value = value.parse().unwrap_or_else(|_| panic!("{line}"));
        Series { name: name.to_owned(), labels: labels.split("\",").filter_map(label).collect(), value }
    }

    fn is_declared(&self) -> bool {
        let is_of = |metric: &&Metric| {
            let rest = self.name.strip_prefix(metric.name);
            let suffixes: &[&str] = if metric.kind == Kind::Histogram { &["_bucket", "_sum", "_count"] } else { &[""] };
            rest.is_some_and(|rest| suffixes.contains(&rest))
        };
        // Buckets are no labels; routes, background tasks, statements and watched queues bring their series with them.
        let mut labels = self.labels.iter().filter(|(key, _)| {
            !["le", "route", "loop", "statement", "queue", "group", "partition", "holder", "fix"]
                .contains(&key.as_str())
        });
        ALL.iter().find(is_of).is_some_and(|metric| {
            labels.all(|(key, value)| {
                metric.labels.iter().any(|(k, values)| k == key && values.contains(&value.as_str()))
            })
        })
    }
}

/// Name and labels of `name{labels}`.
fn parts(series: &str) -> (&str, &str) {
    series.strip_suffix('}').and_then(|series| series.split_once('{')).unwrap_or((series, ""))
}
