//! A protection that the settings ask for is given, or the broker does not start.

use std::os::unix::fs::PermissionsExt;

use jsonwebtoken::Algorithm::{ES256, HS256, RS256};
use serde_json::json;

use super::{RSA, SECRET, signed, with_token};
use crate::harness::{Broker, BrokerProcess, Database, empty_database};
use crate::store::tls::Authority;

const LISTING: &str = "/api/v1/resources/queues";
const OFF: (&str, &str) = ("REGENT_JWT_ENABLED", "false");
const ON: (&str, &str) = ("REGENT_JWT_ENABLED", "true");
const OWN_SECRET: (&str, &str) = ("REGENT_JWT_SECRET", SECRET);
const PUBLIC_KEY: (&str, &str) = ("REGENT_JWT_PUBLIC_KEY", RSA.1);
const AUDIENCE: (&str, &str) = ("REGENT_JWT_AUDIENCE", "queues");
/// An empty variable counts as unset.
const NOTHING: (&str, &str) = ("UNRELATED", "");

async fn start(url: &str, [first, second]: [(&str, &str); 2]) -> Result<Broker, String> {
    Broker::from_environment([("DATABASE_URL", url), first, second]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_turns_authentication_on_unless_it_is_explicitly_off() {
    let db = Database::migrated().await;
    let provider = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let keys = format!("http://{}/keys", provider.local_addr().unwrap());
    for (variables, status) in [
        ([OWN_SECRET, NOTHING], 401),
        ([OWN_SECRET, ("REGENT_JWT_ENABLED", "")], 401),
        ([OWN_SECRET, ("REGENT_JWT_SECRET_FILE", "/run/secret")], 401),
        ([("REGENT_JWT_JWKS_URL", &keys), AUDIENCE], 401),
        ([("JWT_SECRET", SECRET), ON], 401),
        ([OWN_SECRET, ("REGENT_JWT_JWKS_URL", "")], 401),
        ([OWN_SECRET, OFF], 200),
        ([("REGENT_JWT_SECRET", ""), OFF], 200),
        ([("REGENT_JWT_SECRET", "changeme"), OFF], 200),
        ([("JWT_SECRET", SECRET), OFF], 200),
        ([("JWT_SECRET_FILE", "/run/secret"), OFF], 200),
        ([("JWT_ISSUER", "of the application"), NOTHING], 200),
    ] {
        let broker = start(&db.url, variables).await.unwrap();
        assert_eq!(broker.get(LISTING).await.status, status, "{variables:?}");
        broker.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_setting_that_would_protect_nothing_ends_the_start_before_any_migration() {
    let db = empty_database().await;
    let keys = "https://127.0.0.1/keys";
    for (variables, remedy) in [
        ([("JWT_SECRET", SECRET), NOTHING], "REGENT_JWT_ENABLED=false if JWT_SECRET belongs"),
        ([("JWT_PUBLIC_KEY", RSA.1), AUDIENCE], "REGENT_JWT_ENABLED=true"),
        ([("JWT_JWKS_URL", keys), OWN_SECRET], "REGENT_JWT_ENABLED=true"),
        ([("REGENT_JWT_JWKS_URL", keys), NOTHING], "Set REGENT_JWT_AUDIENCE"),
        ([("REGENT_JWT_SECRET", &SECRET[..31]), NOTHING], "is too short"),
        ([("REGENT_JWT_SECRET", ""), NOTHING], "REGENT_JWT_SECRET is empty"),
        ([("JWT_SECRET", " "), NOTHING], "JWT_SECRET is empty"),
        ([("REGENT_JWT_JWKS_URL", ""), NOTHING], "REGENT_JWT_JWKS_URL is empty"),
        ([PUBLIC_KEY, NOTHING], "Set REGENT_JWT_AUDIENCE"),
        ([("REGENT_JWT_PUBLIC_KEY", "/etc/key.pem"), AUDIENCE], "not a path"),
        ([("REGENT_JWT_JWKS_URL", "https://two words/"), AUDIENCE], "must be an http:// or https:// URL"),
        ([AUDIENCE, NOTHING], "REGENT_JWT_AUDIENCE protects nothing"),
        ([("REGENT_JWT_ROLE_ADMIN", "root"), NOTHING], "REGENT_JWT_ROLE_ADMIN protects nothing"),
        ([("REGENT_SQS_SECRET", SECRET), NOTHING], "REGENT_SQS_SECRET protects nothing"),
        ([("REGENT_CONSOLE_PAYLOADS", "read-write"), NOTHING], "REGENT_CONSOLE_PAYLOADS protects nothing"),
        ([("REGENT_CONSOLE_PAYLOADS", "nobody"), OWN_SECRET], "must be one of read-only, read-write"),
        ([("REGENT_JWT_SECRET_FILE", "/run/secret"), NOTHING], "Set REGENT_JWT_SECRET instead"),
        ([("JWT_SECRET_FILE", "/run/secret"), NOTHING], "Set JWT_SECRET instead"),
        ([("REGENT_ENCRYPTION_KEY_FILE", "/run/key"), OFF], "Set REGENT_ENCRYPTION_KEY instead"),
        ([("JWT_ENABLE", "true"), NOTHING], "Set JWT_ENABLED instead"),
        ([("REGENT_JWT_ISUER", "us"), OWN_SECRET], "Set REGENT_JWT_ISSUER instead"),
        ([("REGENT_TLS_CA", "/etc/ca.pem"), NOTHING], "REGENT_TLS_CA is not a setting"),
        ([("HOST", "0.0.0.0"), NOTHING], "refusing to listen on 0.0.0.0"),
        ([("QUEEN_BIND_ADDR", "::"), ("REGENT_JWT_ENABLED", "")], "refusing to listen on [::]"),
    ] {
        let refusal = start(&db.url, variables).await.err().unwrap_or_default();
        assert!(refusal.contains(remedy) && !refusal.contains(SECRET), "{variables:?}: {refusal}");
    }
    let mut session = <sqlx::PgConnection as sqlx::Connection>::connect(&db.url).await.unwrap();
    let is_untouched = sqlx::query_scalar::<_, bool>("SELECT to_regnamespace('queen') IS NULL");
    assert!(is_untouched.fetch_one(&mut session).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_public_key_accepts_only_the_audience_unless_that_is_any() {
    let db = Database::migrated().await;
    for (audience, expected) in [("queues", [200, 401, 401]), ("any", [200; 3])] {
        let broker = start(&db.url, [PUBLIC_KEY, ("REGENT_JWT_AUDIENCE", audience)]).await.unwrap();
        let status = async |algorithm, audience: Option<&str>| {
            let token = signed(algorithm, None, &json!({ "role": "admin", "aud": audience }));
            with_token(&broker, &token).get(LISTING).await.status
        };
        let statuses =
            [status(RS256, Some("queues")).await, status(RS256, Some("wiki")).await, status(RS256, None).await];
        assert_eq!(statuses, expected, "{audience}");
        assert_eq!([status(HS256, Some("queues")).await, status(ES256, Some("queues")).await], [401; 2]);
        broker.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_certificates_count_as_authentication_and_a_local_name_needs_none() {
    let (db, files, authority) = (Database::migrated().await, tempfile::tempdir().unwrap(), Authority::new());
    let tls = authority.certify_localhost();
    let [certificate, key, clients] = [("cert", &tls.certificate_pem), ("key", &tls.key_pem), ("ca", &authority.pem)]
        .map(|(name, text)| {
            std::fs::write(files.path().join(name), text).unwrap();
            files.path().join(name).display().to_string()
        });
    for (host, clients, starts) in
        [("0.0.0.0", clients.as_str(), true), ("0.0.0.0", "", false), ("localhost", "", true)]
    {
        let variables = [
            ("DATABASE_URL", db.url.as_str()),
            ("REGENT_HOST", host),
            ("REGENT_TLS_CERT", &certificate),
            ("REGENT_TLS_KEY", &key),
            ("REGENT_TLS_CLIENT_CA", clients),
        ];
        let started = Broker::from_environment(variables).await;
        assert_eq!(started.is_ok(), starts, "{host}, {clients}: {:?}", started.as_ref().err());
        if let Ok(broker) = started {
            broker.stop().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_needs_no_decision_about_authentication() {
    let db = Database::migrated().await;
    let mut migrate = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
    migrate.args(["migrate", "--database-url", &db.url]).envs([("JWT_SECRET", SECRET), ("HOST", "0.0.0.0")]);
    let output = migrate.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_its_owner_can_read_the_log_of_the_embedded_database() {
    // The embedded database ignores libpq's requirements, which are meant for another server.
    let mut broker = BrokerProcess::first_start(&[("PGCHANNELBINDING", "require"), ("PGSERVICE", "missing")]).await;
    let logs = ["postgres.log", "postgres.log.1"].map(|name| broker.data_dir().join(name));
    let mode = |log: &std::path::PathBuf| log.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&logs[0]), 0o600);
    broker.terminate();
    for log in &logs {
        std::fs::write(log, "of an earlier release\n").unwrap();
        std::fs::set_permissions(log, PermissionsExt::from_mode(0o644)).unwrap();
    }
    broker.restart().await;
    assert_eq!(logs.each_ref().map(mode), [0o600; 2]);
    broker.terminate();
}
