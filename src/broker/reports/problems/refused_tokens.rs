//! Requests that were refused because of their token or SQS key. A producer with an expired token leaves no backlog, so
//! no other check would notice it.

use std::collections::HashMap;

use chrono::{DateTime, TimeDelta, Utc};
use parking_lot::Mutex;

use super::kind::{Kind, counted};
use crate::store::problems::Problem;

/// A series of refusals ends after this long without one.
const LISTED_FOR: TimeDelta = TimeDelta::minutes(10);
/// A person who mistypes, or a client that renews its token after a refusal, causes fewer.
const REFUSALS_MIN: i64 = 5;
const REASONS_MAX: usize = 32;

#[derive(Debug)]
struct Series {
    refusals: i64,
    route: &'static str,
    first_at: DateTime<Utc>,
    last_at: DateTime<Utc>,
}

#[derive(Debug, Default)]
pub struct RefusedTokens(Mutex<HashMap<String, Series>>);

impl RefusedTokens {
    /// The sender is unknown, so `reason` must not quote the request.
    pub fn record(&self, reason: String, route: &'static str) {
        let (mut all, now) = (self.0.lock(), Utc::now());
        if all.len() < REASONS_MAX || all.contains_key(&reason) {
            let series = all.entry(reason).or_insert(Series { refusals: 0, route, first_at: now, last_at: now });
            (series.refusals, series.route, series.last_at) = (series.refusals + 1, route, now);
        }
    }

    pub(super) fn problems(&self, broker: &str) -> Vec<Problem> {
        let (mut all, now) = (self.0.lock(), Utc::now());
        all.retain(|_, series| (now - series.last_at).abs() < LISTED_FOR);
        let problem = |(reason, series): (&String, &Series)| {
            let (requests, route) = (counted(series.refusals, "request"), series.route);
            let found =
                format!("Broker {broker} refused the token or key of {requests}, most recently for {route}: {reason}");
            let remedy = "Give those clients a valid token or key. Refused pushes are not stored.";
            let problem = Kind::TokensRefused.of_cell(&format!("{broker}\0{reason}"), "Tokens are being refused");
            Problem {
                since: Some(series.first_at),
                ..problem.explained(found, remedy).sized(series.refusals, "refused")
            }
        };
        all.iter().filter(|(_, series)| series.refusals >= REFUSALS_MIN).map(problem).collect()
    }
}
