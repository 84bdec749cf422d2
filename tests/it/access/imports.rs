//! The admin of a tenant can import any text, which must not reach beyond that tenant.

use regent::config::EncryptionKey;
use serde_json::json;

use super::{bind_tenants, newcomer};
use crate::harness::{Client, Reply, Road, TestBroker};

async fn import(admin: &Client, file: &str) -> Reply {
    let header = file.lines().next().unwrap().to_owned();
    let id = admin.post("/api/v1/imports", header).await.expect(200).json()["id"].take();
    admin.post(&format!("/api/v1/imports/{}/records?from=0&checksum=0", id.as_str().unwrap()), file.to_owned()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_can_neither_decrypt_a_foreign_file_nor_exhaust_the_key_versions() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        bind_tenants(config);
        config.security.encryption_key = Some(EncryptionKey::parse(&"1".repeat(64)).unwrap());
    })
    .await;
    let (owner, stranger) = (newcomer(&broker), newcomer(&broker));
    owner.configure("secrets", json!({"encryptionEnabled": true})).await;
    owner.push_ids("secrets", "p", ["s"]).await;
    let file = owner.get("/api/v1/export").await.expect(200).text;
    import(&stranger, &file).await.expect_refusal(&["encrypted for another tenant"]);

    let versions = json!({"type": "keyVersions", "last": 999_999_999_999_999_i64});
    let crafted = format!("{}\n{versions}", file.lines().next().unwrap());
    import(&stranger, &crafted).await.expect_refusal(&["only an operator"]);

    owner.delete_queue("secrets").await;
    assert_eq!(import(&owner, &file).await.expect(200).json()["complete"], true);
}
