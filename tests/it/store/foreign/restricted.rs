//! A broker whose role has only the privileges that `docs/operate/database.md` lists.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use regex::Regex;
use serde_json::json;

use super::{new_role, run, texts};
use crate::harness::{Broker, Database, PATIENCE, Pop, empty_database, eventually_some, migrate};

/// A migrated database in which a function can be called by other roles only if a migration grants that.
async fn without_default_privileges() -> Database {
    let db = empty_database().await;
    run(&db, "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC").await;
    migrate(&db.own_url).await;
    db
}

/// The text of the broker's own statements, without comments and the source of the database's functions.
fn statements() -> String {
    let mut paths: Vec<PathBuf> = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src/store")];
    let mut text = String::new();
    while let Some(path) = paths.pop() {
        if path.is_file() {
            let source = std::fs::read_to_string(path).unwrap();
            text.extend(source.lines().filter(|line| !line.trim_start().starts_with("//")));
        } else if !path.ends_with("functions") {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        }
    }
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_function_that_the_broker_reaches_is_granted() {
    let db = without_default_privileges().await;
    let call = Regex::new(r"queen\.(\w+)\(").unwrap();
    let (mut callers, mut reached) = (vec![statements()], BTreeSet::new());
    let in_schema = "FROM pg_proc WHERE pronamespace = 'queen'::regnamespace";
    while let Some(caller) = callers.pop() {
        for name in call.captures_iter(&caller).map(|found| found[1].to_owned()) {
            // A function that runs as its owner needs no privilege of the broker for its own calls.
            let bodies = format!("SELECT pg_get_functiondef(oid) {in_schema} AND proname = '{name}' AND NOT prosecdef");
            if reached.insert(name) {
                callers.extend(texts(&db, &bodies).await);
            }
        }
    }
    assert!(reached.contains("admit_suspect") && reached.contains("visit_partition"), "{reached:?}");
    let denied = format!("SELECT proname::text {in_schema} AND NOT has_function_privilege('public', oid, 'EXECUTE')");
    let denied: Vec<String> = texts(&db, &denied).await.into_iter().filter(|name| reached.contains(name)).collect();
    assert_eq!(denied, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restricted_broker_delivers_a_message_again_under_max_deliveries() {
    let db = without_default_privileges().await;
    let (role, url) = new_role(&db).await;
    let grants = format!(
        "GRANT USAGE ON SCHEMA queen TO {role};
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA queen TO {role};
         GRANT USAGE, SELECT, UPDATE ON ALL SEQUENCES IN SCHEMA queen TO {role}"
    );
    run(&db, &grants).await;
    let broker = Broker::tuned(&url, |config| config.postgres.apply_schema = false).await;
    for (queue, ordered) in [("events", true), ("jobs", false)] {
        broker.configure(queue, json!({ "ordered": ordered, "maxDeliveries": 3, "leaseTime": 1 })).await;
        broker.push_ids(queue, "p", ["m"]).await;
        let pop = Pop::queue(queue).group("g").all();
        for _ in 0..2 {
            let delivered = async || Some(broker.pop(&pop).await).filter(|popped| !popped.is_empty());
            assert_eq!(eventually_some(PATIENCE, delivered).await.ids(), ["m"], "{queue}");
        }
    }
}
