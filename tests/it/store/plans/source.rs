//! Checks the text of all SQL in `src/store` for conditions that fit several indexes. Unlike the plans of a load, it
//! includes the statements that only a fault or a race runs, but it cannot see through macros.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use regex::Regex;

use super::chosen::is_small;
use super::rivals::{Indexes, depths};
use super::{accepts, read};
use crate::harness::Database;

fn files(folder: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Splits at the separators that are outside parentheses.
fn split<'a>(text: &'a str, separator: &Regex) -> Vec<&'a str> {
    let depths: Vec<i32> = depths(text).map(|(_, depth)| depth).collect();
    let (mut parts, mut start) = (Vec::new(), 0);
    for found in separator.find_iter(text).filter(|found| depths[found.start()] == 0) {
        parts.push(&text[start..found.start()]);
        start = found.end();
    }
    parts.push(&text[start..]);
    parts
}

/// Returns each place that names a table: the table, the rest of its query, and its conditions as a plan prints them.
fn scans(source: &str) -> Vec<(String, String, Vec<String>)> {
    static PATTERNS: std::sync::LazyLock<[Regex; 9]> = std::sync::LazyLock::new(|| {
        [
            r"(?:--|//)[^\n]*|\\\n\s*",
            r"(?:FROM|JOIN|UPDATE|USING|,) queen\.(\w+)\b(?: (?:AS )?([a-z_]+)\b)?",
            r"CASE .*? END",
            r" (?:ORDER BY|GROUP BY|LIMIT|OFFSET|UNION|RETURNING|FOR|THEN|LOOP|ON CONFLICT) ",
            r" (?:WHERE|ON) ",
            r" AND ",
            r" OR ",
            r"^\(\w+,",
            r"^[^=<>]*(?:[<>]=?|=| IS)",
        ]
        .map(|pattern| Regex::new(pattern).unwrap())
    });
    let [ignored, table, case, tail, clause, and, or, row, left_side] = &*PATTERNS;
    let text = ignored.replace_all(source, "").split_whitespace().collect::<Vec<_>>().join(" ");
    let scan = |found: regex::Captures<'_>| {
        let rest = &text[found.get(0).unwrap().end()..];
        let end = depths(rest).find(|&(at, depth)| depth < 0 || b"\";".contains(&rest.as_bytes()[at]));
        let query = case.replace_all(&rest[..end.map_or(rest.len(), |(at, _)| at)], "_");
        let query = split(&query, tail)[0];
        let clauses = split(query, clause).into_iter().skip(1).filter(|clause| split(clause, or).len() == 1);
        let printed = |conjunct: &str| {
            let mut text = conjunct.trim().replace(" BETWEEN ", " >= ");
            text = text.replace(" IN (", " = ANY (").replace("ANY(", "ANY (");
            if let Some(alias) = found.get(2) {
                text = Regex::new(&format!(r"\b{}\.", alias.as_str())).unwrap().replace_all(&text, "").into_owned();
            }
            text = row.replace(&text, "ROW$0").into_owned();
            // A table's key stands on the left. On the right, it is the value by which another table is found.
            match left_side.find(&text).filter(|left| !left.as_str().ends_with("IS") && !text.ends_with(" 0")) {
                Some(left) if !text.starts_with('(') && !text.contains(" <> ") => {
                    format!("{}{} ?", left.as_str(), if text[left.end()..].starts_with(" ANY ") { " ANY" } else { "" })
                }
                _ => text,
            }
        };
        (found[1].to_owned(), query.to_owned(), clauses.flat_map(|clause| split(clause, and)).map(printed).collect())
    };
    table.captures_iter(&text).map(scan).collect()
}

fn faults_in(source: &str, indexes: &Indexes) -> BTreeSet<String> {
    let mut faults = BTreeSet::new();
    for (table, query, conditions) in scans(source).into_iter().filter(|(table, ..)| !is_small(table)) {
        let choices = indexes.choices_among(&table, &conditions.iter().map(String::as_str).collect::<Vec<_>>());
        faults.extend(choices.into_iter().filter(|choice| !accepts(&query, choice)));
    }
    faults
}

/// Returns the faults of each file.
fn faults(indexes: &Indexes) -> Vec<(PathBuf, BTreeSet<String>)> {
    let store = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/store");
    let of_file =
        |path: PathBuf| (path.clone(), faults_in(&read(path).replace("queen.index_key(", "GREATEST("), indexes));
    files(&store).into_iter().map(of_file).filter(|(_, faults)| !faults.is_empty()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_condition_in_the_source_fits_two_indexes() {
    let db = Database::migrated().await;
    let indexes = Indexes::of(&db).await;
    for faulty in [
        "SELECT FROM queen.dead_letters d WHERE d.tenant = $1 AND d.id = $2",
        "DELETE FROM queen.deliveries WHERE ctid = ANY (due) AND lease_id = lease;",
        "(SELECT FROM queen.deliveries WHERE partition_id = p AND group_id = g AND log_offset = ANY($1) LIMIT 1)",
    ] {
        assert_eq!(faults_in(faulty, &indexes).len(), 1, "{faulty}");
    }
    let found = faults(&indexes);
    assert!(found.is_empty(), "{found:#?}");

    db.execute("CREATE INDEX rival ON queen.dead_letters (id)").await;
    assert!(faults(&Indexes::of(&db).await).iter().any(|(path, _)| path.ends_with("store/dead_letters.rs")));
}
