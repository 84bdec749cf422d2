//! Finds the consumer groups, of any tenant, that are idle beside a backlog, acknowledge too late or hold back retention.

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::{Finding, Severity};
use crate::broker::error::BrokerResult;
use crate::broker::inspect::groups::GroupList;
use crate::ids::TenantId;
use crate::store::Store;

/// The check reads every cursor of a tenant, so it may not finish on a large database.
const TIMEOUT: Duration = Duration::from_secs(5);
const FINDINGS_MAX: usize = 20;

pub(super) async fn findings(store: &Store, groups: &GroupList) -> BrokerResult<Vec<Finding>> {
    let (deadline, mut findings) = (Instant::now() + TIMEOUT, Vec::new());
    let finding =
        |verdict, found, advice: &str| Finding { what: "consumers", verdict, found, advice: advice.to_owned() };
    let mut is_complete = true;
    let mut tenants = store.tenants_with_consumers().await?;
    tenants.extend(store.tenants_behind_retention().await?);
    let mut seen = HashSet::new();
    tenants.retain(|tenant| seen.insert(*tenant));
    for tenant in tenants {
        let Ok(Ok(totals)) = timeout_at(deadline, groups.totals(tenant)).await else {
            is_complete = false;
            break;
        };
        let owner = if tenant == TenantId::DEFAULT { String::new() } else { format!(" of tenant {}", tenant.0) };
        for group in totals.iter() {
            for advice in group.advice() {
                let found = format!("group {} on queue {}{owner}: {}", group.group, group.queue, advice.found);
                findings.push(finding(Severity::Doubtful, found, advice.remedy));
            }
        }
    }
    if !is_complete || findings.len() > FINDINGS_MAX {
        findings.truncate(FINDINGS_MAX);
        let found = "this report does not cover all groups".to_owned();
        findings.push(finding(Severity::Doubtful, found, "To check a group, run: regent group NAME"));
    } else if findings.is_empty() {
        findings.push(finding(Severity::Good, "no late acks, and none idle beside a backlog".to_owned(), ""));
    }
    Ok(findings)
}
