//! Routes that return the metrics of this process as JSON and in the Prometheus text format.

use std::time::Duration;

use axum::http::header;
use axum::response::{IntoResponse, Response};

use crate::broker::{Broker, Gauges};
use crate::http::request::meter;
use crate::http::routes::{ResponseSpec, Route, route};
use crate::http::schema::TEXT;
use crate::http::schema::models::{Described, models, reply};
use crate::http::state::AppState;
use crate::metrics as names;
use crate::process::{self, Usage};

pub const ROUTES: &[Route] = &[
    route!(get "/metrics" Public Cell "Get basic statistics of this broker process as JSON" => json)
        .returns(ProcessMetrics::SCHEMA),
    route!(get "/metrics/prometheus" Public Cell "Get this broker's metrics in the Prometheus text format" => prometheus)
        .responses(&[ResponseSpec::new("200", "The metrics in the Prometheus text format").of(TEXT).typed("text/plain")]),
];

models! {
    Serialize, "camelCase";

    /// Basic statistics of this broker process.
    struct ProcessMetrics {
        /// Seconds since the start.
        uptime: u64,
        requests: ProcessCounter,
        /// Pushed messages.
        messages: ProcessCounter,
        database: ProcessPool,
        memory: ProcessMemory,
        cpu: ProcessCpu,
    }

    /// A count since the start of the process.
    struct ProcessCounter {
        total: u64,
        /// Mean per second.
        rate: f64,
    }

    /// The pool of database connections.
    struct ProcessPool {
        pool_size: u32,
        idle_connections: usize,
        waiting_requests: usize,
    }

    /// Memory in bytes. All fields but `rss` are 0.
    struct ProcessMemory {
        rss: u64,
        heap_total: u64,
        heap_used: u64,
        external: u64,
        array_buffers: u64,
    }

    /// CPU time in microseconds.
    struct ProcessCpu {
        user: u64,
        system: u64,
    }
}

pub async fn json(state: AppState) -> Response {
    reply(&summary(process::uptime(), meter::requests().0, &figures(&state), &process::usage()))
}

fn figures(state: &AppState) -> Gauges {
    match state.broker.get() {
        Some(broker) => broker.gauges(),
        None => Gauges::before_boot(&state.spool, &state.memory, state.db_connections_max),
    }
}

/// Builds the JSON of `/metrics`. The Node.js heap fields exist only for compatibility, and are 0. Rates are averages
/// since the process started.
fn summary(uptime: Duration, requests: u64, figures: &Gauges, usage: &Usage) -> ProcessMetrics {
    let seconds = uptime.as_secs_f64().max(0.001);
    let counter = |total: u64| ProcessCounter { total, rate: (total as f64 / seconds * 100.0).round() / 100.0 };
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    ProcessMetrics {
        uptime: uptime.as_secs(),
        requests: counter(requests),
        messages: counter(figures.pushed),
        database: ProcessPool {
            pool_size: figures.connections,
            idle_connections: figures.connections_idle,
            waiting_requests: figures.pops_waiting,
        },
        memory: ProcessMemory { rss: usage.resident_bytes, heap_total: 0, heap_used: 0, external: 0, array_buffers: 0 },
        cpu: ProcessCpu { user: micros(usage.cpu_user), system: micros(usage.cpu_system) },
    }
}

/// Handles a Prometheus scrape. Gauges are set from the current state each time, so they cannot drift.
pub async fn prometheus(state: AppState) -> Response {
    process::sample();
    metrics::gauge!(names::HTTP_INFLIGHT).set(meter::requests().1 as f64);
    let (connections, connections_max) = state.connection_slots.taken();
    metrics::gauge!(names::HTTP_CONNECTIONS).set(connections as f64);
    metrics::gauge!(names::HTTP_CONNECTIONS_MAX).set(connections_max as f64);
    figures(&state).publish();
    let per_queue = state.broker.get().map(Broker::watched_queues_exposition).unwrap_or_default();
    let vacuum = state.broker.get().map(|broker| broker.problems().vacuum().exposition()).unwrap_or_default();
    let headers =
        [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8"), (header::CACHE_CONTROL, "no-cache")];
    (headers, state.metrics.render() + &per_queue + &vacuum).into_response()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_documented_keys_are_there() {
        let figures = Gauges { pushed: 50, connections: 3, connections_idle: 2, ..Gauges::default() };
        let usage = Usage { cpu_user: Duration::from_millis(7), resident_bytes: 4096, ..Usage::default() };
        let told = summary(Duration::from_secs(20), 10, &figures, &usage);
        assert_eq!(
            json!(told),
            json!({
                "uptime": 20,
                "requests": {"total": 10, "rate": 0.5},
                "messages": {"total": 50, "rate": 2.5},
                "database": {"poolSize": 3, "idleConnections": 2, "waitingRequests": 0},
                "memory": {"rss": 4096, "heapTotal": 0, "heapUsed": 0, "external": 0, "arrayBuffers": 0},
                "cpu": {"user": 7000, "system": 0},
            })
        );
    }
}
