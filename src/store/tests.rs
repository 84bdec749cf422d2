//! Checks that the `.sql` files agree where they repeat each other.

use std::collections::BTreeMap;
use std::path::Path;

use super::statement::{compact, variant};

/// The text of every `.sql` file, by its name without the extension.
fn files() -> BTreeMap<String, String> {
    let store = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/store");
    let entries =
        [".", "cursors/acks", "cursors/claims"].map(|module| store.join(module).join("sql").read_dir().unwrap());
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

#[test]
fn compacting_removes_comments_and_indentation() {
    assert_eq!(
        compact("-- It's $1.\nWITH a AS (\n  SELECT 1 - -1 -- two\n) TABLE a\n"),
        "WITH a AS (SELECT 1 - -1) TABLE a"
    );
    assert_eq!(compact("SELECT  'it''s  ( --force )' -- isn't\n AS a"), "SELECT 'it''s  ( --force )' AS a");
}

#[test]
fn an_update_of_keys_is_part_of_the_general_write() {
    assert_copied(&["write_keys"], &section("update_keys", "WITH", "SELECT pg_current"));
}

#[test]
fn the_reads_of_cursors_agree() {
    let of_span = |from, until| section("read_span", from, until).replace("now.at", "…");
    assert_copied(&["read_cursors", "lock_positions"], &of_span("c.group_id", " FROM"));
    assert_copied(&["read_cursors"], &of_span("SELECT greatest(c.committed + 1", "u.lease_id"));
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
