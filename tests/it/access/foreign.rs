//! Every route with the names and ids of another tenant (I14). `requests.txt` is the table; a route without a row there fails.

use std::sync::LazyLock;

use regent::http::access::{Access, Scope};
use regent::http::routes::Route;
use regent::http::table;
use regex::Regex;
use serde_json::json;
use uuid::Uuid;

use super::{bind_tenants, newcomer, token_in, with_token};
use crate::harness::{Client, Database, Pop, Reply, Road, TestBroker};

/// Stands in whatever a tenant has that no request names.
pub(super) const PRIVATE: &str = "confidential";
/// Stands in what applications store.
pub(super) const CONTENT: &str = "confidential-content";

/// A row of the table.
pub(super) struct Row {
    pub route: &'static Route,
    pub target: &'static str,
    pub body: &'static str,
}

/// The route that serves a request.
pub(crate) fn route_of(method: &str, target: &str) -> &'static Route {
    let path: Vec<&str> = target.split('?').next().unwrap().split('/').collect();
    let fits = |route: &&Route| {
        let parts = || route.path.split('/');
        route.method.into_str() == method
            && parts().count() == path.len()
            && parts().zip(&path).all(|(part, given)| part == *given || part.starts_with('{'))
    };
    let route = table::all().filter(fits).min_by_key(|route| route.path.matches('{').count());
    route.unwrap_or_else(|| panic!("no route for {method} {target}"))
}

pub(super) fn rows() -> Vec<Row> {
    let row = |line: &'static str| {
        let mut words = line.splitn(3, ' ');
        let [method, target, body] = [(); 3].map(|()| words.next().unwrap_or_default());
        Row { route: route_of(method, target), target, body }
    };
    include_str!("requests.txt").lines().skip(1).map(row).collect()
}

