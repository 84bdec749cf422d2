//! `--console-payloads` keeps application data from the role `read-only` on every route.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use regent::config::PayloadReaders;
use regent::http::access::{Access, Scope};
use serde_json::json;
use uuid::Uuid;

use super::foreign::{CONTENT, Things, rows};
use super::{bind_tenants, token_in, with_token};
use crate::harness::{Road, TestBroker};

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
