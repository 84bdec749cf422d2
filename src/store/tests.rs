//! Checks that the `.sql` files agree with each other, and with the SQL fragments that other statements share.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::catalog::columns::{clear_finished_attempt, partition_created_at};
use super::catalog::new_rows::{insert_cursors, insert_partitions};
use super::cursors::acks::advances::{OnLocked, advance_sql};
use super::messages::guarded::Append;
use super::messages::hashes::first_since;
use super::statement::{compact, variant};

/// The text of every `.sql` file, by its name without the extension.
fn files() -> BTreeMap<String, String> {
    let store = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/store");
    let entries = [".", "cursors/acks", "cursors/claims", "messages"]
        .map(|module| store.join(module).join("sql").read_dir().unwrap());
    let paths = entries.into_iter().flatten().map(|entry| entry.unwrap().path());
    paths
        .map(|path| (path.file_stem().unwrap().display().to_string(), std::fs::read_to_string(path).unwrap()))
        .collect()
}

/// Asserts that each file contains the fragment, in which `…` stands for any text.
#[track_caller]
fn assert_copied(names: &[&str], fragment: &str) {
    let files = files();
    for name in names {
        let sql = compact(&files[*name]);
        let mut rest = sql.as_str();
        for part in fragment.split('…').map(compact) {
            rest = rest.split_once(&part).unwrap_or_else(|| panic!("{name}.sql lacks: {part}")).1;
        }
    }
}

/// The part of a file that starts with `from` and ends before `until`.
fn section(name: &str, from: &str, until: &str) -> String {
    let sql = compact(&files()[name]);
    let rest = &sql[sql.find(from).unwrap()..];
    rest[..rest.find(until).unwrap()].to_owned()
}

/// The numbers of the parameters that occur in the text.
fn parameters(text: &str) -> BTreeSet<String> {
    text.split('$').skip(1).map(|rest| rest.chars().take_while(char::is_ascii_digit).collect()).collect()
}

#[test]
fn compacting_removes_comments_and_indentation() {
    assert_eq!(
        compact("-- It's $1.\nWITH a AS (\n  SELECT 1 - -1 -- two\n) TABLE a\n"),
        "WITH a AS (SELECT 1 - -1) TABLE a"
    );
}

#[test]
fn every_header_names_all_parameters() {
    for (name, sql) in files() {
        let header: String = sql.lines().take_while(|line| line.starts_with("--")).collect();
        assert_eq!(parameters(&header), parameters(&compact(&sql)), "{name}.sql");
    }
}

#[test]
fn copies_of_shared_fragments_are_current() {
    assert_copied(&["first_claim"], insert_cursors!("taken", "…", "…"));
    assert_copied(&["append", "create_partitions"], insert_partitions!("wanted", "…", "…"));
    assert_copied(&["insert_segments", "append"], partition_created_at!());
    assert_copied(&["advance"], clear_finished_attempt!("c.batch_end"));
    assert_copied(&["read_partitions"], first_since!("u.since"));
}

#[test]
fn the_reads_of_cursors_agree() {
    let of_span = |from, until| section("read_span", from, until).replace("now.at", "…");
    assert_copied(&["read_cursors", "lock_positions"], &of_span("c.group_id", " FROM"));
    assert_copied(&["read_cursors"], &of_span("SELECT greatest(c.committed + 1", "u.lease_id"));
}

#[test]
fn a_hand_over_leases_like_a_guarded_claim() {
    let lease = section("claim_guarded", "UPDATE", "\\if");
    let lease = lease.replace("least(u.last_offset, c.committed + u.messages_max)", "u.batch_end");
    let group = section("claim_guarded", "WHERE u.group_id", "OFFSET").replace("$2", "$16");
    let cursor = section("claim_guarded", "WHERE c.ctid", "AND c.committed");
    assert_copied(&["append"], &format!("{lease}…{group}…{cursor}"));
}

#[test]
fn all_claims_list_their_partitions_alike() {
    let insert = section("claim", "INSERT INTO queen.leases", "SELECT ord").replace("FROM leased", "FROM …");
    assert_copied(&["claim_guarded", "first_claim"], &insert);
}

#[test]
fn a_variant_keeps_the_lines_whose_conditions_hold() {
    let sql = "1\n\\if :a\n2\n  \\if :b\n3\n  \\else\n4\n  \\endif\n\\else\n5\n\\endif\n6";
    let kept = |a, b| compact(&variant(sql, &[("a", a), ("b", b)]));
    assert_eq!([kept(true, true), kept(true, false)], ["1 2 3 6", "1 2 4 6"]);
    assert_eq!([kept(false, true), kept(false, false)], ["1 5 6", "1 5 6"]);
    assert!(variant(sql, &[("a", false)]).contains("\\if :b"), "an unknown variable must not pass for false");
}

/// Each variant must use exactly the parameters that `guarded.rs` binds for it, and have only the parts that it needs.
#[test]
fn each_variant_of_the_append_has_its_own_parts() {
    for (append, bound, expected) in [
        (Append::Plain, 15, [false, false, false]),
        (Append::HandOver, 20, [true, false, false]),
        (Append::Register, 23, [true, true, false]),
        (Append::Shared, 18, [false, false, true]),
        (Append::SharedHandOver, 23, [true, false, true]),
        (Append::Staged, 19, [false, false, false]),
    ] {
        for (lists, follow_ups) in [(false, false), (expected[0], false), (expected[0], true)] {
            let sql = append.sql(lists, follow_ups);
            assert_eq!(parameters(sql), (1..=bound).map(|number| number.to_string()).collect(), "{sql}");
            let parts = ["handed_over", "queen.log_age_lists", "queen.append_shared"].map(|part| sql.contains(part));
            assert_eq!((parts, sql.contains("queen.leases")), (expected, lists), "{sql}");
            assert!(!sql.contains('\\'), "{sql}");
        }
    }
}

#[test]
fn each_variant_of_the_advance_treats_locks_in_its_own_way() {
    for (on_locked, expected) in [
        (OnLocked::Avoid, [true, true, false, false]),
        (OnLocked::Skip, [false, false, true, true]),
        (OnLocked::Wait, [false, false, true, false]),
    ] {
        let sql = advance_sql(on_locked);
        let parts = ["xmax", "lock_timeout", "FOR NO KEY UPDATE", "SKIP LOCKED"].map(|part| sql.contains(part));
        assert_eq!(parts, expected, "{sql}");
        assert!(!sql.contains('\\'), "{sql}");
    }
}
