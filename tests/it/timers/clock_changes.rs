//! Cron timers at every clock change of every time zone, compared with an independent implementation.
//!
//! PostgreSQL's own time zone data says when clocks change. A simulated clock then ticks through each change minute by minute, with
//! predicates in place of parsed expressions. With `REGENT_IT_SECONDS` set, the test covers more years and more starting points.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use regent::broker::timers::cron::ZonedCron;
use serde_json::json;

use super::{call, schedule};
use crate::harness::{Database, PATIENCE, Pop, TestBroker, eventually, number};

const DAY: i64 = 24 * 60;
/// Minutes before and after a clock change from which the next firing is searched.
const REACH: i64 = 26 * 60;

/// Whether a weekday (0 is Sunday), hour and minute match.
type Matches = fn(i64, i64, i64) -> bool;

const EXPRESSIONS: [(&str, Matches); 10] = [
    ("0 0 * * *", |_, hour, minute| (hour, minute) == (0, 0)),
    ("30 1 * * *", |_, hour, minute| (hour, minute) == (1, 30)),
    ("15 2 * * *", |_, hour, minute| (hour, minute) == (2, 15)),
    ("0 9 * * *", |_, hour, minute| (hour, minute) == (9, 0)),
    ("30 23 * * 6", |weekday, hour, minute| (weekday, hour, minute) == (6, 23, 30)),
    ("0,40 0-3 * * *", |_, hour, minute| hour <= 3 && minute % 40 == 0),
    ("0 */2 * * *", |_, hour, minute| hour % 2 == 0 && minute == 0),
    ("10 * * * *", |_, _, minute| minute == 10),
    ("*/20 * * * *", |_, _, minute| minute % 20 == 0),
    ("45 * * * 0", |weekday, _, minute| weekday == 0 && minute == 45),
];

/// A clock change in minutes: its instant since the epoch, and the UTC offsets before and after it.
type Change = (i64, i64, i64);

/// Finds the changes by narrowing weeks down to hours and minutes. Each zone also gets one ordinary day, as a change by zero.
/// Names without a slash are left out, because PostgreSQL reads some of them as abbreviations with a fixed offset.
const CHANGES: &str = "
    WITH zones AS MATERIALIZED (SELECT name FROM pg_timezone_names WHERE name = ANY ($1) AND name LIKE '%/%'),
    weeks AS MATERIALIZED (
      SELECT name, at FROM zones, generate_series($2::timestamptz, $3::timestamptz, '168 hours') at
      WHERE timezone(name, at + '168 hours') - timezone(name, at) <> '168 hours'),
    hours AS MATERIALIZED (
      SELECT name, h AS at FROM weeks, generate_series(at, at + '167 hours', '1 hour') h
      WHERE timezone(name, h + '1 hour') - timezone(name, h) <> '1 hour'),
    changes AS (
      SELECT name, m AS at FROM hours, generate_series(at + '1 minute', at + '1 hour', '1 minute') m
      WHERE timezone(name, m) - timezone(name, m - interval '1 minute') <> '1 minute'
      UNION ALL SELECT name, '2023-07-09 00:00Z' FROM zones)
    SELECT name, extract(epoch FROM at)::bigint / 60,
      extract(epoch FROM timezone(name, at - interval '1 hour') - timezone('UTC', at - interval '1 hour'))::bigint / 60,
      extract(epoch FROM timezone(name, at) - timezone('UTC', at))::bigint / 60
    FROM changes";

/// The minutes around a change at which a timer must fire.
fn simulate((change, before, after): Change, matches: Matches) -> Vec<i64> {
    let is_match = |local: i64| matches((local / DAY + 4) % 7, local % DAY / 60, local % 60);
    let is_hourly = (0..7).any(|day| (0..60).any(|minute| (0..24).all(|hour| matches(day, hour, minute))));
    let mut latest_shown = change - REACH + before;
    let fires = |tick: &i64| {
        let shown = tick + if *tick < change { before } else { after };
        let mut newly_reached = latest_shown + 1..=shown;
        latest_shown = latest_shown.max(shown);
        if is_hourly { is_match(shown) } else { newly_reached.any(is_match) }
    };
    (change - REACH + 1..=change + REACH).filter(fires).collect()
}

fn instant(minute: i64) -> DateTime<Utc> {
    DateTime::from_timestamp(minute * 60, 0).unwrap()
}

fn is_in_our_rules(zone: &str, (change, before, after): Change) -> bool {
    let zone = jiff::tz::TimeZone::get(zone).unwrap();
    let offset = |minute| i64::from(zone.to_offset(jiff::Timestamp::from_second(minute * 60).unwrap()).seconds()) / 60;
    (offset(change - 1), offset(change)) == (before, after)
}

#[test]
fn the_rules_include_the_changes_of_2026() {
    for (zone, hour) in [("America/Vancouver", 16), ("America/Edmonton", 15), ("Africa/Casablanca", 9)] {
        let next = ZonedCron::parse("0 9 * * *", zone).unwrap().next("2026-12-28T00:00:00Z".parse().unwrap());
        assert_eq!(next, format!("2026-12-28T{hour:02}:00:00Z").parse().ok(), "{zone}");
    }
}

