//! The page `/console/brokers`: all brokers, this broker's connection pool and spool, and PostgreSQL's statistics.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use maud::{Html, html};
use serde_json::Value;

use super::frame::{PageResult, Tab, Visitor};
use super::graph::{Series, chart, spark};
use super::history::{History, MINUTES};
use super::page::Page;
use super::text::{State as Health, bytes, count, duration, known, moment, unknown};
use crate::broker::admin::maintenance::Mode;
use crate::broker::reports::inspect::analytics::{BrokerPoint, DatabaseReport};
use crate::http::routes::{Route, route};
use crate::http::state::AppState;

pub const ROUTES: &[Route] =
    &[route!(get "/console/brokers" ReadOnly Cell "Show broker and database status" => show).page()];

/// The maximum number of rows in the lists of database tables and slow queries.
const ROWS_MAX: usize = 12;

pub async fn show(state: AppState, visitor: Visitor) -> PageResult {
    let broker = state.broker()?;
    let history = History::read(&state, &visitor, &[]).await?;
    let report = broker.console().database().await?;
    let body = html! {
        section.table { (broker_table(&state, &history).await?) }
        section.halves {
            (cpu(&history))
            (connections(&history))
        }
        div.halves {
            section { (this_broker(&state)) }
            section.table {
                div.bar { h2 { "PostgreSQL" } }
                @match report { Some(report) => (database(&report)), None => div #database data-live { p.more data-soon { "Loading database statistics…" } } }
            }
        }
    };
    Page::new(Tab::Brokers, "Brokers", body).show(&state, &visitor).await
}

/// A table of the brokers that ran in the last three hours, with their latest resource use.
pub async fn broker_table(state: &AppState, history: &History) -> PageResult<Html> {
    let peers = state.broker()?.peers();
    let alive = peers.rows().await?.into_iter().filter(|peer| peer.is_alive).map(|peer| (peer.name, peer.version));
    let own = (peers.name().to_owned(), Some(env!("CARGO_PKG_VERSION").to_owned()));
    let alive: BTreeMap<String, Option<String>> = alive.chain([own]).collect();
    let mut minutes: BTreeMap<&str, Vec<&BrokerPoint>> = alive.keys().map(|name| (name.as_str(), Vec::new())).collect();
    for point in &history.brokers {
        minutes.entry(&point.broker).or_default().push(point);
    }
    let last = |values: &[f64]| values.last().copied();
    let percent = |point: &BrokerPoint| Some((last(&point.cpu_user)? + last(&point.cpu_system)?) / 100.0);
    // The stored statistics may predate a restart, so for the local broker use the uptime of this process.
    let uptime = |name: &str, point: Option<&BrokerPoint>| {
        if name == peers.name() { Some(crate::process::uptime().as_secs_f64()) } else { last(&point?.uptime_seconds) }
    };
    Ok(html! {
        table {
            thead { tr {
                th.fill { "Broker" } th.r3 { "Version" } th.r2 { "CPU, last 3 h" } th.n { "CPU" } th.n { "Memory" } th.n.r3 { "DB connections" } th.n.r2 { "Uptime" }
            } }
            tbody #brokers data-live {
                @for (name, points) in &minutes {
                    @let is_alive = alive.contains_key(*name);
                    @let now = points.last().filter(|_| is_alive);
                    @let (state, status_text) = if is_alive { (Health::Ok, "online") } else { (Health::Unknown, "offline") };
                    tr id={ "b-" (super::problems::row_id(&[*name])) } {
                        td.fill {
                            span class={ "cut state " (state.into_str()) } title=(name) {
                                (name) @if is_alive { span.said { ", " (status_text) } } @else { span.dim {
                                    " offline" @if let Some(point) = points.last() { " since " (moment(point.last_seen)) }
                                } }
                            }
                        }
                        td.r3 { (known(alive.get(*name).and_then(Option::as_deref), str::to_owned)) }
                        td.r2 { (spark(&cpu_line(history, points), None)) }
                        td.n { (known(now.and_then(|now| percent(now)), |percent| format!("{percent:.0} %"))) }
                        td.n { (known(now.and_then(|now| last(&now.rss_bytes)), |memory| bytes(memory as i64))) }
                        td.n.r3 { (known(now.and_then(|now| last(&now.pool_size)), |size| count(size as i64))) }
                        td.n.r2 { (known(uptime(name, now.copied()), duration)) }
                    }
                }
            }
        }
    })
}

fn cpu_line(history: &History, points: &[&BrokerPoint]) -> Vec<Option<f64>> {
    let mut line = vec![None; MINUTES / 5];
    for point in points {
        let used = point.cpu_user.first().zip(point.cpu_system.first()).map(|(user, system)| user + system);
        if let Some(slot) = line.get_mut(history.point_of(point.bucket)) {
            *slot = used.map(|used| slot.map_or(used, |most: f64| most.max(used)));
        }
    }
    line
}

fn cpu(history: &History) -> Html {
    let sum = |values: &[f64]| values.first().copied().unwrap_or(0.0) / 100.0;
    let values = history.total(|point| sum(&point.cpu_user) + sum(&point.cpu_system));
    chart("cpu", "CPU usage", "% of one core, all brokers", history.axis(), &[Series { name: "used", values }])
}

