//! `GET /api/v1/analytics/system-metrics`: CPU, memory and database connections of each broker over time.

use std::collections::BTreeMap;

use super::system::{BROKER, by_bucket, points_of};
use crate::broker::reports::inspect::analytics::BrokerPoint;
use crate::http::error::ApiResult;
use crate::http::inspect::window::{Period, period, round2, window};
use crate::http::request::extract::Query;
use crate::http::routes::parameters::WINDOW;
use crate::http::routes::{Route, route};
use crate::http::schema::FALSE;
use crate::http::schema::models::{Described, Time, models, reply};
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/analytics/system-metrics" ReadOnly Cell "Get CPU, memory and connection pool usage per broker over time" => system_metrics)
        .query(&[BROKER, WINDOW])
        .returns(SystemMetrics::SCHEMA),
];

models! {
    Serialize, "camelCase";

    /// Resource use of each broker over time.
    struct SystemMetrics<'a> {
        #[serde(flatten)]
        period: Period,
        point_count: usize,
        replicas: Vec<BrokerSeries<'a>>,
    }

    /// Resource use of one broker over time.
    struct BrokerSeries<'a> {
        hostname: &'a str,
        worker_id: i32,
        time_series: Vec<ResourcePoint>,
    }

    /// Resource use in one time bucket.
    struct ResourcePoint {
        timestamp: Time,
        metrics: Resources,
    }
}

models! {
    Serialize, "snake_case";

    /// Resource use of a broker.
    struct Resources {
        cpu: CpuUse,
        memory: MemoryUse,
        database: PoolUse,
        uptime_seconds: Option<Samples>,
        threadpool: (),
        shared_state: SharedStateUse,
    }

    /// CPU use of a broker.
    struct CpuUse {
        user_us: Option<Samples>,
        system_us: Option<Samples>,
    }

    /// Memory use of a broker.
    struct MemoryUse {
        rss_bytes: Option<Samples>,
    }

    /// Database connections of a broker.
    struct PoolUse {
        pool_size: Option<Samples>,
        pool_idle: Option<Samples>,
        pool_active: Option<Samples>,
    }

    /// Present for compatibility. The numbers are always 0.
    struct SharedStateUse {
        enabled: bool = FALSE,
        messages_sent: u32,
        messages_received: u32,
        servers_alive: u32,
    }

    /// The samples of a gauge in one time bucket.
    struct Samples {
        avg: f64,
        min: f64,
        max: f64,
        last: f64,
    }
}

pub async fn system_metrics(state: AppState, query: Query) -> ApiResult {
    let window = window(&query)?;
    let points = points_of(&state, &query, &window).await?;
    let mut series: BTreeMap<&str, Vec<ResourcePoint>> = BTreeMap::new();
    for point in &points {
        let row = ResourcePoint { timestamp: Time::seconds(point.bucket), metrics: resources(point) };
        series.entry(&point.broker).or_default().push(row);
    }
    let rows = series.into_iter().map(|(hostname, time_series)| BrokerSeries { hostname, worker_id: 0, time_series });
    let point_count = by_bucket(&points).len();
    Ok(reply(&SystemMetrics { period: period(&window), point_count, replicas: rows.collect() }))
}

fn resources(point: &BrokerPoint) -> Resources {
    let samples = |values: &[f64]| match *values {
        [avg, min, max, last] => Some(Samples { avg: round2(avg), min, max, last }),
        _ => None,
    };
    Resources {
        cpu: CpuUse { user_us: samples(&point.cpu_user), system_us: samples(&point.cpu_system) },
        memory: MemoryUse { rss_bytes: samples(&point.rss_bytes) },
        database: PoolUse {
            pool_size: samples(&point.pool_size),
            pool_idle: samples(&point.pool_idle),
            pool_active: samples(&point.pool_active),
        },
        uptime_seconds: samples(&point.uptime_seconds),
        threadpool: (),
        shared_state: SharedStateUse { enabled: false, messages_sent: 0, messages_received: 0, servers_alive: 0 },
    }
}
