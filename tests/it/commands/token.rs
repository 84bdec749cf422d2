//! `regent token` signs tokens that a broker with the same variables accepts.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use super::printed;
use crate::harness::{Broker, Database};

const SECRET: (&str, &str) = ("JWT_SECRET", "0123456789abcdef0123456789abcdef");
const TENANT: &str = "6a1f7c52-5d0c-4a53-8f0e-0c7c0f6f1a01";

fn token(variables: &[(&str, &str)], code: i32, line: &str) -> String {
    let words: Vec<&str> = line.split_whitespace().collect();
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_regent"));
    let output = command.arg("token").args(&words).env_clear().envs(variables.iter().copied()).output().unwrap();
    printed(&output, code, &words).trim_end().to_owned()
}

fn claims_of(token: &str) -> Value {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_follows_the_settings_of_its_broker() {
    let db = Database::migrated().await;
    let variables = [
        SECRET,
        ("DATABASE_URL", &db.url),
        ("REGENT_JWT_ENABLED", "true"),
        ("REGENT_TENANCY_HEADER", "true"),
        ("REGENT_JWT_ALGORITHM", "HS512"),
        ("REGENT_JWT_ISSUER", "us"),
        ("JWT_AUDIENCE", "queues"),
        ("REGENT_JWT_ROLES_CLAIM", "realm.role"),
        ("REGENT_JWT_ROLE_READ_ONLY", "viewers"),
        ("REGENT_JWT_TENANT_CLAIM", "https://example.com/tenant"),
    ];
    let broker = Broker::from_environment(variables).await.unwrap();
    let holder = |line: &str| broker.with(&[("authorization", &format!("Bearer {}", token(&variables, 0, line)))]);
    let reader = holder(&format!("--role read-only --tenant {TENANT}"));
    reader.get("/api/v1/resources/queues").await.expect(200);
    reader.post_json("/api/v1/push", &json!({ "items": [] })).await.expect(403);
    holder(&format!("--role admin --tenant {TENANT}")).get("/api/v1/system/limits").await.expect(403);
    holder("--role admin --all-tenants").get("/api/v1/system/limits").await.expect(200);
    assert!(token(&variables, 2, "--role admin").contains("--all-tenants"));
    let producer = holder(&format!("--allow push:a%2Fb --allow consume:é* --tenant {TENANT}"));
    producer.push_ids("a/b", "p", ["a"]).await;
    producer.get("/api/v1/resources/queues").await.expect(403);
    assert_eq!(producer.get("/auth/me").await.json()["permissions"], json!(["push:a%2Fb", "consume:%C3%A9*"]));
    holder(&format!("--role read-only --allow push:q --tenant {TENANT}"))
        .get("/api/v1/resources/queues")
        .await
        .expect(200);
}

#[test]
fn a_token_needs_a_role_and_a_secret_and_always_expires() {
    for (line, seconds) in
        [("--role admin --subject ada", 3_600), ("--role admin --subject ada --expires-in 2d", 172_800)]
    {
        let claims = claims_of(&token(&[SECRET], 0, line));
        let length = claims["exp"].as_i64().unwrap() - claims["iat"].as_i64().unwrap();
        assert_eq!(json!([claims["role"], claims["sub"], length]), json!(["admin", "ada", seconds]));
    }
    for (variables, code, line, cause) in [
        (&[SECRET][..], 2, "", "--role"),
        (&[SECRET], 2, "--allow pop:q", "consume:QUEUE/GROUP"),
        (&[SECRET], 2, "--allow push:a/b", "%2F"),
        (&[SECRET], 2, "--role read-write --allow push:q", "omit --role"),
        (&[SECRET, ("JWT_ROLE_WRITE_ONLY", "push:q")], 1, "--allow push:q", "name of a role"),
        (&[SECRET], 2, "--role root", "read-write"),
        (&[SECRET], 2, "--role admin --expires-in 0", "at least 1s"),
        (&[SECRET], 2, "--role admin --expires-in 999999999999d", "too long"),
        (&[SECRET], 2, "--role admin --tenant default", "cannot name a tenant"),
        (&[("JWT_SECRET", "")], 1, "--role admin", "REGENT_JWT_SECRET"),
        (&[SECRET, ("REGENT_JWT_SECRET", "other")], 1, "--role admin", "different values"),
        (&[SECRET, ("JWT_ALGORITHM", "RS256")], 1, "--role admin", "RS256"),
        (&[SECRET, ("JWT_ROLES_CLAIM", "sub")], 1, "--role admin --subject ada", "two meanings"),
    ] {
        let said = token(variables, code, line);
        assert!(said.contains(cause), "{line}: {said}");
    }
}
