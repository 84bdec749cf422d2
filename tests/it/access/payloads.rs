//! `--console-payloads` keeps application data from the role `read-only` on every route.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use regent::config::PayloadReaders;
use regent::http::access::{Access, Scope};
use serde_json::json;
use uuid::Uuid;

use super::foreign::{CONTENT, Things, rows};
use super::{bind_tenants, token_in, with_token};
use crate::harness::{PATIENCE, Pop, Road, TestBroker, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_route_shows_application_data_to_a_role_below_the_setting() {
    let lenient = TestBroker::tuned(Road::Fused, bind_tenants).await;
    let strict = lenient
        .another_tuned(|config| {
            bind_tenants(config);
            config.authentication.console_payloads = Some(PayloadReaders::ReadWrite);
        })
        .await;
    let tenant = Uuid::new_v4();
    let [admin, worker, reader] = ["admin", "read-write", "read-only"].map(|role| token_in(tenant, role));
    let things = Things::of(&with_token(&lenient, &admin), "a").await;
    let encoded = BASE64_STANDARD.encode(json!(CONTENT).to_string());
    let shows_data = |text: &str| text.contains(CONTENT) || text.contains(&encoded);
    let mut withheld = 0;
    for row in rows().iter().filter(|row| row.route.access == Access::ReadOnly && row.route.scope == Scope::Tenant) {
        let reply = things.ask(&with_token(&strict, &reader), row).await;
        assert!(!shows_data(&reply.text), "{}", row.target);
        if reply.status == 403 {
            withheld +=
                usize::from(shows_data(&things.ask(&with_token(&lenient, &reader), row).await.expect(200).text));
            things.ask(&with_token(&strict, &worker), row).await.expect(200);
        }
    }
    assert!(withheld >= 8, "without the setting, the role reads application data: {withheld}");
    with_token(&strict, &reader).get("/api/v1/consumer-groups").await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_texts_are_hidden_wherever_payloads_are() {
    const ERROR: &str = "card of Ada was declined";
    let lenient = TestBroker::tuned(Road::Fused, bind_tenants).await;
    let strict = lenient
        .another_tuned(|config| {
            bind_tenants(config);
            config.authentication.console_payloads = Some(PayloadReaders::ReadWrite);
        })
        .await;
    let [admin, reader] = ["admin", "read-only"].map(|role| token_in("*", role));
    let owner = with_token(&lenient, &admin);
    owner.configure("q", json!({ "retryDelay": 3_600_000 })).await;
    owner.post_json("/api/v1/resources/queues/q/history", &json!({ "seconds": 3_600 })).await.expect(200);
    owner.push_ids("q", "p", ["m"]).await;
    for (group, status) in [("billing", "dlq"), ("mail", "dlq"), ("audit", "failed")] {
        let mut item = owner.pop(&Pop::queue("q").group(group).all()).await.messages[0].item(status);
        item["error"] = json!(ERROR);
        owner.ack_one(group, item).await;
    }
    for target in [
        "/api/v1/status",
        "/console/",
        "/console/jobs",
        "/console/dead-letters",
        "/console/dead-letters?partition=p",
        "/console/group?queue=q&name=audit",
        "/console/message?queue=q&partition=p&id=m",
    ] {
        for (broker, is_shown) in [(&**lenient, target.starts_with("/api/")), (&*strict, false)] {
            // A page shows nothing until its queries have run, and the reader then gets the same cached results.
            eventually(6 * PATIENCE, async || with_token(broker, &admin).get(target).await.text.contains(ERROR)).await;
            let text = with_token(broker, &reader).get(target).await.expect(200).text;
            assert_eq!(text.contains(ERROR), is_shown, "{target}");
        }
    }
    for guess in ["Ada", "Bob"] {
        let (reader, target) = (with_token(&strict, &reader), format!("/console/dead-letters?text={guess}"));
        eventually(PATIENCE, async || reader.get(&target).await.text.contains("Replay 2 dead letters")).await;
    }
}
