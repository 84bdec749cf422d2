//! Commands act on the tenant that they name, and suggested commands name theirs.

use serde_json::json;

use super::{says, script};
use crate::harness::{Road, TestBroker};

const TENANT: &str = "11111111-1111-4111-8111-111111111111";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_remedy_changes_only_the_tenant_that_has_the_problem() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.authentication.tenancy_header = true).await;
    for tenant in ["default", TENANT] {
        says(&broker, 0, &["--tenant", tenant, "queue", "q", "--create"]).await;
        says(&broker, 0, &["queue", "q", "--pause", "--tenant", tenant]).await;
    }
    let (own, theirs) = ("queue q --resume", format!("queue q --tenant {TENANT} --resume"));
    assert!(broker.get("/api/v1/system/doctor").await.text.contains(&theirs));
    script(&broker, &[(0, &theirs, ""), (2, &format!("queue delete q --tenant {TENANT}"), TENANT)]).await;
    let report = broker.get("/api/v1/system/doctor").await.text;
    assert!(report.contains(own) && !report.contains(&theirs), "{report}");

    let page = broker.with(&[("x-queen-tenant", TENANT)]).get("/console/queue?name=q").await.text;
    assert!(page.contains(&format!("curl -X POST -H 'x-queen-tenant: {TENANT}' ")), "{page}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_is_refused_where_it_would_be_ignored() {
    let broker = TestBroker::start().await;
    broker.configure("q", json!({})).await;
    let said = says(&broker, 1, &["queue", "q", "--delete", "--yes", "--tenant", TENANT]).await;
    assert!(said.contains("only the default tenant"), "{said}");
    assert_eq!(broker.db.queue_names().await, ["q"]);
    assert!(says(&broker, 2, &["context", "list", "--tenant", TENANT]).await.contains("not limited to a tenant"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_for_all_tenants_neither_take_nor_suggest_a_tenant() {
    let broker = TestBroker::start().await;
    script(&broker, &[(2, "compact --tenant default", "not limited to a tenant")]).await;
    let said = says(&broker, 2, &["move", "--tenant", "default", "--to", "unsaved", "--route-command", "true"]).await;
    assert!(said.contains("regent context list") && !said.contains("Add --tenant"), "{said}");
}
