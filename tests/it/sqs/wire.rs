//! The forms of requests that the tables cannot express.

use reqwest::Method;
use serde_json::json;

use super::client::{Protocol, Sqs, bodies, code, text};
use crate::harness::{BrokerProcess, Database, PATIENCE, Road, TestBroker, exchange};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paths_and_headers_supply_parameters() {
    let broker = TestBroker::start().await;
    for protocol in [Protocol::Json, Protocol::Query] {
        let sqs = Sqs::new(broker.address, protocol);
        let create =
            sqs.request("/", "CreateQueue", &json!({ "QueueName": "q" })).header("host", "queues.localhost:99");
        let created = sqs.submit("CreateQueue", create.header("authorization", "anything")).await.unwrap();
        assert_eq!(created["QueueUrl"], "http://queues.localhost:99/123456789012/q");

        let trace = json!({ "AWSTraceHeader": { "DataType": "String", "StringValue": "Root=parameter" } });
        for (path, parameters) in [
            ("/123456789012/q", json!({ "MessageBody": "Root=header" })),
            (
                "/000000000000/other",
                json!({ "QueueUrl": "q", "MessageBody": "Root=parameter", "MessageSystemAttributes": trace }),
            ),
        ] {
            let send = sqs.request(path, "SendMessage", &parameters).header("x-amzn-trace-id", "Root=header");
            sqs.submit("SendMessage", send).await.unwrap();
            let received = sqs.receive("q", json!({ "VisibilityTimeout": 600 })).await.unwrap();
            assert_eq!(received[0]["Attributes"]["AWSTraceHeader"], parameters["MessageBody"]);
        }
    }
    let sqs = Sqs::new(broker.address, Protocol::Query);
    for target in
        ["/?Action=SendMessage&QueueUrl=q&MessageBody=a+b%2B", "/123456789012/q?MessageBody=c&Action=SendMessage"]
    {
        sqs.submit("SendMessage", sqs.raw(Method::GET, target)).await.unwrap();
    }
    assert_eq!(bodies(&sqs.receive("q", json!({})).await.unwrap()), ["a b+", "c"]);
    assert!(broker.get("/").await.expect(200).text.contains("<html"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_and_oversized_requests_store_nothing() {
    let broker = TestBroker::start().await;
    let [json, query] = [Protocol::Json, Protocol::Query].map(|protocol| Sqs::new(broker.address, protocol));
    json.create("q", json!({})).await.unwrap();
    for (sqs, body) in [
        (&json, "{".to_owned()),
        (&json, "[]".to_owned()),
        (&json, r#"{"MessageBody":{}}"#.to_owned()),
        (&json, r#"{"MessageBody":"\ud800"}"#.to_owned()),
        (&json, r#"{"MessageBody":"m","DelaySeconds":1e99}"#.to_owned()),
        (&json, format!(r#"{{"MessageBody":"m","MessageAttributes":{}"#, "[".repeat(50_000))),
        (&query, "Action=SendMessage&MessageBody=%FF".to_owned()),
        (&query, "Action=SendMessage&MessageBody=m&DelaySeconds=".to_owned()),
        (&query, "Action=SendMessage&MessageBody=m&MessageAttribute.1.Name=a".to_owned()),
        (&query, "Action=SendMessage&MessageAttribute.99999999999.Name=a".to_owned()),
        (&query, format!("Action=SendMessage&{}Name=a", "MessageAttribute.1.".repeat(20_000))),
        (&query, "Action=%3Cb%3E%00".to_owned()),
    ] {
        let request = sqs.request("/123456789012/q", "SendMessage", &json!({})).body(body.clone());
        let code = code(sqs.submit("SendMessage", request).await);
        assert!(
            ["Invalid", "Missing", "Serialization"].iter().any(|start| code.starts_with(start)),
            "{body:.80}: {code}"
        );
    }
    // The response comes although the body is never sent.
    let head = "POST / HTTP/1.1\r\nHost: regent\r\nConnection: close\r\nX-Amz-Target: AmazonSQS.SendMessage\r\n\
                Content-Type: application/x-amz-json-1.0\r\nContent-Length: 60000000\r\n\r\n";
    let reply = tokio::time::timeout(PATIENCE, exchange(broker.address, head.as_bytes())).await.unwrap();
    assert!(reply.header("x-amzn-query-error").is_some_and(|error| error.ends_with(";Sender")), "{reply:?}");
    assert_eq!(json.counts("q").await, Ok([0, 0, 0]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_name_the_account_and_unknown_queues_are_not_throttled() {
    let db = Database::migrated().await;
    let settings =
        [("REGENT_SQS_ACCOUNT", "000000000007"), ("REGENT_SQS_REGION", "eu-west-1"), ("REGENT_BAD_REQUESTS_MAX", "2")];
    let process = BrokerProcess::on_with(&db.url, &settings).await;
    let sqs = Sqs::new(process.address, Protocol::Json);
    for _ in 0..10 {
        assert_eq!(code(sqs.send("q", "m").await), "NonExistentQueue");
    }
    assert!(text(&sqs.create("q", json!({})).await.unwrap()["QueueUrl"]).ends_with("/000000000007/q"));
    let response = sqs.on("q", "GetQueueAttributes", json!({ "AttributeNames": ["QueueArn"] })).await.unwrap();
    assert_eq!(response["Attributes"]["QueueArn"], "arn:aws:sqs:eu-west-1:000000000007:q");
    assert_eq!(process.client().metric("regent_http_throttled_total").await, 0.0);
    futures_util::future::join_all([(); 4].map(|()| sqs.send("q", ""))).await;
    assert!(process.client().metric("regent_http_throttled_total").await > 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn actions_never_run_on_the_path_of_another_route() {
    let broker = TestBroker::start().await;
    let is_served = async |path: &str| {
        let request = format!(
            "POST {path} HTTP/1.1\r\nHost: regent\r\nConnection: close\r\nX-Amz-Target: AmazonSQS.ListQueues\r\n\
             Content-Length: 2\r\n\r\n{{}}"
        );
        exchange(broker.address, request.as_bytes()).await.header("x-amzn-requestid").is_some()
    };
    for path in ["/", "/123456789012/q.fifo", "/123456789012/q/", "/queue/q", "/sqs", "/sqs/123456789012/q", "//"] {
        assert!(is_served(path).await, "{path}");
    }
    let routes = regent::http::table::all().map(|route| route.path).filter(|path| *path != "/" && !path.contains('{'));
    for path in routes.chain(["/healthz", "//health", "/1/../health", "/queue/%2E%2E/health", "/1%2F..%2Fhealth"]) {
        assert!(!is_served(path).await, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_setting_turns_the_protocol_off() {
    let broker = TestBroker::tuned(Road::Fused, |config| config.sqs.sqs_enabled = false).await;
    for protocol in [Protocol::Json, Protocol::Query] {
        let create = Sqs::new(broker.address, protocol).request("/", "CreateQueue", &json!({ "QueueName": "q" }));
        assert_eq!(create.send().await.unwrap().status(), 404);
    }
    broker.get("/?Action=CreateQueue&QueueName=q").await;
    broker.get("/api/v1/resources/queues/q").await.expect(404);
    broker.post("/api/v1/sqs/credentials", "{}").await.expect(409);
}
