//! Tenants: the same names are other things, and what belongs to another is as if it did not exist (I14).

use jsonwebtoken::Algorithm::HS256;
use reqwest::Method;
use serde_json::{Value, json};

use super::{guarded, signed, with_token};
use crate::harness::{Client, Message, PATIENCE, Pop, Road, TestBroker, eventually, numbered};

const ONE: &str = "6a1f7c52-5d0c-4a53-8f0e-0c7c0f6f1a01";
const TWO: &str = "6a1f7c52-5d0c-4a53-8f0e-0c7c0f6f1a02";
/// Of this shape, and of no partition.
const NOWHERE: &str = "00000000-0000-0000-0000-0000000000ff";
const NOT_OWNED: &str = "partition not owned by tenant";

/// A broker behind a gateway that says whose requests it sends.
async fn shared() -> (TestBroker, Client, Client) {
    let broker = TestBroker::tuned(Road::Fused, |config| config.authentication.tenancy_header = true).await;
    let [one, two] = [ONE, TWO].map(|tenant| broker.with(&[("x-queen-tenant", tenant)]));
    (broker, one, two)
}

async fn names(client: &Client) -> Vec<String> {
    let listed = client.get("/api/v1/resources/queues").await.expect(200).json();
    listed["queues"].as_array().unwrap().iter().map(|queue| queue["name"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_same_names_are_other_things() {
    let (broker, one, two) = shared().await;
    let elsewhere = broker.another_tuned(|config| config.authentication.tenancy_header = true).await;
    let pop = Pop::queue("q").group("g").all();
    for (client, id) in [(&**broker, "everybody"), (&one, "one"), (&two, "two")] {
        // The same id in the same place: no duplicate.
        client.push_ids("q", "p", ["same", id]).await;
    }
    one.push_ids("only-one", "p", ["x"]).await;
    for (client, id) in [(&**broker, "everybody"), (&one, "one"), (&two, "two")] {
        let there = client.at(elsewhere.address);
        let popped = there.pop(&pop).await;
        assert_eq!(popped.ids(), ["same", id]);
        assert!(there.ack("g", popped.items("completed")).await.iter().all(|result| result.success));
        assert!(client.pop(&pop).await.is_empty());
    }
    assert_eq!(names(&two).await, ["q"]);
    assert_eq!(two.get("/api/v1/resources/queues/only-one").await.status, 404);
    assert_eq!(two.delete_queue("only-one").await["existed"], json!(false));
    assert_eq!(one.delete_queue("q").await["deleted"], json!(true));
    assert_eq!(names(&one).await, ["only-one"]);
    two.push_ids("q", "p", ["later"]).await;
    assert_eq!(two.pop(&pop).await.ids(), ["later"], "its queue and group are still there");

    let refused = json!({ "error": "invalid x-queen-tenant header (must be a UUID)" });
    let wrong = broker.with(&[("x-queen-tenant", "one")]);
    assert_eq!(wrong.pop_reply(&pop).await.expect(400).json(), refused);
    assert_eq!(wrong.get("/health").await.status, 200);
}

/// What a client gets for an address, on every route that takes one; the address itself cut out.
async fn answers(client: &Client, partition: &str, message: &Message) -> Vec<(u16, String)> {
    let Message { transaction_id, lease_id, .. } = message;
    let item = json!({ "transactionId": transaction_id, "partitionId": partition, "leaseId": lease_id });
    let of_message = format!("/api/v1/messages/{partition}/{transaction_id}");
    let bundle = json!({ "operations": [{ "type": "ack", "consumerGroup": "g", "transactionId": transaction_id,
                         "partitionId": partition, "status": "completed" }] });
    let trace = json!({ "transactionId": transaction_id, "partitionId": partition, "data": 1 });
    let batch = json!({ "consumerGroup": "g", "acknowledgments": [item] });
    let replies = [
        client.ack_reply(&batch).await,
        client.post_json("/api/v1/transaction", &bundle).await,
        client.get(&of_message).await,
        client.try_send(Method::DELETE, &of_message, None).await.unwrap(),
        client.post(&format!("{of_message}/retry"), "").await,
        client.post_json("/api/v1/traces", &trace).await,
        client.get(&format!("/api/v1/traces/{partition}/{transaction_id}")).await,
    ];
    let told = replies.into_iter().map(|reply| {
        let mut text = reply.text.replace(partition, "PARTITION");
        if let Ok(Value::Object(mut body)) = serde_json::from_str(&text)
            && body.contains_key("results")
        {
            // Each transaction has an id of its own.
            body.remove("transactionId");
            text = Value::Object(body).to_string();
        }
        (reply.status, text)
    });
    told.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_of_another_tenant_is_as_good_as_none() {
    let (broker, one, two) = shared().await;
    one.push_ids("q", "p", ["dead", "alive"]).await;
    let dead = one.pop(&Pop::queue("q").group("g").all().batch(1)).await;
    assert!(one.ack("g", dead.items("dlq")).await[0].dlq);
    let letters = one.get("/api/v1/dlq").await.expect(200).json();
    let letter = letters["messages"][0]["id"].as_str().unwrap_or_else(|| panic!("{letters}")).to_owned();
    let popped = one.pop(&Pop::queue("q").group("g").all()).await;
    let message = &popped.messages[0];

    let told = answers(&two, &message.partition_id, message).await;
    assert_eq!(told, answers(&two, NOWHERE, message).await, "foreign can be told from missing");
    assert!(told[0].1.contains(NOT_OWNED) && told[1].1.contains(NOT_OWNED), "{told:?}");
    let statuses: Vec<u16> = told.iter().map(|(status, _)| *status).collect();
    assert_eq!(statuses, [200, 200, 404, 404, 404, 404, 200]);
    let malformed = json!({ "transactionId": "x", "partitionId": "x" });
    assert_eq!(two.ack_one("g", malformed.clone()).await.error.as_deref(), Some(NOT_OWNED));
    assert!(broker.ack_one("g", malformed).await.error.unwrap().starts_with("invalid input syntax"));
    assert_eq!(broker.ack_one("g", message.item("completed")).await.error.as_deref(), Some(NOT_OWNED));

    let mut extended = two.extend(&message.lease_id, 600).await;
    let mut unknown = two.extend(NOWHERE, 600).await;
    assert_eq!(extended["renewed"], 0);
    for answer in [&mut extended, &mut unknown] {
        answer.as_object_mut().unwrap().remove("leaseId");
    }
    assert_eq!(extended, unknown);
    assert_eq!(two.get("/api/v1/dlq").await.expect(200).json()["messages"], json!([]));
    let replay = async |id: &str| two.post(&format!("/api/v1/dlq/{id}/replay"), "").await.expect(404).text;
    assert_eq!(replay(&letter).await.replace(&letter, ""), replay(NOWHERE).await.replace(NOWHERE, ""));

    // Nothing of that did anything.
    assert_eq!(one.extend(&message.lease_id, 60).await["renewed"], 1);
    // One call with an own and a foreign partition: each item for itself.
    two.push_ids("q", "p", ["own"]).await;
    let own = two.pop(&Pop::queue("q").group("g").all()).await;
    let results = two.ack("g", vec![message.item("completed"), own.messages[0].item("completed")]).await;
    let errors: Vec<_> = results.iter().map(|result| result.error.as_deref()).collect();
    assert_eq!(errors, [Some(NOT_OWNED), None]);
    assert!(one.ack("g", popped.items("completed")).await.iter().all(|result| result.success && !result.noop));
}

/// Without a gateway the token says whose requests these are, and the header can only repeat it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_bound_to_its_tenant() {
    let broker = guarded(|config| {
        config.tenancy_header = true;
        config.jwt_tenant_claim = Some("tenant".into());
    })
    .await;
    let token = |tenant: Value| signed(HS256, None, &json!({ "role": "admin", "tenant": tenant }));
    let [one, two, operator] = [ONE, TWO, "*"].map(|tenant| token(json!(tenant)));
    let client = |token: &str, tenant: &str| {
        broker.with(&[("authorization", &format!("Bearer {token}")), ("x-queen-tenant", tenant)])
    };
    client(&one, "").push_ids("q", "p", ["of-one"]).await;
    assert_eq!(names(&client(&one, ONE)).await, ["q"]);
    assert_eq!(names(&with_token(&broker, &two)).await, Vec::<String>::new());
    assert_eq!(names(&client(&operator, ONE)).await, ["q"]);
    assert_eq!(names(&client(&operator, "")).await, Vec::<String>::new());
    let unbound = [token(Value::Null), token(json!("one")), signed(HS256, None, &json!({ "role": "admin" }))];
    let strangers = unbound.iter().map(|token| (token, "")).chain([(&one, TWO)]);
    for (token, tenant) in strangers {
        let reply = client(token, tenant).get("/api/v1/resources/queues").await;
        assert_eq!(reply.expect(403).json(), json!({ "error": "Insufficient permissions" }));
    }
    // What shows the whole broker shows it to operators.
    for path in ["/api/v1/status", "/metrics", "/metrics/prometheus", "/api/v1/system/shared-state"] {
        assert_eq!(client(&one, "").get(path).await.status, 403, "{path}");
        assert_eq!(client(&operator, "").get(path).await.status, 200, "{path}");
        assert_eq!(broker.get(path).await.status, 401, "{path}");
    }
    assert_eq!(broker.get("/health").await.status, 200);
    assert_eq!(client(&one, "").get("/auth/me").await.expect(200).json()["tenant"], ONE);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_without_tenancy_serves_no_other_tenant() {
    let broker = TestBroker::start().await;
    let push = json!({ "items": [{ "queue": "q", "payload": 1 }] });
    let refused = broker.with(&[("x-queen-tenant", ONE)]).post_json("/api/v1/push", &push).await;
    assert!(refused.expect(400).text.contains("REGENT_TENANCY_HEADER"));
    broker.with(&[("x-queen-tenant", "acme")]).post_json("/api/v1/push", &push).await.expect(400);
    assert!(names(&broker).await.is_empty());
    let default = regent::ids::TenantId::DEFAULT.0.to_string();
    broker.with(&[("x-queen-tenant", &default)]).post_json("/api/v1/push", &push).await.expect(201);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateways_tenant_cannot_use_the_routes_of_the_cell() {
    let (broker, one, _) = shared().await;
    for path in ["/api/v1/status", "/metrics", "/metrics/prometheus", "/api/v1/system/limits", "/console/brokers"] {
        one.get(path).await.expect(403);
        broker.get(path).await.expect(200);
    }
    one.post(&format!("/api/v1/system/copies/{TWO}/read"), "{}").await.expect(403);
    one.get("/health").await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_overview_of_the_default_tenant_omits_the_throughput_of_others() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        config.authentication.tenancy_header = true;
        config.statistics.metrics_flush_ms = 200;
    })
    .await;
    let one = broker.with(&[("x-queen-tenant", ONE)]);
    one.push_ids("q", "p", numbered("m", 0..30)).await;
    let rate = async |client: &Client| {
        client.get("/api/v1/resources/overview").await.expect(200).json()["throughput"]["ingestedPerSecond"].as_f64()
    };
    let total = async || broker.get("/api/v1/analytics/worker-metrics").await.json()["summary"]["pushMessages"].take();
    eventually(PATIENCE, async || rate(&one).await == Some(0.1) && total().await == 30).await;
    assert_eq!(rate(&broker).await, Some(0.0));
}