/// One of everything that a tenant can have, by the words that stand for them in the table.
pub(super) struct Things(Vec<(&'static str, String)>);

impl Things {
    /// Makes them; names end in `mark`.
    pub async fn of(owner: &Client, mark: &str) -> Things {
        let [queue, group, dead, leased] = ["queue", "group", "dead", "leased"].map(|name| format!("{name}-{mark}"));
        owner.configure(&queue, json!({ "namespace": queue, "task": PRIVATE, "leaseTime": 7200 })).await;
        let item = |id| json!({ "queue": queue, "partition": "p", "transactionId": id, "payload": CONTENT });
        owner.push(json!([item(&dead), item(&leased)])).await;
        let pop = Pop::partition(&queue, "p").group(&group).all().batch(1);
        let mut given_up = owner.pop(&pop).await.messages[0].item("dlq");
        given_up["error"] = format!("{CONTENT} {mark}").into();
        assert!(owner.ack_one(&group, given_up).await.dlq);
        let popped = owner.pop(&pop).await;
        let trace = json!({ "transactionId": dead, "partitionId": popped.partition_id, "data": CONTENT, "traceNames": [queue] });
        owner.post_json("/api/v1/traces", &trace).await.expect(201);
        let payload = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, json!(CONTENT).to_string());
        for (target, operation) in [
            ("/api/v1/kv", json!({ "op": "put", "ns": queue, "key": "k", "value": CONTENT, "ttlSeconds": 7200 })),
            ("/api/v1/locks", json!({ "op": "acquire", "name": queue, "ttlSeconds": 3600, "owner": PRIVATE })),
            (
                "/api/v1/timers",
                json!({ "op": "schedule", "queue": queue, "timerKey": "k", "delayMs": 9_000_000, "txn": PRIVATE, "payload": payload }),
            ),
        ] {
            owner.post_json(target, &json!({ "operations": [operation] })).await.expect(200);
        }
        let query = json!({ "name": queue, "source_queue": queue, "sink_queue": PRIVATE, "config_hash": "h" });
        let stream = owner.post_json("/streams/v1/queries", &query).await.expect(200).json()["query_id"].take();
        let cycle = json!({ "query_id": stream, "partition_id": popped.partition_id,
                            "state_ops": [{ "type": "upsert", "key": "k", "value": CONTENT }] });
        owner.post_json("/streams/v1/cycle", &cycle).await.expect(200);
        let told = async |target, at| owner.get(target).await.json().pointer(at).unwrap().as_str().unwrap().to_owned();
        owner.post("/api/v1/dlq/delete", r#"{"text":"matches nothing"}"#).await.expect(202);
        let header = rows().into_iter().find(|row| row.target == "/api/v1/imports").unwrap().body;
        let import = owner.post("/api/v1/imports", header).await.expect(200).json()["id"].take();
        Things(vec![
            ("$import", import.as_str().unwrap().to_owned()),
            ("$job", told("/api/v1/dlq/jobs", "/jobs/0/id").await),
            ("$letter", told("/api/v1/dlq", "/messages/0/id").await),
            ("$cause", told("/api/v1/dlq/causes", "/causes/0/key").await),
            ("$stream", stream.as_str().unwrap().to_owned()),
            ("$queue", queue),
            ("$group", group),
            ("$dead", dead),
            ("$leased", leased),
            ("$partition", popped.partition_id),
            ("$lease", popped.lease_id),
        ])
    }

    /// Names of the same length and ids that this database has made, of nothing.
    pub async fn missing(broker: &Client) -> Things {
        let owner = newcomer(broker);
        let mut things = Things::of(&owner, "gone").await;
        owner.delete_queue("queue-gone").await;
        things.0.iter_mut().for_each(|(_, name)| *name = name.replace("gone", "none"));
        things
    }

    pub fn fill(&self, text: &str) -> String {
        self.0.iter().fold(text.to_owned(), |text, (word, name)| text.replace(word, name))
    }

    pub async fn ask(&self, client: &Client, row: &Row) -> Reply {
        let (method, body) = (row.route.method.into_str().parse().unwrap(), self.fill(row.body));
        client.try_send(method, &self.fill(row.target), (!body.is_empty()).then(|| body.into())).await.unwrap()
    }

    /// An answer without what the request named, and without what is another in each answer.
    pub fn blank(&self, request: &str, answer: &str) -> String {
        static CHANGING: LazyLock<Regex> = LazyLock::new(|| {
            Regex::new(r#"[0-9a-f]{8}-[0-9a-f-]{27}|[0-9]{4}-[0-9-]{5}T[0-9:.]+|"(version|token|expect)":[0-9]+|"(accessKeyId|secretAccessKey)":"[\w-]+"#)
                .unwrap()
        });
        let named = self.0.iter().filter(|(word, _)| request.contains(word));
        CHANGING.replace_all(&named.fold(answer.to_owned(), |text, (word, name)| text.replace(name, word)), "…").into()
    }

    /// Whether a blanked answer holds something of these.
    pub fn show_in(&self, answer: &str) -> bool {
        answer.contains(PRIVATE) || self.0.iter().any(|(_, name)| answer.contains(name))
    }
}

/// The rows of a tenant, as text.
pub(super) async fn stored(db: &Database, tenant: Uuid) -> Vec<String> {
    let all = "WITH q AS (SELECT * FROM queen.queues WHERE tenant = $1), \
                 p AS (SELECT id, last_offset FROM queen.log_partitions WHERE queue_id IN (SELECT id FROM q)) \
               SELECT q::text FROM q UNION SELECT p::text FROM p \
               UNION SELECT r::text FROM queen.consumer_groups r WHERE queue_id IN (SELECT id FROM q) \
               UNION SELECT r::text FROM queen.log_consumers r WHERE partition_id IN (SELECT id FROM p) \
               UNION SELECT r::text FROM queen.dead_letters r WHERE partition_id IN (SELECT id FROM p) \
               UNION SELECT r::text FROM queen.traces r WHERE partition_id IN (SELECT id FROM p) \
               UNION SELECT r::text FROM queen.stream_queries r WHERE tenant = $1 \
               UNION SELECT r::text FROM queen.stream_state r WHERE partition_id IN (SELECT id FROM p) \
               UNION SELECT r::text FROM queen.kv r WHERE tenant = $1 \
               UNION SELECT r::text FROM queen.timers r WHERE tenant = $1 ORDER BY 1";
    sqlx::query_scalar(all).bind(tenant).fetch_all(&db.pool).await.unwrap()
}

#[test]
fn every_route_of_a_tenant_has_a_row() {
    let rows = rows();
    let has_row =
        |route: &Route| rows.iter().any(|row| (row.route.method, row.route.path) == (route.method, route.path));
    let without = table::all().filter(|route| route.scope == Scope::Tenant && !has_row(route));
    let without: Vec<_> = without.map(|route| (route.method.into_str(), route.path)).collect();
    assert!(without.is_empty(), "tests/it/access/requests.txt needs a row for {without:?}");
}

/// A row that is refused whoever sends it would prove nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_row_works_for_the_owner() {
    let broker = TestBroker::tuned(Road::Fused, bind_tenants).await;
    let mut wrong = Vec::new();
    for rows in rows().split_inclusive(|row| row.route.access > Access::ReadOnly) {
        let owner = newcomer(&broker);
        let things = Things::of(&owner, "mine").await;
        for row in rows {
            let Reply { status, text, .. } = things.ask(&owner, row).await;
            if status >= 300 || text.contains(r#""success":false"#) {
                wrong.push(format!("{}: {status} {text:.300}", row.target));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_anothers_answers_as_what_is_nobodys_and_stays_as_it_is() {
    let broker = TestBroker::tuned(Road::Fused, |config| {
        bind_tenants(config);
        config.statistics.metrics_flush_ms = 100;
    })
    .await;
    // What a handler that forgets the tenant would show is the default one's.
    let (tenant, rows) = (regent::ids::TenantId::DEFAULT.0, rows());
    let missing = Things::missing(&broker).await;
    let empty = TestBroker::tuned(Road::Fused, bind_tenants).await;
    let owner = with_token(&broker, &token_in(tenant, "admin"));
    let foreign = Things::of(&owner, "hers").await;
    with_token(&broker, &token_in("*", "admin")).post("/api/v1/stats/refresh", "").await.expect(200);
    let (before, mut wrong) = (stored(&broker.db, tenant).await, Vec::new());
    for row in &rows {
        if row.route.access == Access::ReadOnly {
            // Whatever the broker remembers of answers is the owner's now.
            foreign.ask(&owner, row).await;
        }
        let ask = async |things: &Things, broker: &Client| {
            let reply = things.ask(&newcomer(broker), row).await;
            let text = things.blank(&[row.target, row.body].concat(), &reply.text);
            assert!(!foreign.show_in(&text), "{}: {text}", row.target);
            // A page shows what was found out in time.
            (reply.status, if row.route.is_page { String::new() } else { text })
        };
        // The third tells counts that take in other tenants.
        let told = [ask(&foreign, &broker).await, ask(&missing, &broker).await, ask(&missing, &empty).await];
        if told[0] != told[1] || told[0] != told[2] {
            wrong.push((row.target, told));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!(stored(&broker.db, tenant).await, before);
    for route in table::all().filter(|route| route.scope == Scope::Cell && route.access != Access::Public) {
        let reply = foreign.ask(&owner, &Row { route, target: route.path, body: "" }).await;
        assert_eq!(reply.status, 403, "{} is for operators", route.path);
    }
}

/// Whose a partition is cannot be found out: it is nobody's, although the ack itself would work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ownership_is_denied_while_the_database_fails() {
    let broker = TestBroker::tuned(Road::Fused, bind_tenants).await;
    let owner = newcomer(&broker);
    owner.push_ids("q", "p", ["a"]).await;
    let item = owner.pop(&Pop::queue("q")).await.messages[0].item("completed");
    broker.db.execute("ALTER TABLE queen.queues RENAME tenant TO away").await;
    let refused = newcomer(&broker).ack_one("", item.clone()).await;
    broker.db.execute("ALTER TABLE queen.queues RENAME away TO tenant").await;
    assert_eq!(refused.error.as_deref(), Some("partition not owned by tenant"));
    let own = owner.ack_one("", item).await;
    assert!(own.success && !own.noop, "{own:?}");
}
