//! Reports a disk that is filling up, and the queues that grow without a bound.

use super::{Finding, Severity};
use crate::broker::inspect::advice::GrowingQueue;
use crate::broker::limits::DiskSpace;
use crate::ids::TenantId;

const QUEUES_MAX: usize = 10;

pub(super) fn disk(space: DiskSpace) -> Finding {
    let verdict = match (space.is_full(), space.is_low()) {
        (true, _) => Severity::Bad,
        (_, true) => Severity::Doubtful,
        _ => Severity::Good,
    };
    let advice = space.advice();
    let remedy = if verdict == Severity::Good { "" } else { advice.remedy };
    Finding { what: "disk", verdict, found: advice.found, advice: remedy.to_owned() }
}

pub(super) fn growth(queues: &[GrowingQueue]) -> Vec<Finding> {
    let finding = |verdict, found, advice| Finding { what: "growth", verdict, found, advice };
    let mut findings = Vec::new();
    for queue in queues.iter().take(QUEUES_MAX) {
        let owner =
            if queue.tenant == TenantId::DEFAULT { String::new() } else { format!(" of tenant {}", queue.tenant.0) };
        let found = format!("queue {}{owner}: {}", queue.name, queue.advice().found);
        findings.push(finding(Severity::Doubtful, found, format!("{} {}", queue.advice().remedy, queue.command())));
    }
    if queues.len() > QUEUES_MAX {
        let found = format!("at least {} more queues grow without retention", queues.len() - QUEUES_MAX);
        findings.push(finding(Severity::Doubtful, found, "Set retention on every queue.".to_owned()));
    } else if queues.is_empty() {
        findings.push(finding(Severity::Good, "no large queue grows without a bound".to_owned(), String::new()));
    }
    findings
}
