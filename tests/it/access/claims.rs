//! What a token must be and say, and with which keys it is checked.

use jsonwebtoken::Algorithm::{self, ES256, ES384, EdDSA, HS256, HS384, HS512, PS256, RS256, RS384, RS512};
use serde_json::{Value, json};

use super::{ED, P256, P384, RSA, guarded, now, signed, with_token};
use crate::harness::Client;

const LISTING: &str = "/api/v1/resources/queues";

async fn answer(client: &Client, authorization: &str) -> (u16, Value) {
    let reply = client.with(&[("authorization", authorization)]).get(LISTING).await;
    (reply.status, if reply.status == 200 { Value::Null } else { reply.json() })
}

async fn answer_to(client: &Client, algorithm: Algorithm, claims: Value) -> (u16, Value) {
    answer(client, &format!("Bearer {}", signed(algorithm, None, &claims))).await
}

fn refused(status: u16, why: &str) -> (u16, Value) {
    (status, json!({ "error": why }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_claim_has_its_own_refusal() {
    let broker = guarded(|config| {
        config.jwt_issuer = Some("us".into());
        config.jwt_audience = Some("queue".into());
    })
    .await;
    let good = |claims: Value| {
        let mut all = json!({ "role": "admin", "iss": "us", "aud": "queue" });
        claims.as_object().unwrap().iter().for_each(|(key, value)| all[key] = value.clone());
        all
    };
    let now = now();
    for claims in [
        json!({}),
        json!({ "exp": now - 10, "nbf": now + 10, "iat": now + 10 }),
        json!({ "exp": now as f64 + 0.5 }),
        json!({ "aud": ["other", "queue"] }),
        json!({ "role": 7, "roles": ["other", "read-only"] }),
    ] {
        assert_eq!(answer_to(&broker, HS256, good(claims.clone())).await.0, 200, "{claims}");
    }
    for (claims, why) in [
        (json!({ "exp": now - 40 }), "Token has expired"),
        (json!({ "exp": "tomorrow" }), "Token has expired"),
        (json!({ "nbf": now + 60 }), "Token not yet valid"),
        (json!({ "nbf": null }), "Token not yet valid"),
        (json!({ "iat": now + 60 }), "Token issued in the future"),
        (json!({ "iss": "them" }), "Invalid token issuer"),
        (json!({ "iss": ["us"] }), "Invalid token issuer"),
        (json!({ "aud": "other" }), "Invalid token audience"),
        (json!({ "aud": [] }), "Invalid token audience"),
        (json!({ "sub": "x".repeat(2_000) }), "Bad token header"),
    ] {
        assert_eq!(answer_to(&broker, HS256, good(claims.clone())).await, refused(401, why), "{claims}");
    }
    for claims in [json!({ "role": "Admin" }), json!({ "role": "read-only admin" }), json!({ "role": null })] {
        let told = answer_to(&broker, HS256, good(claims.clone())).await;
        assert_eq!(told, refused(403, "Insufficient permissions"), "{claims}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_no_token_of_the_accepted_kind_is_refused_before_any_key() {
    let broker = guarded(|_| {}).await;
    let token = signed(HS256, None, &json!({ "role": "admin" }));
    for written in [format!("bearer {token}"), format!("BEARER {token}"), token.clone()] {
        assert_eq!(answer(&broker, &written).await.0, 200, "{written}");
    }
    let (_, rest) = token.split_once('.').unwrap();
    // {"alg":"none"}, {"alg":"HS256","crit":["exp"]}, {"typ":"JWT"}
    let [none, critical, nameless] =
        ["eyJhbGciOiJub25lIn0", "eyJhbGciOiJIUzI1NiIsImNyaXQiOlsiZXhwIl19", "eyJ0eXAiOiJKV1QifQ"]
            .map(|head| format!("{head}.{rest}"));
    let unsigned = format!("{}.", none.rsplit_once('.').unwrap().0);
    for (written, why) in [
        ("Bearer ", "Bad token header"),
        ("Basic dXNlcjpwYXNzd29yZA==", "Bad token header"),
        ("a.b", "Bad token header"),
        ("a.b.c", "Bad token header"),
        (format!("{token}.x").as_str(), "Bad token header"),
        (critical.as_str(), "Bad token header"),
        (nameless.as_str(), "Bad token header"),
        (none.as_str(), "Unsupported token algorithm"),
        (unsigned.as_str(), "Unsupported token algorithm"),
        (signed(HS384, None, &json!({ "role": "admin" })).as_str(), "Unsupported token algorithm"),
        (signed(RS256, None, &json!({ "role": "admin" })).as_str(), "Unsupported token algorithm"),
        (format!("{}x", &token[..token.len() - 1]).as_str(), "Invalid token signature"),
        (format!("{}.", token.rsplit_once('.').unwrap().0).as_str(), "Invalid token signature"),
    ] {
        assert_eq!(answer(&broker, written).await, refused(401, why), "{written}");
    }
}

/// The setting names a set, the token says which of it was used.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_setting_decides_which_signatures_count() {
    let all = [HS256, HS384, HS512, RS256, RS384, RS512, PS256, ES256, ES384, EdDSA];
    for (setting, public, accepted) in [
        ("HS512", None, &[HS512][..]),
        ("RS256", Some(RSA.1), &[RS256, RS384, RS512]),
        ("RS384", Some(RSA.1), &[RS384]),
        ("PS256", Some(RSA.1), &[PS256]),
        ("ES256", Some(P256.1), &[ES256]),
        ("ES384", Some(P384.1), &[ES384]),
        ("EdDSA", Some(ED.1), &[EdDSA]),
    ] {
        let broker = guarded(|config| {
            config.jwt_algorithm = Some(setting.into());
            config.jwt_public_key = public.map(|pem| pem.replace('\n', "\\n"));
        })
        .await;
        for algorithm in all {
            let told = answer_to(&broker, algorithm, json!({ "role": "admin" })).await;
            let unsupported = refused(401, "Unsupported token algorithm");
            let expected = if accepted.contains(&algorithm) { (200, Value::Null) } else { unsupported };
            assert_eq!(told, expected, "{setting}: {algorithm:?}");
        }
    }
}

/// What the operator did wrong is not the client's fault, and opens nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_cannot_be_used_are_an_error_of_the_broker() {
    let broker = guarded(|config| {
        config.jwt_algorithm = Some("auto".into());
        config.jwt_secret = None;
        config.jwt_public_key = Some("-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----".into());
    })
    .await;
    let token = |algorithm| answer_to(&broker, algorithm, json!({ "role": "admin" }));
    assert_eq!(token(HS256).await, refused(500, "HS secret not configured"));
    assert_eq!(token(RS512).await, refused(500, "invalid RSA public key PEM"));
    assert_eq!(token(EdDSA).await, refused(500, "invalid Ed public key PEM"));
}

/// The names of claims and roles are the operator's, and paths can be opened to everybody.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claims_roles_and_open_paths_can_be_named() {
    let broker = guarded(|config| {
        config.jwt_roles_claim = "job".into();
        config.jwt_roles_array_claim = "groups".into();
        config.jwt_role_read_only = "auditor".into();
        config.jwt_skip_paths = "/status, /api/v1/analytics/".into();
    })
    .await;
    for claims in [json!({ "job": "auditor" }), json!({ "groups": ["auditor"] })] {
        assert_eq!(answer_to(&broker, HS256, claims).await.0, 200);
    }
    assert_eq!(answer_to(&broker, HS256, json!({ "role": "read-only" })).await.0, 403);
    for (path, status) in [("/status", 200), ("/api/v1/analytics/queue-lag", 200), ("/api/v1/status", 401)] {
        assert_eq!(broker.get(path).await.status, status, "{path}");
    }
    // A client that sends much reads its refusal all the same.
    let large = "x".repeat(3_000_000);
    assert_eq!(with_token(&broker, "a.b.c").push_body(large).await.status, 401);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_are_read_from_nested_claims_and_scopes() {
    let keycloak = [
        (json!({ "scope": "openid admin email" }), 200),
        (json!({ "scope": ["openid", "admin"] }), 200),
        (json!({ "scope": "openid administrator" }), 403),
        (json!({ "realm_access": { "roles": ["offline_access", "admin"] } }), 200),
        (json!({ "realm_access.roles": ["admin"] }), 200),
        (json!({ "realm_access": { "roles": ["billing admin"] } }), 403),
        (json!({ "realm_access": { "roles": "billing admin" } }), 403),
        (json!({ "realm_access": "admin", "roles": ["admin"] }), 403),
    ];
    let dotted = [
        (json!({ "resource_access": { "queue.example.com": { "roles": ["admin"] } } }), 200),
        (json!({ "resource_access": { "other.example.com": { "roles": ["admin"] } } }), 403),
        (json!({ "https://example.com/roles": ["admin"] }), 200),
    ];
    for (one, array, cases) in [
        ("scope", "realm_access.roles", &keycloak[..]),
        ("resource_access.queue.example.com.roles", "https://example.com/roles", &dotted),
    ] {
        let broker =
            guarded(|config| (config.jwt_roles_claim, config.jwt_roles_array_claim) = (one.into(), array.into())).await;
        for (claims, status) in cases {
            assert_eq!(answer_to(&broker, HS256, claims.clone()).await.0, *status, "{claims}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_with_an_empty_name_is_granted_to_no_token() {
    let broker = guarded(|config| {
        config.jwt_roles_claim = "scope".into();
        config.jwt_role_admin = String::new();
    })
    .await;
    for (scope, status) in [("", 403), ("openid ", 403), ("openid  email", 403), ("openid  read-only", 200)] {
        assert_eq!(answer_to(&broker, HS256, json!({ "scope": scope })).await.0, status, "{scope:?}");
    }
}