fn connections(history: &History) -> Html {
    let first = |values: &[f64]| values.first().copied().unwrap_or(0.0);
    let series = [
        Series { name: "in use", values: history.total(|point| first(&point.pool_active)) },
        Series { name: "open", values: history.total(|point| first(&point.pool_size)) },
    ];
    chart("connections", "Connections to PostgreSQL", "all brokers", history.axis(), &series)
}

fn this_broker(state: &AppState) -> Html {
    let Some(broker) = state.broker.get() else { return html! {} };
    let (figures, spool) = (broker.gauges(), state.spool.stats());
    let whole = |number: usize| count(i64::try_from(number).unwrap_or(i64::MAX));
    let rows: [(&str, String, &str); 7] = [
        (
            "Long-polling consumers",
            whole(figures.pops_parked),
            "Pop requests that are waiting for a message. They do not hold a thread or a database connection.",
        ),
        (
            "Database connections",
            format!("{} of {}", figures.connections, figures.connections_max),
            "Open connections to PostgreSQL, and the pool limit. Requests wait when all connections are busy.",
        ),
        (
            "Request memory",
            format!("{} of {}", bytes(figures.request_bytes as i64), bytes(figures.request_bytes_max as i64)),
            "Memory used by requests in progress. At the limit, new requests wait, and get HTTP 429 if no memory is freed in time.",
        ),
        (
            "Message cache",
            bytes(figures.segment_cache_bytes as i64),
            "Recent messages are cached in memory, so most pops do not have to read them from PostgreSQL.",
        ),
        (
            "Deduplication cache",
            bytes(figures.dedup_bytes as i64),
            "The transactionId of each recent message is cached in memory, so most pushes need no query to detect duplicates.",
        ),
        (
            "Buffered on disk",
            counted_messages(spool.pending),
            "Messages pushed during a database outage or maintenance that have not been written to PostgreSQL yet.",
        ),
        (
            "Failed pushes",
            counted_messages(spool.failed),
            "Messages that could not be written to PostgreSQL or to the local disk. Their producers received an error.",
        ),
    ];
    let modes = [
        (
            broker.maintenance().is_on(Mode::Push),
            "Push maintenance is on: pushed messages are buffered on the broker's disk.",
        ),
        (broker.maintenance().is_on(Mode::Pop), "Pop maintenance is on: consumers receive no messages."),
    ];
    html! {
        div.bar { h2 { "This broker" } span.dim.end { (broker.peers().name()) } }
        @for (_, what) in modes.iter().filter(|(is_on, _)| *is_on) {
            p.note { span.state.warn { (what) } }
        }
        dl.options #this-broker data-live {
            @for (what, value, about) in rows {
                div { dt { (what) } dd.n { (value) } dd { (about) } }
            }
        }
    }
}

fn counted_messages(number: u64) -> String {
    super::text::counted(i64::try_from(number).unwrap_or(i64::MAX), "message")
}

fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten().take(ROWS_MAX)
}

fn database(report: &DatabaseReport) -> Html {
    let by_table = |list: &Value, table: &Value, key: &str| {
        list.as_array().and_then(|rows| rows.iter().find(|row| row["table"] == *table)).map(|row| row[key].clone())
    };
    let number = |value: Option<Value>| value.as_ref().and_then(Value::as_i64);
    let share =
        |value: Option<Value>| known(value.as_ref().and_then(Value::as_f64), |share| format!("{:.1} %", share * 100.0));
    let cache = report.cache.get(0).cloned().unwrap_or_default();
    let vacuumed = |table: &Value| {
        let at = |key: &str| by_table(&report.autovacuum, table, key)?.as_str()?.parse::<DateTime<Utc>>().ok();
        at("lastAutovacuum").max(at("lastVacuum"))
    };
    html! {
        div #database data-live {
            dl.facts {
                div { dt { "Database" } dd { (report.database) } }
                div { dt { "Version" } dd { (known(cache["version"].as_str(), str::to_owned)) } }
                div { dt { "Connections" } dd { (known(number(Some(cache["connections"].clone())), count)) } }
                div { dt { "Cache hit ratio" } dd { (share(Some(cache["hitRatio"].clone()))) } }
                div { dt { "Deadlocks" } dd { (known(number(Some(cache["deadlocks"].clone())), count)) } }
            }
            table {
                thead { tr { th.fill { "Table" } th.n { "Size" } th.n.r2 { "Estimated rows" } th.n { "Dead rows" } th.n.r3 { "Last vacuum" } } }
                tbody {
                    @for row in rows(&report.table_sizes) {
                        @let table = &row["table"];
                        tr {
                            td.fill { span.cut { (table.as_str().unwrap_or_default()) } }
                            td.n { (known(row["totalBytes"].as_i64(), bytes)) }
                            td.n.r2 { (known(row["estimatedRows"].as_i64().filter(|rows| *rows >= 0), count)) }
                            td.n { (known(number(by_table(&report.dead_tuples, table, "dead")), count)) }
                            td.n.r3 { @match vacuumed(table) { Some(at) => (moment(at)), None => (unknown()) } }
                        }
                    }
                }
            }
            h3 { "Queries running for more than 1 second" }
            @if rows(&report.active_queries).next().is_none() { p.more { "No slow queries are running." } }
            @for row in rows(&report.active_queries) {
                p.more {
                    (known(row["durationSeconds"].as_f64(), duration)) " "
                    @if let Some(event) = row["waitEvent"].as_str() { "waiting for " (event) " " }
                    code.cut title=(row["query"].as_str().unwrap_or_default()) { (row["query"].as_str().unwrap_or_default()) }
                }
            }
        }
    }
}
