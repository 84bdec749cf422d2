//! The plans that PostgreSQL chose for a broker's statements, by `auto_explain` (of PostgreSQL's contrib): none may come
//! into a table but by a key, whatever statistics said when it was made, and none may have a choice of indexes.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::Value;

use super::accepts;
use super::load::{load, load_requests, load_state, load_streams};
use super::rivals::Indexes;
use crate::harness::{Broker, Database, Road, Server};

/// Begins an entry of the server's log: who connected where.
const ENTRY: &str = "entry of %a in %d: ";

/// Tables that hold a handful of rows however large the rest is.
const SMALL: [&str; 12] = [
    "brokers",
    "clock",
    "consumer_reports",
    "label_subscriptions",
    "lifetime",
    "loop_leases",
    "meta",
    "removals",
    "spools",
    "staged_letters",
    "system_state",
    "tenant_states",
];

/// What the load must have made the broker say: by a piece of the text. A statement that nobody sends proves nothing.
const HOT: &[(&str, &str)] = &[
    ("reading keys", "nextval('queen.kv_versions')"),
    ("writing keys", "INSERT INTO queen.kv "),
    ("updating keys", "cardinality($1) FROM changed"),
    ("paging keys", "count(*) OVER () AS found"),
    ("purging keys", "expired AS MATERIALIZED"),
    ("counting keys", "max(ARRAY[ns, key])"),
    ("what is overdue", "AS timers_seconds"),
    ("locking timers", "LEFT JOIN locked l ON true"),
    ("writing timers", "INSERT INTO queen.timers"),
    ("due timers", "ORDER BY nth, fire_at"),
    ("taking timers", "SET message_id = f.next_id"),
    ("applying staged timers", "DISTINCT ON (tenant, queue, key) writer, id"),
    ("listing timers", "AS header_bytes"),
    ("deleting timers", "USING gone g"),
    ("reading stream shards", "AS named (key)"),
    ("writing stream state", "INSERT INTO queen.stream_state"),
    ("claiming idle partitions", "batch_end = c.committed"),
    ("removing stream state", "DELETE FROM queen.stream_state WHERE ctid"),
    ("locking partitions", "FOR NO KEY UPDATE OF p"),
    ("making partitions", "INSERT INTO queen.log_partitions AS p"),
    ("deduplication", "queen.log_txns t"),
    ("storing segments", "INSERT INTO queen.log_segments"),
    ("guarded push", "WITH guarded AS"),
    ("reading partitions for a push", "AS has_hashes"),
    ("guarded push to new partitions", "width_bucket(c.id, ids)"),
    ("shared append", "AS other_hashes"),
    ("hand-over", "committed + counts[nth] AS batch_end"),
    ("hand-over of several partitions", "unnest(listed_nths)"),
    ("guarded claim", "u.last_offset > c.batch_end"),
    ("guarded claim of a wide pop", "shares AS MATERIALIZED"),
    ("claiming", "queen.plan_claim"),
    ("first claim", "placed AS MATERIALIZED"),
    ("reading", "frames FROM"),
    ("paging partitions", "array_agg(p.id ORDER BY p.name) FILTER"),
    ("first partitions of many queues", "queen.ascending_page(u.queue_id"),
    ("registering groups", "unregistered AS MATERIALIZED"),
    ("subscribing to a missing queue", "INSERT INTO queen.queue_subscriptions"),
    ("labels", "namespace = $2"),
    ("changed labels", "labelled_by"),
    ("acks by position", "SET committed = c.batch_end"),
    ("acks by hash", "low.lo, span.hi"),
    ("transactions", "pg_current_xact_id()::text FROM queen.write_cursors"),
    ("extending a lease", "extended AS"),
    ("due queues", "FROM queen.retention_queues WHERE kind = $1"),
    ("due lists", "l.before < $3"),
    ("taking lists", "FOR UPDATE OF l SKIP LOCKED"),
    ("deleting segments", "DELETE FROM queen.log_segments"),
    ("deleting hashes", "DELETE FROM queen.log_txns"),
    ("rescheduling queues", "UPDATE queen.retention_queues r SET check_at = coalesce"),
    ("removing partitions", "IS NULL AND (SELECT 1 FROM queen.dead_letters"),
    ("counting deliverable messages", "p.last_offset - d.done AS messages"),
    ("seek", "queen.seek_target("),
    ("statistics", "INSERT INTO queen.stats"),
    ("sampling lag", "INSERT INTO queen.lag_minutes"),
    ("looking for staged messages", "queen.poll_staged("),
    ("taking staged messages", "DELETE FROM queen.staged_messages"),
    ("taking staged acks", "DELETE FROM queen.staged_acks"),
    ("the survey", "AS has_retention_work"),
];

