//! Keys, signatures, roles and tenants.

use jsonwebtoken::{EncodingKey, Header};
use regent::config::Config;
use reqwest::{Method, Request};
use serde_json::{Value, json};
use uuid::Uuid;

use super::client::{ARN, Protocol, Sqs, bodies, code, text};
use super::signature::{Key, hmac};
use crate::harness::{Client, PATIENCE, Reply, Road, TestBroker, eventually};

const JWT_SECRET: &str = "signs the tokens of these tests, and nothing else";
const SQS_SECRET: &str = "derives the keys of these tests, and nothing else";

fn secure(config: &mut Config, sqs_secret: Option<&str>) {
    config.authentication.jwt_enabled = true;
    config.authentication.jwt_secret = Some(JWT_SECRET.into());
    config.authentication.tenancy_header = true;
    config.authentication.jwt_tenant_claim = Some("tenant".into());
    config.sqs.sqs_secret = sqs_secret.map(Into::into);
}

async fn secured() -> TestBroker {
    TestBroker::tuned(Road::Fused, |config| secure(config, Some(SQS_SECRET))).await
}

/// A client with a token that lasts an hour.
fn with_token(broker: &Client, tenant: u128, role: &str) -> Client {
    let expiry = chrono::Utc::now().timestamp() + 3600;
    let claims = json!({ "sub": role, "role": role, "tenant": Uuid::from_u128(tenant), "exp": expiry });
    let token =
        jsonwebtoken::encode(&Header::default(), &claims, &EncodingKey::from_secret(JWT_SECRET.as_bytes()).unwrap())
            .unwrap();
    broker.with(&[("authorization", &format!("Bearer {token}"))])
}

async fn request_key(broker: &Client, tenant: u128, role: &str, body: Value) -> Reply {
    with_token(broker, tenant, role).post_json("/api/v1/sqs/credentials", &body).await
}

async fn key_of(broker: &Client, tenant: u128, role: &str) -> Key {
    request_key(broker, tenant, role, json!({})).await.expect(200).decode()
}

fn signing(broker: &Client, protocol: Protocol, key: Key) -> Sqs {
    let mut sqs = Sqs::new(broker.address, protocol);
    sqs.key = Some(key);
    sqs
}

