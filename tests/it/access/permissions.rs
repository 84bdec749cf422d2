//! Tokens that may push to, consume or manage only certain queues.

use jsonwebtoken::Algorithm;
use regent::config::Config;
use regent::http::authentication::permissions::{InvalidPermission, PERMISSIONS_MAX, Permission};
use serde_json::{Value, json};

use super::{SECRET, guarded, signed, token_of, with_token};
use crate::harness::{Broker, Client, Database, Pop, Reply, Server, encode, without_statistics};

fn with_claims(broker: &Client, claims: Value) -> Client {
    with_token(broker, &signed(Algorithm::HS256, None, &claims))
}

fn allowed(broker: &Client, permissions: &[&str]) -> Client {
    with_claims(broker, json!({ "roles": permissions }))
}

pub(super) fn allowed_in(broker: &Client, tenant: impl ToString, permissions: &[&str]) -> Client {
    with_claims(broker, json!({ "roles": permissions, "tenant": tenant.to_string() }))
}

fn admin_of(broker: &Client) -> Client {
    with_claims(broker, json!({ "role": "admin" }))
}

fn require_tokens(config: &mut Config) {
    config.authentication.jwt_enabled = true;
    config.authentication.jwt_secret = Some(SECRET.into());
}

/// Returns the permission that a refusal names.
#[track_caller]
pub(super) fn missing(reply: Reply) -> String {
    let body = reply.expect(403).json();
    assert_eq!(body["code"], "missing_permission", "{body}");
    let permission = body["permission"].as_str().unwrap();
    assert!(body["error"].as_str().unwrap().ends_with(permission), "{body}");
    permission.to_owned()
}

async fn push(client: &Client, queues: &[&str]) -> Reply {
    let items: Vec<Value> = queues.iter().map(|queue| json!({ "queue": queue, "payload": 1 })).collect();
    client.post_json("/api/v1/push", &json!({ "items": items })).await
}

async fn transact(client: &Client, body: Value) -> Reply {
    client.post_json("/api/v1/transaction", &body).await
}

fn as_operation(mut item: Value, group: &str) -> Value {
    (item["type"], item["consumerGroup"]) = (json!("ack"), json!(group));
    item
}