/// A broker's statements whose plan shows a fault, with the fault.
type Faults = BTreeMap<String, BTreeSet<String>>;

struct Plans {
    indexes: Indexes,
    faults: Faults,
    statements: BTreeSet<String>,
}

impl Plans {
    fn take(&mut self, log: &str, database: &str) {
        let (entries, mut seen) = (log.split("\nentry of ").collect::<Vec<_>>(), HashSet::new());
        for (entry, next) in entries.iter().zip(&entries[1..]) {
            let Some((application, text)) = entry.split_once(&format!(" in {database}: LOG:")) else { continue };
            // Of the test's own statements, only those within Regent's functions count.
            if application != "regent" && !(next.contains("CONTEXT:") && next.contains("function queen.")) {
                continue;
            }
            let Some((_, plan)) = text.split_once("plan:\n").filter(|(_, plan)| seen.insert(*plan)) else { continue };
            let plan: Value = serde_json::from_str(plan).unwrap_or_else(|error| panic!("{error}: {plan}"));
            let statement = plan["Query Text"].as_str().unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
            self.look(&plan["Plan"], &statement);
            self.statements.insert(statement);
        }
    }

    fn look(&mut self, node: &Value, statement: &str) {
        let text = |key: &str| node[key].as_str().unwrap_or_default();
        let children = || node["Plans"].as_array().into_iter().flatten();
        let (kind, table, index) = (text("Node Type"), text("Relation Name"), text("Index Name"));
        let is_small = is_small(table);
        let fault = match kind {
            "Tid Range Scan" if is_one_address(text("TID Cond")) => None,
            "Seq Scan" | "Tid Range Scan" if !is_small => Some(format!("{kind} on {table}")),
            "Index Scan" | "Index Only Scan" if !is_small && !self.enters(node) => {
                Some(format!("{kind} of all of {index}: {}", text("Index Cond")))
            }
            "Hash Join" | "Merge Join" | "Bitmap Heap Scan" => Some(format!("{kind} {table}")),
            // A table that is compared with the other side row by row was not entered by what they share.
            "Nested Loop" if node["Join Filter"].is_string() && children().nth(1).is_some_and(is_scan_of_much) => {
                Some(format!("{kind}, compared only afterwards: {}", text("Join Filter")))
            }
            _ => None,
        };
        let choices = if is_small { Vec::new() } else { self.indexes.choices(node) };
        for fault in fault.into_iter().chain(choices).filter(|fault| !accepts(statement, fault)) {
            self.faults.entry(statement.to_owned()).or_default().insert(fault);
        }
        for child in children() {
            self.look(child, statement);
        }
    }

    /// Whether an index is entered by the column, or the expression, that it begins with.
    fn enters(&self, scan: &Value) -> bool {
        let condition = scan["Index Cond"].as_str().unwrap_or_default();
        let index = scan["Index Name"].as_str().unwrap();
        let leading = self.indexes.first_key(index);
        let is_word = condition.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == leading);
        // A tenant may have all keys and timers there are: its id alone finds none.
        if ["kv_by_key", "timers_by_key"].contains(&index) {
            return is_word && (condition.contains("key") || condition.contains("(queue "));
        }
        is_word || leading.contains(['(', ' ']) && condition.contains(leading)
    }
}

/// Background tasks read PostgreSQL's catalog now and then.
pub(super) fn is_small(table: &str) -> bool {
    SMALL.contains(&table) || table.starts_with("pg_")
}

