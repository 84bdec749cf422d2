//! Tests wait for conditions. These rules reject sleeps in disguise, and faults that a test could skip unnoticed.

use super::{Source, check};

/// The callers may cancel a proxy's fault, because they go on until one has fired.
const REPEATING_FAULTS: [&str; 2] = ["tests/it/fault_histories/stage.rs", "tests/it/ack/faults.rs"];

fn indent(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

/// A polling interval belongs into a loop that ends on a condition, or into a branch that retries. Anywhere else it runs
/// a fixed number of times.
fn counted_pauses(source: &Source) -> Vec<String> {
    const CONDITIONAL: [&str; 5] = ["while ", "loop ", "if ", "match ", "} else "];
    let code = source.code();
    let is_conditional = |at: usize| {
        let is_outer = |line: &&str| indent(line) < indent(code[at].1) && !["", "{"].contains(&line.trim());
        let header = code[..at].iter().rev().map(|(_, line)| *line).find(is_outer).unwrap_or_default().trim();
        CONDITIONAL.iter().any(|word| header.starts_with(word))
            || header.ends_with("=> {")
            || header.ends_with("else {")
    };
    let is_call = |at: &usize| code[*at].1.contains("between_attempts()") && !code[*at].1.contains("fn ");
    let calls = (0..code.len()).filter(is_call);
    let why = "a fixed pause: wait with `eventually`";
    calls.filter(|at| !is_conditional(*at)).map(|at| format!("{}:{}: {why}", source.path, code[at].0)).collect()
}

/// The queue of a long poll whose result is dropped or must be empty.
fn queue_of_empty_poll(line: &str) -> Option<&str> {
    let is_empty = line.contains(".await.is_empty()") || line.ends_with(".await;") && !line.contains(" = ");
    let (_, name) = line.split_once("Pop::queue(\"").or_else(|| line.split_once("Pop::partition(\""))?;
    name.split('"').next().filter(|_| is_empty && line.contains(".wait_ms("))
}

/// An empty long poll only takes time, unless the file also does something else with its queue.
fn empty_polls(source: &Source) -> Vec<String> {
    let code = source.code();
    let is_used = |queue: &str| {
        code.iter().any(|(_, line)| line.contains(&format!("\"{queue}\"")) && queue_of_empty_poll(line).is_none())
    };
    let pauses = code.iter().filter(|(_, line)| queue_of_empty_poll(line).is_some_and(|queue| !is_used(queue)));
    pauses.map(|(n, _)| format!("{}:{n}: a long poll as a pause: wait with `eventually`", source.path)).collect()
}

fn unexplained_time(source: &Source) -> Vec<String> {
    let lines: Vec<&str> = source.text.lines().collect();
    let is_bare = |pair: &[&str]| pair[1].contains("let_time_pass(") && !pair[0].trim_start().starts_with("//");
    let bare = lines.windows(2).enumerate().filter(|(_, pair)| is_bare(pair));
    bare.map(|(n, _)| format!("{}:{}: say in a comment why the time matters", source.path, n + 2)).collect()
}

fn disguised_sleeps(source: &Source) -> Vec<String> {
    if !source.under("tests/it/") {
        return Vec::new();
    }
    let negated = source.ban(&["assert!(!comes_true("], "wait for something that must come later");
    [counted_pauses(source), empty_polls(source), unexplained_time(source), negated].concat()
}

fn cancelled_faults(source: &Source) -> Vec<String> {
    if !source.under("tests/it/") || REPEATING_FAULTS.contains(&source.path.as_str()) {
        return Vec::new();
    }
    source.ban(&[".disarm()"], "a test must meet its fault")
}

#[test]
fn no_sleep_is_disguised() {
    check(disguised_sleeps);
}

#[test]
fn no_fault_is_cancelled() {
    check(cancelled_faults);
}

#[test]
fn disguised_sleeps_are_told_from_waits() {
    for (text, found) in [
        ("for _ in 0..9 {\n    between_attempts().await;\n}", 1),
        ("while busy {\n    for _ in 0..9 {\n        work();\n\n        between_attempts().await;\n    }\n}", 1),
        ("async fn pause() {\n    between_attempts().await;\n}", 1),
        ("while busy {\n    work();\n\n    between_attempts().await;\n}", 0),
        ("let Ok(reply) = reply else {\n    between_attempts().await;\n    continue;\n};", 0),
        ("assert!(a.pop(&Pop::queue(\"quiet\").wait_ms(400)).await.is_empty());", 1),
        ("a.push_ids(\"q\", \"p\", ids).await;\na.pop(&Pop::partition(\"other\", \"p\").wait_ms(400)).await;", 1),
        ("a.push_ids(\"q\", \"p\", ids).await;\nassert!(a.pop(&Pop::queue(\"q\").wait_ms(9)).await.is_empty());", 0),
        ("let popped = a.pop(&Pop::queue(\"q\").wait_ms(400)).await;", 0),
        ("work();\nlet_time_pass(second).await;", 1),
        ("// The lease expires.\nlet_time_pass(second).await;", 0),
        ("assert!(!comes_true(second, has_scanned).await);", 1),
    ] {
        assert_eq!(disguised_sleeps(&Source::planted("tests/it/a.rs", text)).len(), found, "{text}");
    }
}

#[test]
fn only_tests_that_repeat_a_fault_may_cancel_it() {
    for (path, found) in [("tests/it/a.rs", 1), (REPEATING_FAULTS[0], 0)] {
        assert_eq!(cancelled_faults(&Source::planted(path, "let _ = proxy.disarm();")).len(), found, "{path}");
    }
}
