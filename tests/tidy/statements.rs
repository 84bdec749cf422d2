//! Keeps the store's SQL in two forms: short literals, and `.sql` files that name their parameters (`src/store/mod.rs`).

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::LazyLock;

use regex::Regex;

use super::{Source, check, root, sources};

const STATEMENT_LINES_MAX: usize = 10;

/// The macros of `src/store`, by file. Each is a column list, or is explained where it is defined.
const MACROS: &str = "
    statement.rs:sql_file,positional_row
    admin/letter_jobs.rs:columns admin/redrive.rs:columns catalog/queues.rs:select_queues dead_letters.rs:select_letters
    inspect/console.rs:ranked_columns tenant_states.rs:select_states transfer/imports.rs:select_import
    database/connection.rs:await_standby database/generation.rs:read_schema sequences.rs:latest_version
    inspect/traces.rs:within_bytes kv.rs:read_with statistics/minutes.rs:purge";

/// The files with `\if` lines. They run so often that even the unused branches of a plan would cost too much.
const WITH_VARIANTS: [&str; 4] = [
    "acks/sql/settle.sql",
    "claims/sql/claim_guarded.sql",
    "statistics/sql/count.sql",
    "unordered/sql/read_leases.sql",
];

fn is_in_store(source: &Source) -> bool {
    source.under("src/store/") && !source.is_test()
}

/// Returns where each string literal starts and ends. Those of one `concat!` count as one.
fn texts(code: &str) -> Vec<(usize, usize)> {
    static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r##"(?s)//[^\n]*|r#".*?"#|"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)'|concat!\(|[()]"##).unwrap()
    });
    let (mut texts, mut depth, mut first) = (Vec::new(), 0, None);
    for token in TOKEN.find_iter(code) {
        match token.as_str() {
            "concat!(" => depth += 1,
            "(" if depth > 0 => depth += 1,
            ")" if depth > 0 => depth -= 1,
            literal if literal.starts_with(['"', 'r']) => {
                texts.push((*first.get_or_insert(token.start()), token.end()));
            }
            _ => {}
        }
        if depth == 0 {
            first = None;
        }
    }
    texts
}

fn long_statements(source: &Source) -> Vec<String> {
    let is_long = |text: &str| {
        text.lines().count() > STATEMENT_LINES_MAX
            && ["SELECT", "INSERT", "UPDATE", "DELETE"].iter().any(|verb| text.contains(verb))
    };
    let texts = if is_in_store(source) { texts(&source.text) } else { Vec::new() };
    let starts: BTreeSet<usize> =
        texts.into_iter().filter(|&(start, end)| is_long(&source.text[start..end])).map(|(start, _)| start).collect();
    let line = |start: usize| source.text[..start].matches('\n').count() + 1;
    starts
        .into_iter()
        .map(|start| format!("{}:{}: move this statement to sql/NAME.sql", source.path, line(start)))
        .collect()
}

/// Returns the macros that the file defines, as `file:name`.
fn macros(source: &Source) -> Vec<String> {
    let file = source.path.trim_start_matches("src/store/");
    let definitions = source.text.lines().filter_map(|line| line.trim_start().strip_prefix("macro_rules! "));
    definitions
        .filter(|_| is_in_store(source))
        .map(|rest| format!("{file}:{}", rest.trim_end_matches([' ', '{'])))
        .collect()
}

/// Returns the `.sql` files below a folder of the repository, other than the sources of functions.
fn statement_files(folder: &str) -> Vec<Source> {
    let mut files = Vec::new();
    for entry in root().join(folder).read_dir().unwrap().map(Result::unwrap) {
        let path = format!("{folder}/{}", entry.file_name().display());
        if entry.path().is_dir() && entry.file_name() != "functions" {
            files.extend(statement_files(&path));
        } else if entry.path().extension().is_some_and(|extension| extension == "sql") {
            files.push(Source { text: std::fs::read_to_string(entry.path()).unwrap(), path });
        }
    }
    files
}

/// Returns the parameters that only the header or only the statement has.
fn unnamed_parameters(sql: &str) -> Vec<String> {
    static PARAMETER: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\$\d+").unwrap());
    let parameters = |lines: Vec<&str>| -> BTreeSet<String> {
        lines.into_iter().flat_map(|line| PARAMETER.find_iter(line)).map(|found| found.as_str().to_owned()).collect()
    };
    let named = parameters(sql.lines().take_while(|line| line.starts_with("--")).collect());
    let used = parameters(sql.lines().map(|line| line.split_once("--").map_or(line, |(code, _)| code)).collect());
    named.symmetric_difference(&used).cloned().collect()
}

/// Returns the paths of the `.sql` files that a Rust file includes.
fn included_files(source: &Source) -> Vec<String> {
    static INCLUDE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r#"sql_file!\("(\w+)"\)|include_str!\("([\w/]+\.sql)"\)"#).unwrap());
    let folder = Path::new(&source.path).parent().unwrap().display();
    let path = |found: regex::Captures<'_>| match found.get(1) {
        Some(name) => format!("{folder}/sql/{}.sql", name.as_str()),
        None => format!("{folder}/{}", &found[2]),
    };
    INCLUDE.captures_iter(&source.text).filter(|_| is_in_store(source)).map(path).collect()
}

#[test]
fn long_statements_are_files() {
    check(long_statements);
    let found = |text: String| long_statements(&Source::planted("src/store/a.rs", &text)).len();
    assert_eq!(found(format!("// It's \"(\".\nf('\"', \"SELECT {}\");", "1, \\\n".repeat(9))), 0);
    assert_eq!(found(format!("f(\"SELECT {}\");", "1, \\\n".repeat(10))), 1);
    assert_eq!(found(format!("concat!(\"SELECT \",\n{});", "a!(\"1\"),\n".repeat(11))), 1);
    assert_eq!(found(format!("[{}];", "concat!(\"SELECT \", a!()),\n".repeat(11))), 0);
}

#[test]
fn shared_sql_is_a_function_and_no_macro() {
    let entries = MACROS.split_whitespace().filter_map(|entry| entry.split_once(':'));
    let listed: BTreeSet<String> =
        entries.flat_map(|(file, names)| names.split(',').map(move |name| format!("{file}:{name}"))).collect();
    let defined: BTreeSet<String> = sources().iter().flat_map(macros).collect();
    let differing: Vec<&String> = defined.symmetric_difference(&listed).collect();
    assert!(differing.is_empty(), "write a SQL function instead, or unlist a macro that is gone: {differing:#?}");
}

#[test]
fn each_statement_file_names_its_parameters() {
    for file in statement_files("src/store") {
        assert!(file.text.starts_with("--"), "{} needs a header that says what it does", file.path);
        assert_eq!(unnamed_parameters(&file.text), Vec::<String>::new(), "{}", file.path);
        let may_vary = WITH_VARIANTS.iter().any(|listed| file.path.ends_with(listed));
        assert_eq!(file.text.contains("\\if :"), may_vary, "{}: write branches that parameters select", file.path);
    }
    assert_eq!(unnamed_parameters("-- $1 id, $3 name\nSELECT $1, -- $4\n-- $12 size\n$12"), ["$12", "$3"]);
}

#[test]
fn each_statement_file_is_used() {
    let included: BTreeSet<String> = sources().iter().flat_map(included_files).collect();
    let files: BTreeSet<String> = statement_files("src/store").into_iter().map(|file| file.path).collect();
    assert_eq!(files.symmetric_difference(&included).collect::<Vec<_>>(), Vec::<&String>::new());
}