/// Whether the condition of a range scan has the same lower and upper bound (`store/row_addresses.rs`).
fn is_one_address(condition: &str) -> bool {
    let bounds = condition.strip_circumfix("((ctid >= ", "))");
    bounds.and_then(|bounds| bounds.split_once(") AND (ctid <= ")).is_some_and(|(lower, upper)| lower == upper)
}

#[test]
fn a_range_scan_counts_as_a_lookup_only_if_both_bounds_are_the_same() {
    assert!(is_one_address("((ctid >= u.place) AND (ctid <= u.place))"));
    for wider in [
        "((ctid >= u.place) AND (ctid <= u.other))",
        "((ctid >= '(0,1)'::tid) AND (ctid <= '(9,1)'::tid))",
        "(ctid >= u.place)",
        "(ctid <= u.place)",
        "",
    ] {
        assert!(!is_one_address(wider), "{wider}");
    }
}

fn is_scan_of_much(node: &Value) -> bool {
    match node["Node Type"].as_str().unwrap() {
        "Materialize" | "Memoize" => is_scan_of_much(&node["Plans"][0]),
        "Seq Scan" | "Index Scan" | "Index Only Scan" => !is_small(node["Relation Name"].as_str().unwrap()),
        _ => false,
    }
}

/// Plans of tables that nobody has analysed, of tables that were empty when somebody did, and of small ones: no kind of
/// connection may have one that reads a table, or an index, from one end to the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_statement_enters_its_tables_by_the_one_index_that_fits() {
    let settings = format!("log_line_prefix = '{ENTRY}'\nmax_connections = 60\nshared_buffers = 32MB\n");
    let server = tokio::task::spawn_blocking(move || Server::configured(&settings)).await.unwrap();
    let mut plans = Plans { indexes: Indexes::default(), faults: BTreeMap::new(), statements: BTreeSet::new() };
    for (name, analysed) in [("never_analysed", false), ("analysed_empty", true)] {
        let db = Database::of(&server, name).await;
        let loaded = sqlx::query("LOAD 'auto_explain'").execute(&db.pool).await;
        loaded.expect("this test needs auto_explain of PostgreSQL's contrib modules (Debian: in postgresql-15)");
        Broker::start(&db.url, Road::Fused).await.stop().await;
        if analysed {
            db.execute("VACUUM ANALYZE").await;
        }
        for (setting, value) in [
            ("auto_explain.log_min_duration", "0"),
            ("auto_explain.log_nested_statements", "on"),
            ("auto_explain.log_format", "json"),
            // A session that began before the other settings would log its plans as text.
            ("session_preload_libraries", "auto_explain"),
        ] {
            let sql = format!("ALTER DATABASE {name} SET {setting} = '{value}'");
            sqlx::query(sqlx::AssertSqlSafe(sql)).execute(&db.pool).await.unwrap();
        }
        // The settings apply only to new sessions.
        for _ in 0..db.pool.size() {
            db.pool.acquire().await.unwrap().close().await.unwrap();
        }
        for ns in &["ns", "again"][..1 + usize::from(analysed)] {
            let broker = Broker::tuned(&db.url, |config| {
                config.retention.interval_ms = 40;
                config.statistics.stats_interval_ms = 200;
                config.statistics.metrics_flush_ms = 200;
                config.state.keys.expire_every_ms = 100;
                config.pop.segment_cache_mib_max = 0;
                config.authentication.tenancy_header = true;
            })
            .await;
            load(&broker, &db, ns).await;
            load_state(&broker, &db, ns).await;
            load_streams(&broker, ns).await;
            if *ns == "ns" {
                load_requests(&broker, &db, ns).await;
            }
            broker.stop().await;
            db.execute("VACUUM ANALYZE").await;
        }
        plans.indexes = Indexes::of(&db).await;
        plans.take(&server.log(), name);
    }
    let unsaid: Vec<_> = HOT.iter().filter(|(_, piece)| !plans.statements.iter().any(|s| s.contains(piece))).collect();
    assert!(unsaid.is_empty(), "{unsaid:?} of {} statements", plans.statements.len());
    assert!(plans.faults.is_empty(), "{:#?}", plans.faults);
}