async fn list_with(broker: &Client, key: &Key) -> String {
    code(signing(broker, Protocol::Json, key.clone()).call("ListQueues", json!({})).await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_action_admits_only_its_roles() {
    let broker = secured().await;
    let table = [
        ("admin read-write read-only write-only", "GetQueueUrl"),
        ("admin read-write write-only", "SendMessage SendMessageBatch"),
        ("admin read-write read-only", "GetQueueAttributes ListQueues ListQueueTags"),
        ("admin read-write read-only", "ListDeadLetterSourceQueues ListMessageMoveTasks"),
        ("admin read-write", "CreateQueue SetQueueAttributes PurgeQueue TagQueue UntagQueue AddPermission"),
        ("admin read-write", "RemovePermission ReceiveMessage DeleteMessage DeleteMessageBatch StartMessageMoveTask"),
        ("admin read-write", "ChangeMessageVisibility ChangeMessageVisibilityBatch CancelMessageMoveTask"),
        ("admin", "DeleteQueue"),
    ];
    for protocol in [Protocol::Json, Protocol::Query] {
        let anonymous = Sqs::new(broker.address, protocol);
        for action in table.iter().flat_map(|(_, actions)| actions.split(' ')) {
            assert_eq!(code(anonymous.on("q", action, json!({})).await), "MissingAuthenticationToken", "{action}");
        }
        for role in table[0].0.split(' ') {
            let sqs = signing(&broker, protocol, key_of(&broker, 7, role).await);
            for (roles, actions) in table {
                let expected =
                    if roles.contains(role) { "ok NonExistentQueue MissingParameter" } else { "AccessDenied" };
                for action in actions.split(' ') {
                    let code = code(sqs.on("q", action, json!({})).await);
                    assert!(expected.contains(&code), "{action} as {role}: {code}");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_signature_covers_the_whole_request() {
    let broker = secured().await;
    let key = key_of(&broker, 7, "admin").await;
    let sqs = signing(&broker, Protocol::Json, key.clone());
    sqs.create("q", json!({})).await.unwrap();
    let signed = |minutes_ahead: i64, unsigned: &str| {
        let mut request =
            sqs.request("/123456789012/q", "SendMessage", &json!({ "MessageBody": "m" })).build().unwrap();
        key.sign(&mut request, minutes_ahead, unsigned);
        request
    };
    for minutes_ahead in [-13, 13] {
        sqs.execute("SendMessage", signed(minutes_ahead, "content-type")).await.unwrap();
    }
    let mut wrong = vec![signed(-17, ""), signed(17, ""), signed(0, "host"), signed(0, "x-amz-target")];
    let changes: [fn(&mut Request); 5] = [
        |request| *request.body_mut() = Some(r#"{"MessageBody":"n"}"#.into()),
        |request| request.url_mut().set_path("/000000000000/q"),
        |request| request.url_mut().set_query(Some("DelaySeconds=5")),
        |request| drop(request.headers_mut().insert("host", "other.localhost".parse().unwrap())),
        |request| drop(request.headers_mut().insert("x-amz-target", "AmazonSQS.PurgeQueue".parse().unwrap())),
    ];
    for change in changes {
        wrong.push(signed(0, ""));
        change(wrong.last_mut().unwrap());
    }
    for (nth, request) in wrong.into_iter().enumerate() {
        assert_eq!(code(sqs.execute("SendMessage", request).await), "SignatureDoesNotMatch", "request {nth}");
    }
    let query = signing(&broker, Protocol::Query, key.clone());
    let get = || query.raw(Method::GET, "/?Action=SendMessage&MessageBody=a%20b&QueueUrl=q");
    assert_eq!(code(query.execute("SendMessage", get().build().unwrap()).await), "MissingAuthenticationToken");
    query.submit("SendMessage", get()).await.unwrap();
    assert_eq!(sqs.counts("q").await, Ok([3, 0, 0]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_derive_from_the_secret_and_expire() {
    let broker = secured().await;
    broker.post("/api/v1/sqs/credentials", "{}").await.expect(401);
    let (key, admin) = (key_of(&broker, 7, "read-only").await, key_of(&broker, 7, "admin").await);
    assert!(key.id.starts_with("RG") && key.id.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)));
    assert_eq!(key.secret, hex::encode(hmac(SQS_SECRET.as_bytes(), &key.id)));
    for (id, expected) in [
        (admin.id.as_str(), "SignatureDoesNotMatch"),
        ("local", "InvalidClientTokenId"),
        ("RG", "InvalidClientTokenId"),
    ] {
        assert_eq!(list_with(&broker, &Key { id: id.to_owned(), ..key.clone() }).await, expected);
    }

    for (role, status) in [("read-write", 403), ("admin", 200)] {
        request_key(&broker, 7, role, json!({ "expiresInSeconds": 7200 })).await.expect(status);
    }
    let brief: Key = request_key(&broker, 7, "read-only", json!({ "expiresInSeconds": 1 })).await.expect(200).decode();
    for secret in [Some(SQS_SECRET), Some(JWT_SECRET), None] {
        let other = broker.another_tuned(|config| secure(config, secret)).await;
        assert_eq!(list_with(&other, &key).await == "ok", secret == Some(SQS_SECRET), "{secret:?}");
        request_key(&other, 7, "admin", json!({})).await.expect(if secret.is_some() { 200 } else { 409 });
    }
    eventually(PATIENCE, async || list_with(&broker, &brief).await == "InvalidClientTokenId").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_stay_apart() {
    let broker = secured().await;
    let ours = signing(&broker, Protocol::Json, key_of(&broker, 7, "read-write").await);
    let theirs = signing(&broker, Protocol::Json, key_of(&broker, 8, "admin").await);
    let source = json!({ "SourceArn": format!("{ARN}:dead") });
    let policy = json!({ "deadLetterTargetArn": source["SourceArn"], "maxReceiveCount": 1 }).to_string();
    ours.create("dead", json!({})).await.unwrap();
    ours.create("jobs", json!({ "RedrivePolicy": policy })).await.unwrap();
    let task = ours.call("StartMessageMoveTask", source.clone()).await.unwrap();
    // This tenant has no grant for timers, and a delay needs none.
    ours.on("jobs", "SendMessage", json!({ "MessageBody": "m", "DelaySeconds": 900 })).await.unwrap();

    assert_eq!(theirs.call("ListQueues", json!({})).await, Ok(json!({})));
    assert_eq!(code(theirs.create("jobs", json!({ "RedrivePolicy": policy })).await), "InvalidParameterValue");
    assert_eq!(code(theirs.call("ListMessageMoveTasks", source).await), "ResourceNotFoundException");
    assert_eq!(code(theirs.call("CancelMessageMoveTask", task).await), "ResourceNotFoundException");
    let purge = theirs.request("/123456789012/jobs", "PurgeQueue", &json!({}));
    assert_ne!(
        code(theirs.submit("PurgeQueue", purge.header("x-queen-tenant", Uuid::from_u128(7).to_string())).await),
        "ok"
    );
    assert_eq!(ours.counts("jobs").await, Ok([0, 0, 1]));

    for queue in ["same", "same.fifo"] {
        let mut received = Vec::new();
        for sqs in [&ours, &theirs] {
            assert_eq!(code(sqs.send(queue, "m").await), "NonExistentQueue");
            sqs.create(queue, json!({})).await.unwrap();
            sqs.send(queue, "m").await.unwrap();
            received.extend(sqs.receive(queue, json!({})).await.unwrap());
        }
        assert_eq!(bodies(&received), ["m", "m"]);
        assert_ne!(received[0]["Attributes"]["SenderId"], received[1]["Attributes"]["SenderId"]);
        let handle = text(&received[0]["ReceiptHandle"]);
        assert_eq!(code(theirs.delete(queue, handle).await), "ReceiptHandleIsInvalid");
        assert_eq!(code(theirs.hide(queue, handle, 0).await), "ReceiptHandleIsInvalid");
        for action in ["PurgeQueue", "DeleteQueue"] {
            theirs.on(queue, action, json!({})).await.unwrap();
        }
        assert_eq!(ours.counts(queue).await, Ok([0, 1, 0]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_admin_adopts_a_native_queue() {
    let broker = secured().await;
    let configure = json!({ "queue": "native", "options": { "ordered": false } });
    with_token(&broker, 7, "admin").post_json("/api/v1/configure", &configure).await.expect(200);
    let writer = signing(&broker, Protocol::Json, key_of(&broker, 7, "read-write").await);
    let admin = signing(&broker, Protocol::Json, key_of(&broker, 7, "admin").await);
    assert_eq!(code(writer.create("native", json!({})).await), "AccessDenied");
    assert_eq!(code(writer.on("native", "PurgeQueue", json!({})).await), "NonExistentQueue");
    for sqs in [&admin, &writer] {
        sqs.create("native", json!({})).await.unwrap();
    }
    writer.on("native", "PurgeQueue", json!({})).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_messages_count_as_stored_bytes() {
    let broker = secured().await;
    let sqs = signing(&broker, Protocol::Json, key_of(&broker, 7, "read-write").await);
    sqs.create("q", json!({ "DelaySeconds": "900" })).await.unwrap();
    sqs.send("q", &"m".repeat(50_000)).await.unwrap();
    // This broker has not seen the send, so only a measurement can find it.
    let limited = broker
        .another_tuned(|config| {
            secure(config, Some(SQS_SECRET));
            config.limits.tenant_stored_bytes = Some(40_000);
        })
        .await;
    let sqs = signing(&limited, Protocol::Json, sqs.key.unwrap());
    // An empty message is checked against the limit, but never stored.
    eventually(3 * PATIENCE, async || code(sqs.send("q", "").await) == "RequestThrottled").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_presigned_url_lasts_as_long_as_it_states() {
    let broker = secured().await;
    let (key, sqs) = (key_of(&broker, 7, "read-only").await, Sqs::new(broker.address, Protocol::Query));
    for (minutes_old, lifetime, is_valid) in [
        (20, "3600", true),
        (70, "3600", false),
        (10, "60", false),
        (-20, "3600", false),
        (0, "never", false),
        (6 * 1440, "999999999", true),
        (8 * 1440, "999999999", false),
    ] {
        let request = sqs.raw(Method::GET, &key.presign(&broker.address.to_string(), -minutes_old, lifetime));
        let expected = if is_valid { "ok" } else { "SignatureDoesNotMatch" };
        assert_eq!(code(sqs.submit("ListQueues", request).await), expected, "{minutes_old} minutes, {lifetime} s");
    }
}