#[test]
fn the_placeholders_of_the_time_zone_database_are_not_zones() {
    for zone in ["Factory", "Etc/Unknown", "posixrules", "localtime"] {
        let error = ZonedCron::parse("0 9 * * *", zone).unwrap_err();
        assert!(error.to_string().contains("IANA time zone name"), "{zone}: {error}");
    }
}

#[tokio::test]
async fn cron_agrees_with_a_simulated_clock_in_every_zone() {
    let is_wide = number("REGENT_IT_SECONDS").is_some();
    // Only past years: the two copies of the time zone database may differ in age, and so in their predictions.
    let first_year = if is_wide { 2012 } else { 2021 };
    let db = Database::migrated().await;
    let rows: Vec<(String, i64, i64, i64)> = sqlx::query_as(CHANGES)
        .bind(jiff::tz::db().available().map(|name| name.to_string()).collect::<Vec<_>>())
        .bind(format!("{first_year}-01-01 00:00Z"))
        .bind("2024-12-20 00:00Z")
        .fetch_all(&db.pool)
        .await
        .unwrap();
    let shifts: BTreeSet<i64> = rows.iter().map(|(.., before, after)| after - before).collect();
    assert!([-120, -60, -30, 0, 30, 60, 120].iter().all(|shift| shifts.contains(shift)), "{shifts:?}");
    let mut zones: BTreeMap<&str, Vec<Change>> = BTreeMap::new();
    for (zone, at, before, after) in &rows {
        zones.entry(zone).or_default().push((*at, *before, *after));
    }
    // The time zone database corrects past years too. Moldova's changes since 2022 differ by an hour between its releases 2025b and 2026c.
    let corrected: Vec<_> = zones
        .extract_if(.., |zone, changes| !changes.iter().all(|change| is_in_our_rules(zone, *change)))
        .map(|(zone, _)| zone)
        .collect();
    assert!(corrected.len() <= 5, "PostgreSQL has other rules for {corrected:?}");
    assert!(zones.len() > 400, "PostgreSQL knows only {} zones", zones.len());
    let near = (-185..185).step_by(if is_wide { 11 } else { 37 });
    let starts: Vec<i64> = near.chain([-REACH, -600, -1, 0]).collect();
    for (expression, matches) in EXPRESSIONS {
        let mut simulated = BTreeMap::new();
        for (zone, changes) in &zones {
            let cron = ZonedCron::parse(expression, zone).unwrap();
            for change in changes {
                // Many zones share a change. An ordinary run tries all starting points in the first of them, and two in the others.
                let starts = if is_wide || !simulated.contains_key(change) { starts.as_slice() } else { &[-600, -1] };
                let firings: &Vec<i64> = simulated.entry(*change).or_insert_with(|| simulate(*change, matches));
                let from_firings = firings.iter().copied().filter(|at| is_wide || (at - change.0).abs() <= 60);
                for start in starts.iter().map(|minutes| change.0 + minutes).chain(from_firings) {
                    let found = cron.next(instant(start)).filter(|at| *at <= instant(change.0 + REACH));
                    let expected = firings.get(firings.partition_point(|at| *at <= start)).copied().map(instant);
                    assert_eq!(found, expected, "`{expression}` in {zone} after {}", instant(start));
                }
            }
        }
    }
}

#[test]
fn seconds_are_exact_at_both_ends_of_a_repeated_hour() {
    let change: DateTime<Utc> = "2024-10-27T01:00:00Z".parse().unwrap();
    let next = |expression, seconds| {
        let from = change + TimeDelta::seconds(seconds) + TimeDelta::milliseconds(250);
        (ZonedCron::parse(expression, "Europe/Berlin").unwrap().next(from).unwrap() - change).num_seconds()
    };
    for seconds in [-3601, -3600, -2, -1, 0, 3598, 3599, 3600] {
        assert_eq!(next("* * * * * *", seconds), seconds + 1);
    }
    assert_eq!([-2, -1, 0, 3599].map(|seconds| next("* * 2-3 * * *", seconds)), [-1, 3600, 3600, 3600]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daily_timer_fires_once_on_the_day_the_clocks_go_forward() {
    let broker = TestBroker::start().await;
    let mut timer = schedule("k", 600_000);
    timer["repeat"] = json!({ "cron": "30 1 * * *", "timeZone": "Europe/Berlin", "missed": "all" });
    call(&broker, &[timer]).await;
    broker.db.execute("UPDATE queen.timers SET fire_at = now(), deliver_at = '2025-03-29 00:30Z'").await;
    eventually(PATIENCE, async || broker.db.last_offset("q", "Default").await >= Some(2)).await;
    let popped = broker.pop(&Pop::queue("q").all().batch(3).wait_ms(20_000)).await;
    let expected = ["txn k@2025-03-29T00:30:00Z", "txn k@2025-03-30T00:30:00Z", "txn k@2025-03-30T23:30:00Z"];
    assert_eq!(popped.ids(), expected);
}
