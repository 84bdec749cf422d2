//! Keeps a cursor's state in one definition, `queen.cursor_wait` (`src/store/cursors/mod.rs`).

use super::{Source, root};

const READERS_MAX: usize = 3;

/// The statements that write the column, and the code of export, import and repair. Paths are relative to `src/store`.
const EXEMPT: &str = "
    admin/pauses.rs admin/sql/seek.sql admin/functions/jobs.sql cursors/acks/held_jobs.rs cursors/acks/functions/write_cursors.sql
    erasure/functions/messages.sql erasure/functions/deletions.sql transfer/ clock/";

/// Returns the Rust and SQL files below a folder of the repository.
fn files(folder: &str) -> Vec<Source> {
    let entries = root().join(folder).read_dir().unwrap().map(Result::unwrap);
    let below = |entry: std::fs::DirEntry| {
        let path = format!("{folder}/{}", entry.file_name().display());
        match entry.path().is_dir() {
            true => files(&path),
            false => vec![Source { text: std::fs::read_to_string(entry.path()).unwrap_or_default(), path }],
        }
    };
    entries.flat_map(below).collect()
}

fn reads_pauses(source: &Source) -> bool {
    let is_comment = |line: &str| ["//", "--"].iter().any(|mark| line.trim_start().starts_with(mark));
    !EXEMPT.split_whitespace().any(|path| source.under(&format!("src/store/{path}")))
        && source.text.lines().any(|line| line.contains("paused_until") && !is_comment(line))
}

#[test]
fn few_places_read_a_pause() {
    let readers: Vec<String> = files("src/store").into_iter().filter(reads_pauses).map(|file| file.path).collect();
    assert!(readers.iter().any(|path| path.ends_with("cursor_wait.sql")), "{readers:?}");
    assert!(readers.len() <= READERS_MAX, "call `queen.cursor_wait` instead of reading `paused_until`: {readers:?}");

    let reads = |path, text| reads_pauses(&Source::planted(path, text));
    assert!(reads("src/store/inspect/sql/a.sql", "WHERE c.paused_until > now()"));
    assert!(!reads("src/store/inspect/sql/a.sql", "  -- It ignores paused_until."));
    assert!(!reads("src/store/transfer/a.rs", "SELECT paused_until"));
}
