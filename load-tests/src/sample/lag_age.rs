//! How old the consumer lag is that the broker shows to Prometheus.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use super::SCRAPE_TIMEOUT;
use crate::client::{Connection, Request};
use crate::run::Run;

const INTERVAL: Duration = Duration::from_secs(1);

/// The age in seconds at each scrape, or `None` if the scrape failed or had no series.
pub struct LagAges(Vec<Option<f64>>);

impl LagAges {
    /// Scrapes the age for the run's first queue while the run is measured.
    pub async fn sample(run: Arc<Run>) -> LagAges {
        let mut connection = Connection::new(run.endpoint(), 0);
        let request = Request::get(connection.endpoint(), "/metrics/prometheus");
        let (queue, mut ages) = (run.traffic.layout.queue(0), Vec::new());
        while run.is_producing() {
            if !run.is_measuring() {
                tokio::time::sleep(INTERVAL / 50).await;
                continue;
            }
            let is_scraped = connection.call(&request, SCRAPE_TIMEOUT).await.is_ok_and(|head| head.status == 200);
            ages.push(is_scraped.then(|| age_of(&queue, &String::from_utf8_lossy(connection.body()))).flatten());
            tokio::time::sleep(INTERVAL).await;
        }
        LagAges(ages)
    }

    /// Returns the figures for the report. The median and the maximum are null if no scrape had a series.
    pub fn figures(&self) -> [(&'static str, Value); 3] {
        let mut ages: Vec<f64> = self.0.iter().flatten().copied().collect();
        ages.sort_by(f64::total_cmp);
        let missing = (self.0.len() - ages.len()) as f64 / self.0.len() as f64;
        [
            ("lag_age_median_s", json!(ages.get(ages.len() / 2))),
            ("lag_age_max_s", json!(ages.last())),
            ("lag_missing_percent", json!(100.0 * missing)),
        ]
    }
}

/// Returns the highest age among the groups of `queue`.
fn age_of(queue: &str, exposition: &str) -> Option<f64> {
    let label = format!("queue=\"{queue}\"");
    let series = exposition.lines().filter(|line| line.starts_with("regent_group_census_age_seconds{"));
    series
        .filter(|line| line.contains(&label))
        .filter_map(|line| line.rsplit_once(' ')?.1.parse().ok())
        .reduce(f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_series_is_not_an_age_of_zero() {
        let scrape = |queue: &str, age: u32| {
            age_of("q", &format!("regent_group_census_age_seconds{{queue=\"{queue}\",group=\"g\"}} {age}\n"))
        };
        let ages = LagAges(vec![scrape("q", 9), scrape("other", 99), scrape("q", 2), scrape("q", 4)]);
        assert_eq!(ages.figures().map(|(_, figure)| figure.as_f64()), [Some(4.0), Some(9.0), Some(25.0)]);
        assert_eq!(LagAges(vec![None]).figures().map(|(_, figure)| figure.as_f64()), [None, None, Some(100.0)]);
    }
}
