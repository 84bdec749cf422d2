//! Turns the list of problems into findings of `regent doctor`.

use super::{Finding, Severity};
use crate::broker::error::BrokerResult;
use crate::broker::limits::DiskSpace;
use crate::broker::reports::problems::{Kind, Problem, ProblemFilter, Problems, group_argument, omitted};
use crate::ids::TenantId;

const PER_KIND: i64 = 20;

/// A finding, and the problem that it shows, unless it is a check of the configuration.
pub type Diagnosis = (Finding, Option<Problem>);

/// Returns the problems of all tenants, after a good finding for each subject that has none.
pub(super) async fn findings(problems: &Problems, disk: Option<DiskSpace>) -> BrokerResult<Vec<Diagnosis>> {
    let mut list = problems.list(ProblemFilter::All, PER_KIND).await?;
    problems.add_errors(&mut list).await?;
    let subjects = disk.map(|space| ("disk", space.summary())).into_iter().chain([
        ("growth", "no large queue grows without a bound".to_owned()),
        ("vacuum", problems.vacuum().summary()),
        ("queues", "no problems".to_owned()),
        ("consumers", "no problems".to_owned()),
    ]);
    let mut findings: Vec<Diagnosis> = subjects
        .filter(|(what, _)| list.iter().all(|problem| subject(problem) != *what))
        .map(|(what, found)| (Finding { what, verdict: Severity::Good, found, advice: String::new() }, None))
        .collect();
    let more = omitted(&list);
    findings.extend(list.into_iter().map(diagnosis));
    if more > 0 {
        let found = format!("this report leaves out {more} more of the same kinds");
        let advice = "To check a group, run: regent group NAME".to_owned();
        findings.push((Finding { what: "problems", verdict: Severity::Doubtful, found, advice }, None));
    }
    Ok(findings)
}

pub fn diagnosis(problem: Problem) -> Diagnosis {
    let names = [("group", problem.group.as_deref().map(group_argument)), ("queue", problem.queue.as_deref())];
    let names: Vec<String> = names.into_iter().filter_map(|(noun, name)| Some(format!("{noun} {}", name?))).collect();
    let mut place = names.join(" on ");
    if let Some(tenant) = problem.tenant.filter(|tenant| *tenant != TenantId::DEFAULT.0) {
        place = if place.is_empty() { format!("tenant {tenant}") } else { format!("{place} of tenant {tenant}") };
    }
    let found = if place.is_empty() { problem.found.clone() } else { format!("{place}: {}", problem.found) };
    // Deployment scripts stop at a bad verdict. A backlog must not block the deployment that would fix its consumers.
    let is_workload = matches!(subject(&problem), "queues" | "consumers");
    let verdict = if problem.is_critical && !is_workload { Severity::Bad } else { Severity::Doubtful };
    (Finding { what: subject(&problem), verdict, found, advice: problem.advice() }, Some(problem))
}

fn subject(problem: &Problem) -> &'static str {
    match problem.known_kind() {
        Some(Kind::DiskFilling) => "disk",
        Some(Kind::QueueGrowing) => "growth",
        Some(Kind::VacuumBlocked) => "vacuum",
        Some(Kind::MoveStuck) => "Tenant move",
        Some(Kind::DatabaseErrors | Kind::DatabaseSlow | Kind::DatabaseUnavailable) => "database",
        _ if problem.group.is_some() => "consumers",
        _ if problem.tenant.is_some() => "queues",
        _ => "brokers",
    }
}
