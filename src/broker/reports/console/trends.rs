//! The data of the console's charts.

use std::sync::Arc;

use chrono::{DateTime, DurationRound, TimeDelta, Utc};

use super::{Console, QUERY_WAIT};
use crate::broker::error::BrokerResult;
use crate::ids::TenantId;
pub use crate::store::inspect::trends::{Subject, TrendPoint};
use crate::store::statistics::minutes::Window;

/// Each broker saves a minute's statistics when that minute ends. Charts allow this much time for those writes.
const WRITTEN_AFTER: TimeDelta = TimeDelta::seconds(3);

/// The end of the last minute whose statistics are complete.
pub fn recorded_until() -> DateTime<Utc> {
    let now = Utc::now() - WRITTEN_AFTER;
    now.duration_trunc(TimeDelta::minutes(1)).unwrap_or(now)
}

/// The time range of a chart. It ends with the last minute whose statistics are complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Period {
    pub points: i32,
    /// Minutes per point.
    pub step: i32,
}

/// The data points of a console chart.
#[derive(Debug, Default)]
pub struct Trends {
    /// The start of the period.
    pub from: DateTime<Utc>,
    /// The points are sorted by queue or group, and then oldest first.
    pub points: Vec<TrendPoint>,
}

impl Console {
    /// Returns chart data for the given queues and groups, or for the whole installation if `subjects` is `None`.
    pub async fn trends(
        &self,
        subjects: Option<(TenantId, Vec<Subject>)>,
        period: Period,
    ) -> BrokerResult<Option<Arc<Trends>>> {
        if subjects.as_ref().is_some_and(|(_, subjects)| subjects.is_empty()) {
            return Ok(Some(Arc::default()));
        }
        let (store, key) = (self.store.clone(), (subjects.clone(), period));
        let find = async move {
            let end = recorded_until();
            let from = end - TimeDelta::minutes((period.points * period.step).into());
            let window = Window { from, to: end - TimeDelta::seconds(1), minutes: period.step };
            let points = match subjects {
                Some((tenant, subjects)) => store.trends(tenant, &subjects, &window).await?,
                None => store.total_trend(&window).await?,
            };
            Ok(Arc::new(Trends { from, points }))
        };
        self.caches.trends.get_or_refresh(&key, QUERY_WAIT, find).await
    }
}
