//! What new code must also do somewhere else. Each failure says what is missing.

use std::sync::LazyLock;

use regex::Regex;

use super::{Source, check, holds, root, sources};

/// The files whose tasks keep no row ids, or pin themselves (`src/pinning.rs`).
const SPAWNERS: &str =
    "ack/undelivered.rs concurrency/batcher.rs concurrency/long_work.rs push/hand_over.rs ready/mod.rs
    ready/waiters/keyed.rs transfer/export.rs";

/// The stored times that `store/clock` does not name. They are history, or the code that reads them allows for a wrong clock.
const UNREPAIRED_TIMES: &str = "
    queues:paused_at,options_removed_at log_segments:created_at log_txns:created_at
    log_consumers:handed_at,next_due,due_marks,rate_at lease_acks:acked_at queue_subscriptions:subscribed_at,seen_at
    deliveries:first_at scan_marks:full_scan_at group_allowances:refilled_at
    dead_letters:message_created_at,failed_at letter_jobs:after_at,ended_at staged_messages:staged_at
    timer_counts:counted_at staged_acks:not_before staged_letters:created_at stream_queries:created_at
    stream_state:updated_at stream_shards:updated_at stream_removals:dropped_at queue_usage:measured_at,counts_from
    group_uses:used_at,checked_at retention_rechecks:after_at empty_partitions:look_at retention_history:at
    erasures:history_from brokers:uses_reported_at,serving_since system_state:updated_at loop_leases:walked_at
    turns:taken_at undrained_spools:written_until,needed_at spool_hashes:created_at audit_trail:at
    imports:changed_at import_parts:stored_at import_staged:deliver_at,delayed_at tenant_arrivals:arrived_at
    stats:oldest_pending_at,last_write_at,computed_at,check_at,deliverable_since
    group_stats:counted_at,delivered_at,oldest_at,deliverable_at,waiting_at,waiting_job_at,released_at
    censuses:due_at,counted_at,full_pass_at,reuse_until,reuse_after,rests_until problems:since unread_expiries:first_at,last_at
    queue_minutes:bucket group_minutes:bucket lag_minutes:bucket broker_minutes:bucket traces:created_at
    trace_names:created_at trace_totals:last_seen message_events:at,expires_at migrations:installed_on
    meta:created_at";

/// A misspelt name must not widen a deletion, so such a route refuses every name that it does not declare.
fn unmarked_deletions(source: &Source) -> Vec<String> {
    static DELETES: LazyLock<Regex> = LazyLock::new(|| {
        let by_path = r#"[^"]*/(seek|pause|resume|replay|retry|dead-letter)""#;
        let by_summary = r#"[^"]*" \w+ \w+ "[^"]*\b(?i:delete|cancel|erase|purge|remove)"#;
        Regex::new(&format!(r#"^(post|put) "/(api|streams)/({by_path}|{by_summary})"#)).unwrap()
    });
    let routes = source.text.split("route!(").filter(|_| source.under("src/http/"));
    let unmarked = routes.filter(|route| DELETES.is_match(route) && !route.contains(".deletes"));
    let first_line = |route: &str| route.lines().next().unwrap_or_default().to_owned();
    unmarked.map(|route| format!("{}: mark with `.deletes()`: {}", source.path, first_line(route))).collect()
}

/// After a failover, PostgreSQL can reuse the ids of lost rows, and a plain task would go on with the old ones.
fn unpinned_tasks(source: &Source) -> Vec<String> {
    let Some(path) = source.path.strip_prefix("src/broker/") else { return Vec::new() };
    if source.is_test() || SPAWNERS.split_whitespace().any(|known| known == path) {
        return Vec::new();
    }
    let is_unpinned = |line: &str| {
        holds(line, "tokio::spawn(") && !line.contains("Detached::new") && !line.contains("pinning::scope")
    };
    let why = "run a subtask with `Detached::new`, and a loop that keeps row ids with `run_pinned`";
    let lines = source.code().into_iter().filter(|(_, line)| is_unpinned(line));
    lines.map(|(n, _)| format!("{}:{n}: {why}", source.path)).collect()
}

/// The time columns of `schema` that neither the code in `repairs` nor [`UNREPAIRED_TIMES`] names.
fn unconsidered_times(schema: &str, repairs: &str) -> Vec<String> {
    let tables = Regex::new(r"(?s)TABLE queen\.(\w+) \((.*?)\n\)").unwrap();
    let times = Regex::new(r"(?m)^\s+(\w+)\s+timestamp").unwrap();
    let is_named = |name: &str| repairs.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == name);
    let mut found = Vec::new();
    for (_, [table, columns]) in tables.captures_iter(schema).map(|table| table.extract()) {
        let exempt = UNREPAIRED_TIMES.split_whitespace().find_map(|entry| entry.strip_prefix(table)?.strip_prefix(':'));
        for (_, [column]) in times.captures_iter(columns).map(|column| column.extract()) {
            if !(is_named(table) && is_named(column)
                || exempt.is_some_and(|list| list.split(',').any(|it| it == column)))
            {
                found.push(format!("{table}.{column}"));
            }
        }
    }
    found
}

#[test]
fn routes_that_delete_are_marked() {
    check(unmarked_deletions);
    let route = r#"route!(post "/api/v1/things/drop" Admin Tenant "Delete the things" => drop)"#;
    assert_eq!(unmarked_deletions(&Source::planted("src/http/a.rs", route)).len(), 1);
    assert_eq!(unmarked_deletions(&Source::planted("src/http/a.rs", &format!("{route}.deletes()"))).len(), 0);
}

#[test]
fn tasks_are_pinned_to_a_generation() {
    check(unpinned_tasks);
    assert_eq!(unpinned_tasks(&Source::planted("src/broker/a.rs", "tokio::spawn(work);")).len(), 1);
    assert_eq!(unpinned_tasks(&Source::planted("src/broker/a.rs", "tokio::spawn(Detached::new(work));")).len(), 0);
}

#[test]
fn every_stored_time_is_repaired_or_exempt() {
    let schema = std::fs::read_to_string(root().join("docs/reference/schema.sql")).unwrap();
    let mut repairs: String =
        sources().into_iter().filter(|source| source.under("src/store/clock/")).map(|source| source.text).collect();
    for folder in ["functions", "sql"] {
        for file in std::fs::read_dir(root().join("src/store/clock").join(folder)).into_iter().flatten() {
            repairs += &std::fs::read_to_string(file.unwrap().path()).unwrap();
        }
    }
    let why = "for a new deadline, also store when its row was written, and repair both in src/store/clock";
    assert_eq!(unconsidered_times(&schema, &repairs), Vec::<String>::new(), "{why}");
    let planted = "CREATE TABLE queen.alarms (\n    rings_at timestamptz\n)";
    assert_eq!(unconsidered_times(planted, &repairs), ["alarms.rings_at"]);
}