#[test]
fn a_permission_has_one_spelling_and_a_wrong_one_names_its_fault() {
    for (written, canonical) in [
        ("push:a:b", "push:a:b"),
        ("push:%61é*", "push:a%C3%A9*"),
        ("manage:a%2f%20%2a%25", "manage:a%2F%20%2A%25"),
        ("consume:q/__QUEUE_MODE__", "consume:q"),
        ("consume:*/*", "consume:*/*"),
    ] {
        assert_eq!(written.parse::<Permission>().unwrap().to_string(), canonical);
    }
    let long = format!("push:{}", "q".repeat(1025));
    for (written, fault) in [
        ("pop:q", InvalidPermission::Action),
        ("Push:q", InvalidPermission::Action),
        ("push:", InvalidPermission::Empty),
        ("consume:q/", InvalidPermission::Empty),
        ("push:q/g", InvalidPermission::Slash),
        ("consume:a/b/c", InvalidPermission::Slash),
        ("push:*.eu", InvalidPermission::Star),
        ("push:a push:*", InvalidPermission::Space),
        ("push:100%", InvalidPermission::Escape),
        ("push:%ff", InvalidPermission::Escape),
        (long.as_str(), InvalidPermission::TooLong),
    ] {
        assert_eq!(written.parse::<Permission>(), Err(fault), "{written}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scopes_carry_permissions_for_any_name() {
    let broker = guarded(|config| config.jwt_roles_claim = "scope".into()).await;
    let scope = "openid push:orders push:eu.* push:a%2Fb%20c%2A consume:a%2Fb%20c%2A/x%2Fy consume:orders read:users";
    let client = with_claims(&broker, json!({ "scope": scope }));
    assert_eq!(client.get("/auth/me").await.json()["permissions"].as_array().unwrap().len(), 5);
    push(&client, &["orders", "eu.", "eu.mail", "a/b c*"]).await.expect(201);
    for (queue, permission) in
        [("orders2", "push:orders2"), ("eu", "push:eu"), ("a/b cd", "push:a%2Fb%20cd"), ("", "push:*")]
    {
        assert_eq!(missing(push(&client, &["orders", queue]).await), permission);
    }
    assert_eq!(client.pop(&Pop::queue("orders")).await.messages.len(), 1, "a refused push stores nothing");
    assert_eq!(missing(client.pop_reply(&Pop::queue("orders").group("g")).await), "consume:orders/g");
    assert_eq!(missing(client.pop_reply(&Pop::queue("a/b c*")).await), "consume:a%2Fb%20c%2A");
    let popped = client.pop(&Pop::queue("a/b c*").group("x/y").all()).await;
    let (group, queue) = (encode("x/y"), encode("a/b c*"));
    let pause = format!("/api/v1/consumer-groups/{group}/queues/{queue}/partitions/Default/pause");
    client.post(&pause, r#"{"delayMs":1}"#).await.expect(200);
    assert!(client.ack_one("x/y", popped.messages[0].item("completed")).await.success);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_add_to_a_role_and_are_limited_in_number() {
    let broker = guarded(|config| config.jwt_role_read_only = "manage:view".into()).await;
    let viewer = allowed(&broker, &["manage:view", "push:orders"]);
    push(&viewer, &["orders"]).await.expect(201);
    viewer.get("/api/v1/resources/queues").await.expect(200);
    assert_eq!(missing(viewer.configure_reply(&json!({ "queue": "view" })).await), "manage:view");
    push(&allowed(&broker, &["read-write", "push:orders"]), &["other"]).await.expect(201);
    let relay = allowed(&broker, &["write-only", "consume:orders"]);
    let ack = as_operation(relay.pop(&Pop::queue("orders")).await.messages[0].item("completed"), "");
    let body = json!({ "operations": [ack, { "type": "push", "queue": "other", "payload": 1 }] });
    assert_eq!(transact(&relay, body).await.expect(200).json()["success"], true);

    let many: Vec<String> = (0..=PERMISSIONS_MAX).map(|nth| format!("push:q{nth}")).collect();
    push(&with_claims(&broker, json!({ "roles": many[1..] })), &["q1"]).await.expect(201);
    let refused = push(&with_claims(&broker, json!({ "roles": many })), &["q1"]).await.expect(401);
    assert!(refused.text.contains("more than 256 permissions"), "{}", refused.text);
    push(&with_claims(&broker, json!({ "role": "write-only", "roles": many })), &["q1"]).await.expect(201);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acks_and_renewals_are_checked_by_their_real_queue_and_group_on_any_broker() {
    let first = guarded(|_| {}).await;
    let second = first.another_tuned(require_tokens).await;
    second.wait_until_booted().await;
    let admin = admin_of(&first);
    for (ordered, width) in [(true, 1), (true, 2), (false, 2)] {
        let [orders, payroll] = ["orders", "payroll"].map(|name| format!("{name}-{ordered}-{width}"));
        for queue in [&orders, &payroll] {
            admin.configure(queue, json!({ "ordered": ordered })).await;
            admin.push_ids(queue, "p", ["a"]).await;
            admin.push_ids(queue, "q", ["b"]).await;
        }
        let pop = |queue: &str, group: &str| Pop::queue(queue).group(group).all().partitions(width).lease(600);
        let (billing, salaries) = (admin.pop(&pop(&orders, "billing")).await, admin.pop(&pop(&payroll, "mail")).await);
        let at_home = allowed(&first, &["consume:orders*/mail"]);
        let own = at_home.pop(&pop(&orders, "mail")).await;
        for mail in [at_home.at(second.address), at_home.clone()] {
            for (popped, queue, group) in [(&billing, &orders, "billing"), (&salaries, &payroll, "mail")] {
                let needed = format!("consume:{queue}/{group}");
                let item = popped.messages[0].item("completed");
                let (mut without_lease, mut own_lease) = (item.clone(), item.clone());
                (without_lease["leaseId"], own_lease["leaseId"]) = (Value::Null, json!(own.lease_id));
                for item in [item, without_lease, own_lease] {
                    let items = [own.messages[0].item("completed"), item.clone()];
                    let batch = json!({ "consumerGroup": group, "acknowledgments": items });
                    assert_eq!(missing(mail.post_json("/api/v1/ack/batch", &batch).await), needed);
                    let operations =
                        [as_operation(own.messages[0].item("completed"), "mail"), as_operation(item, group)];
                    assert_eq!(missing(transact(&mail, json!({ "operations": operations })).await), needed);
                }
                for (lease, others) in [(&popped.lease_id, Value::Null), (&own.lease_id, json!([popped.lease_id]))] {
                    let body = json!({ "seconds": 9000, "otherLeaseIds": others });
                    assert_eq!(missing(mail.post_json(&format!("/api/v1/lease/{lease}/extend"), &body).await), needed);
                }
            }
            // The token claims its own group for another group's lease.
            let borrowed = billing.messages[0].item("dlq");
            assert!(!mail.ack_one("mail", borrowed.clone()).await.success);
            let body = json!({ "operations": [as_operation(borrowed, "mail")], "requiredLeases": [billing.lease_id] });
            assert_eq!(transact(&mail, body).await.json()["success"], false);
            assert_eq!(mail.extend(&own.lease_id, 900).await["success"], true);
        }
        for (client, popped, group) in
            [(&at_home.at(second.address), &own, "mail"), (&admin, &billing, "billing"), (&admin, &salaries, "mail")]
        {
            let result = client.ack_one(group, popped.messages[0].item("completed")).await;
            assert!(result.success && !result.noop, "{orders} {group}: {result:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_needs_a_permission_for_each_operation() {
    let broker = guarded(|_| {}).await;
    push(&admin_of(&broker), &["orders"]).await.expect(201);
    let mail = allowed(&broker, &["consume:orders/mail", "push:mail.*"]);
    let ack =
        as_operation(mail.pop(&Pop::queue("orders").group("mail").all()).await.messages[0].item("completed"), "mail");
    let follow_up =
        |queue: &str, delay: Value| json!({ "type": "push", "queue": queue, "payload": 1, "delayMs": delay });
    let key = json!({ "op": "get", "ns": "n", "key": "k" });
    for (body, needed) in [
        (json!({ "operations": [ack, follow_up("orders", Value::Null)] }), "push:orders"),
        (json!({ "operations": [ack, follow_up("orders", json!(5))] }), "push:orders"),
        (json!({ "operations": [ack], "timers": [timer("schedule", "orders")] }), "push:orders"),
        (json!({ "operations": [ack], "kv": [key] }), "read-write"),
    ] {
        assert_eq!(missing(transact(&mail, body).await), needed);
    }
    let operations = [ack, follow_up("mail.out", Value::Null), follow_up("mail.out", json!(5))];
    let body = json!({ "operations": operations, "timers": [timer("schedule", "mail.out")] });
    assert_eq!(transact(&mail, body).await.expect(200).json()["success"], true);
}

fn timer(op: &str, queue: &str) -> Value {
    match op {
        "cancel" => json!({ "op": op, "queue": queue, "timerKey": "k" }),
        _ => json!({ "op": op, "queue": queue, "timerKey": "k", "delayMs": 600_000, "txn": "t", "payload": "MQ==" }),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_changes_only_its_own_timers_even_without_a_subject() {
    let broker = guarded(|_| {}).await;
    let (shop, other) = (allowed(&broker, &["push:orders"]), allowed(&broker, &["push:*"]));
    let send =
        async |client: &Client, op: &str| client.post_json("/api/v1/timers", &json!([timer(op, "orders")])).await;
    for owner in [admin_of(&broker), other] {
        send(&owner, "schedule").await.expect(200);
        for op in ["schedule", "cancel"] {
            assert_eq!(missing(send(&shop, op).await), "read-write");
            let body = json!({ "operations": [], "timers": [timer(op, "orders")] });
            assert_eq!(missing(transact(&shop, body).await), "read-write");
        }
        assert_eq!(send(&owner, "cancel").await.json()["results"][0]["status"], "cancelled");
    }
    let renewed = with_claims(&broker, json!({ "roles": ["push:%6Frders"], "exp": super::now() + 600 }));
    for (client, op, status) in
        [(&shop, "schedule", "scheduled"), (&renewed, "schedule", "rescheduled"), (&shop, "cancel", "cancelled")]
    {
        assert_eq!(send(client, op).await.expect(200).json()["results"][0]["status"], status);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_declaration_needs_manage_only_if_it_changes_the_queue() {
    let broker = guarded(|_| {}).await;
    let declare = async |client: &Client, queue: &str, options: Value| {
        let body =
            json!({ "queue": queue, "mode": "merge", "labelsFromName": true, "strict": true, "options": options });
        client.configure_reply(&body).await
    };
    let (owner, worker) = (allowed(&broker, &["manage:shop.*"]), allowed(&broker, &["consume:shop.orders/mail"]));
    let options = json!({ "retryLimit": 7, "retentionSeconds": "7d", "retentionEnabled": "auto" });
    assert_eq!(missing(declare(&worker, "shop.orders", json!({})).await), "manage:shop.orders");
    let declared = declare(&owner, "shop.orders", options.clone()).await.expect(200).json();
    for same in [options.clone(), json!({}), json!({ "ordered": true })] {
        assert_eq!(declare(&worker, "shop.orders", same).await.expect(200).json(), declared);
    }
    assert_eq!(missing(declare(&worker, "shop.orders", json!({ "retryLimit": 8 })).await), "manage:shop.orders");
    assert_eq!(missing(worker.configure_reply(&json!({ "queue": "shop.orders" })).await), "manage:shop.orders");
    assert_eq!(
        missing(declare(&allowed(&broker, &["push:other"]), "shop.orders", options).await),
        "manage:shop.orders"
    );
    let trail = admin_of(&broker).get("/api/v1/audit").await.text;
    assert_eq!(trail.matches("POST /api/v1/configure").count(), 1, "{trail}");

    // With another team's label, the queue's messages would reach that team's workers.
    assert_eq!(missing(declare(&owner, "shop.orders", json!({ "namespace": "billing" })).await), "manage:billing.*");
    declare(&owner, "shop.orders", json!({ "task": "urgent" })).await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_creates_no_queue_or_partition_and_learns_of_no_other_group() {
    let broker = guarded(|_| {}).await;
    let (admin, mail) = (admin_of(&broker), allowed(&broker, &["consume:orders/mail*"]));
    let pop = Pop::queue("orders").group("mail");
    assert!(mail.pop(&pop).await.messages.is_empty());
    admin.get("/api/v1/resources/queues/orders").await.expect(404);
    push(&admin, &["orders"]).await.expect(201);
    assert_eq!(mail.pop(&pop).await.messages.len(), 1, "the group was subscribed before the queue existed");

    let pause = |partition: &str| format!("/api/v1/consumer-groups/mail/queues/orders/partitions/{partition}/pause");
    mail.post(&pause("new"), r#"{"delayMs":1}"#).await.expect(404);
    assert_eq!(missing(mail.post(&pause("Default"), "{}").await), "read-write");

    assert_eq!(admin.pop(&Pop::queue("orders").group("billing").all().auto_ack()).await.messages.len(), 1);
    let worker = Pop::queue("orders").group("mail2").all().set("guardStart", true).set("workerAgeMs", 0);
    let refused = mail.pop_reply(&worker).await.expect(409).text;
    assert!(refused.contains("another group") && !refused.contains("billing"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_need_only_the_permission_for_their_job() {
    let broker = guarded(|_| {}).await;
    let run = async |permission: &str, line: &str| {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_regent"));
        let token = signed(Algorithm::HS256, None, &json!({ "roles": [permission] }));
        command.args(line.split(' ')).env("REGENT_URL", broker.address.to_string()).env("REGENT_TOKEN", token);
        let output = command.output().await.unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    // The group subscribes before the queue exists.
    run("consume:orders/mail", "consume orders -g mail --where type=paid --idle 1s").await;
    run("manage:orders", "queue orders --create").await;
    run("push:orders", "push orders 1111111 --header type=placed").await;
    run("push:orders", "push orders 2222222 --header type=paid").await;
    let received = run("consume:orders/mail", "consume orders -g mail --where type=paid -n 1").await;
    assert!(received.contains("2222222"), "{received}");
    run("push:orders", "push orders 3333333 --header type=paid").await;
    assert!(run("consume:orders/mail", "pop orders -g mail").await.contains("3333333"));
    run("consume:orders/mail", "group mail --queue orders --no-filter --yes").await;
    run("consume:orders/mail", "group mail --queue orders --pause --partition Default --for 1s").await;
    for line in ["queue orders", "group mail --queue orders"] {
        assert!(run("manage:orders", line).await.contains("mail"), "{line}");
    }
}

const JOBS: usize = 20;

/// Pushes, pops and acknowledges jobs, each in a new partition. Returns the numbers of all statements, and of lookups of partitions.
async fn statements_of(db: &Database, worker: &Client, acker: &Client, queue: &str) -> (usize, usize) {
    db.execute("SELECT pg_stat_statements_reset()").await;
    for _ in 0..JOBS {
        worker.push_ids(queue, &uuid::Uuid::new_v4().to_string(), ["a"]).await;
        let popped = worker.pop(&Pop::queue(queue).wait_ms(20_000)).await;
        assert!(acker.ack_one("", popped.messages[0].item("completed")).await.success);
    }
    let sql = "SELECT sum(calls)::bigint, coalesce(sum(calls) FILTER (WHERE query ~ '^SELECT p.id, p.queue_id FROM unnest'), 0)::bigint \
               FROM pg_stat_statements";
    let (all, lookups): (i64, i64) = sqlx::query_as(sql).fetch_one(&db.pool).await.unwrap();
    (all as usize, lookups as usize)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checking_adds_no_statement_to_a_push_a_pop_or_a_fast_ack() {
    let server = tokio::task::block_in_place(|| Server::configured("shared_preload_libraries = pg_stat_statements\n"));
    let db = Database::of(&server, "permissions").await;
    db.execute("CREATE EXTENSION pg_stat_statements").await;
    let broker = Broker::tuned(&db.url, |config| {
        require_tokens(config);
        without_statistics(config);
    })
    .await;
    broker.wait_until_booted().await;
    let (wide, narrow) =
        (with_token(&broker, &token_of("w", "read-write")), allowed(&broker, &["push:*", "consume:*"]));
    for (queue, ordered) in [("ordered", true), ("unordered", false)] {
        wide.configure(queue, json!({ "ordered": ordered })).await;
        assert_eq!(statements_of(&db, &wide, &narrow, queue).await.1, JOBS, "no restricted pop has cached these");
        // Background tasks add statements to either side, so one good round decides.
        let mut rounds: Vec<[(usize, usize); 2]> = Vec::new();
        while rounds.last().is_none_or(|[by_role, by_permission]| by_permission.0 > by_role.0 + JOBS / 2) {
            assert!(rounds.len() < 6, "{queue}: {rounds:?}");
            let by_role = statements_of(&db, &wide, &wide, queue).await;
            let by_permission = statements_of(&db, &narrow, &narrow, queue).await;
            assert_eq!((by_role.1, by_permission.1), (0, 0));
            rounds.push([by_role, by_permission]);
        }
        println!("{queue}: {rounds:?}");
    }
}
