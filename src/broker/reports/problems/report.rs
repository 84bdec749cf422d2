//! Shows the list of problems in this broker's log and metrics.

use std::collections::{HashMap, HashSet};

use uuid::Uuid;

use super::kind::Kind;
use crate::broker::activity::watched_queues::QueueProblems;
use crate::broker::error::BrokerResult;
use crate::ids::TenantId;
use crate::metrics::{PROBLEM_KINDS, PROBLEMS};
use crate::store::Store;
use crate::store::problems::Problem;

/// One pass logs at most this many new problems, and leaves the others to later passes.
const LINES_MAX: usize = 200;

/// The problems whose beginning this broker has logged.
#[derive(Debug, Default)]
pub(super) struct Report(HashMap<Uuid, Problem>);

impl Report {
    pub(super) fn has(&self, kind: Kind) -> bool {
        self.0.values().any(|problem| problem.kind == kind.into_str())
    }

    pub(super) fn of_kind(&self, kind: Kind) -> Vec<&Problem> {
        self.0.values().filter(|problem| problem.kind == kind.into_str()).collect()
    }

    /// Returns the problems whose queues the metrics may name.
    pub(super) async fn update(&mut self, store: &Store) -> BrokerResult<QueueProblems> {
        let keys = store.problem_keys().await?;
        let (mut counts, mut ids, mut new) = (HashMap::<(&str, bool), u32>::new(), HashSet::new(), Vec::new());
        for (id, kind, is_critical) in &keys {
            *counts.entry((kind.as_str(), *is_critical)).or_default() += 1;
            ids.insert(*id);
            if new.len() < LINES_MAX && self.0.get(id).is_none_or(|logged| *is_critical && !logged.is_critical) {
                new.push(*id);
            }
        }
        for &kind in PROBLEM_KINDS {
            if kind != Kind::DatabaseUnavailable.into_str() {
                for is_critical in [false, true] {
                    set_gauge(kind, is_critical, counts.get(&(kind, is_critical)).copied().unwrap_or(0));
                }
            }
        }
        self.0.extract_if(|id, _| !ids.contains(id)).for_each(|(_, problem)| log_end(&problem));
        if !new.is_empty() {
            for problem in store.problems_by_id(&new).await? {
                log_start(&problem, if self.0.contains_key(&problem.id) { "became critical" } else { "began" });
                self.0.insert(problem.id, problem.explained("", ""));
            }
        }
        let mut by_queue = QueueProblems::new();
        for (id, kind, is_critical) in keys {
            let problem = self.0.get(&id).filter(|problem| problem.tenant == Some(TenantId::DEFAULT.0));
            if let Some(queue) = problem.and_then(|problem| problem.queue.clone()) {
                *by_queue.entry((kind, severity(is_critical))).or_default().entry(queue).or_default() += 1;
            }
        }
        Ok(by_queue)
    }
}

fn severity(is_critical: bool) -> &'static str {
    if is_critical { "critical" } else { "warning" }
}

pub(super) fn set_gauge(kind: &'static str, is_critical: bool, problems: u32) {
    metrics::gauge!(PROBLEMS, "kind" => kind, "severity" => severity(is_critical)).set(problems);
}

pub(super) fn log_start(problem: &Problem, change: &str) {
    tracing::warn!(
        target: "regent::problems",
        kind = problem.kind.as_str(),
        severity = problem.severity(),
        tenant = problem.tenant.map(tracing::field::display),
        queue = problem.queue.as_deref(),
        group = problem.group.as_deref(),
        since = problem.since.map(tracing::field::debug),
        found = problem.found.as_str(),
        remedy = problem.advice(),
        "a problem {change}"
    );
}

pub(super) fn log_end(problem: &Problem) {
    tracing::info!(
        target: "regent::problems",
        kind = problem.kind.as_str(),
        tenant = problem.tenant.map(tracing::field::display),
        queue = problem.queue.as_deref(),
        group = problem.group.as_deref(),
        title = problem.title.as_str(),
        "a problem ended"
    );
}
