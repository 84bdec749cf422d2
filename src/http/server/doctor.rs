//! `GET /api/v1/system/doctor`, which checks the database, the other brokers and this process for safety and
//! performance problems.

use crate::broker::reports::console::doctor::diagnosis;
use crate::http::error::ApiResult;
use crate::http::inspect::problems::ListedProblem;
use crate::http::routes::{Route, route};
use crate::http::schema::models::{Described, Time, models, reply};
use crate::http::schema::words;
use crate::http::state::AppState;

pub const ROUTES: &[Route] = &[
    route!(get "/api/v1/system/doctor" Admin Cell "Check the configuration for safety and performance problems" => doctor)
        .returns(DoctorReport::SCHEMA),
];

models! {
    Serialize, "camelCase";

    /// The results of the configuration checks.
    struct DoctorReport<'a> {
        version: &'a str,
        broker: &'a str,
        /// The broker's clock.
        now: Time,
        findings: Vec<DoctorFinding<'a>>,
    }

    /// The result of one check.
    struct DoctorFinding<'a> {
        /// The subject of the check.
        what: &'a str,
        verdict: &'a str = words(&["good", "doubtful", "bad"]),
        found: &'a str,
        advice: &'a str,
        /// Present if the finding is an entry of the list of problems.
        #[serde(skip_serializing_if = "Option::is_none")]
        problem: Option<ListedProblem<'a>>,
    }
}

pub async fn doctor(state: AppState) -> ApiResult {
    let broker = state.broker.get();
    let findings = match broker {
        Some(broker) => broker.console().examine(broker.peers(), broker.limits().disk().space()).await?,
        None => vec![diagnosis(state.boot_obstacle.lock().clone())],
    };
    let findings = findings.iter().map(|(one, problem)| DoctorFinding {
        what: one.what,
        verdict: one.verdict.into_str(),
        found: &one.found,
        advice: &one.advice,
        problem: problem.as_ref().map(ListedProblem::from),
    });
    Ok(reply(&DoctorReport {
        version: env!("CARGO_PKG_VERSION"),
        broker: broker.map_or("", |broker| broker.peers().name()),
        now: Time::millis(chrono::Utc::now()),
        findings: findings.collect(),
    }))
}
