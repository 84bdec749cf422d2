//! Dashboards, alert rules, runbooks and tables against what the code declares: no database, no Prometheus.
//! `tests/observability` runs the same files through the real one.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use regent::metrics::{ALL, Kind, STATEMENTS};
use serde_json::Value;

fn read(path: impl AsRef<Path>) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn files(directory: &str, extension: &str) -> Vec<PathBuf> {
    let found = files_below(&Path::new(env!("CARGO_MANIFEST_DIR")).join(directory), extension);
    assert!(!found.is_empty(), "no {extension} in {directory}");
    found
}

fn files_below(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut entries: Vec<_> = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    entries.sort();
    let below = entries.into_iter().flat_map(|path| match path.is_dir() {
        true => files_below(&path, extension),
        false => vec![path],
    });
    below.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

/// Every metric name in a text, without the suffixes of a histogram's series.
fn metrics_in(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    let names = words.filter(|word| word.starts_with("regent_") || word.starts_with("queen_"));
    names.map(|name| family(name).to_owned()).collect()
}

fn family(name: &str) -> &str {
    let of_histogram = |stem: &&str| ALL.iter().any(|metric| metric.name == *stem && metric.kind == Kind::Histogram);
    let mut stems = ["_bucket", "_sum", "_count"].iter().filter_map(|suffix| name.strip_suffix(suffix));
    stems.find(of_histogram).unwrap_or(name)
}

fn undeclared(text: &str) -> Vec<String> {
    metrics_in(text).into_iter().filter(|name| !ALL.iter().any(|metric| metric.name == name)).collect()
}

/// The text between each `before` and the next `"`.
fn quoted_after(text: &str, before: &str) -> BTreeSet<String> {
    text.split(before).skip(1).filter_map(|rest| rest.split('"').next()).map(str::to_owned).collect()
}

/// What the queries of a text select: each metric with the labels that it must have, written `label=value`.
fn selected(query: &str) -> Vec<(String, Vec<String>)> {
    let selector = regex::Regex::new(r#"\b((?:regent|queen)_\w+)(?:\{([^}]*)\})?"#).unwrap();
    let label = regex::Regex::new(r#"(\w+)="([^"$]+)""#).unwrap();
    let of = |text: &str| label.captures_iter(text).map(|found| format!("{}={}", &found[1], &found[2])).collect();
    let found = selector.captures_iter(query);
    found
        .map(|found| (family(&found[1]).to_owned(), found.get(2).map_or(Vec::new(), |text| of(text.as_str()))))
        .collect()
}

/// The lines of code with metrics in them of the cases that run a broker, without quotes.
fn lines_of_cases() -> Vec<String> {
    let mut directories = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it")];
    let mut lines = Vec::new();
    while let Some(directory) = directories.pop() {
        for path in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = read(path);
                let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
                let code = code.filter(|line| !metrics_in(line).is_empty());
                lines.extend(code.map(|line| line.replace(['"', '\\'], "")));
            }
        }
    }
    lines
}

/// What is selected, and in none of these lines with the same labels.
fn uncompared(query: &str, lines: &[String]) -> Vec<String> {
    let mut selected = selected(query);
    selected.retain(|(metric, labels)| {
        let is_it =
            |line: &String| metrics_in(line).contains(metric) && labels.iter().all(|label| line.contains(label));
        !lines.iter().any(is_it)
    });
    selected.into_iter().map(|(metric, labels)| format!("{metric}{{{}}}", labels.join(","))).collect()
}

struct Panel {
    title: String,
    question: String,
    expressions: Vec<String>,
}

fn panels() -> Vec<Panel> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let mut panels = Vec::new();
    for path in files("grafana/dashboards", "json") {
        let board: Value = serde_json::from_str(&read(&path)).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        for panel in board["panels"].as_array().unwrap() {
            panels.push(Panel {
                title: text(&panel["title"]),
                question: text(&panel["description"]),
                expressions: panel["targets"].as_array().unwrap().iter().map(|t| text(&t["expr"])).collect(),
            });
        }
    }
    panels
}

#[test]
fn panels_and_alerts_name_declared_metrics() {
    for panel in panels() {
        assert!(!panel.expressions.is_empty(), "{}", panel.title);
        for expression in &panel.expressions {
            assert!(!metrics_in(expression).is_empty(), "{}: {expression}", panel.title);
            assert_eq!(undeclared(expression), Vec::<String>::new(), "{}: {expression}", panel.title);
        }
    }
    let operations = ["monitoring", "failover", "storage", "tuning", "database"];
    let security = ["security", "tokens", "tenants", "encryption"];
    let pages = operations.into_iter().chain(security).map(|page| format!("docs/operate/{page}.md"));
    let others = ["docs/runbooks.md", "grafana/README.md", "grafana/alerts/regent.rules.yml", "packaging/keda.yaml"];
    for path in pages.chain(others.map(String::from)) {
        assert_eq!(undeclared(&read(&path)), Vec::<String>::new(), "{path}");
    }
}

#[test]
fn an_undeclared_metric_is_found() {
    assert_eq!(undeclared("rate(regent_invented_total[1m])"), ["regent_invented_total"]);
    assert_eq!(undeclared("regent_push_flush_seconds_bucket + regent_push_flush_seconds_count"), Vec::<String>::new());
    // A counter has no buckets.
    assert_eq!(undeclared("regent_push_segments_total_sum"), ["regent_push_segments_total_sum"]);
}

/// A panel that shows something else than what happened is worse than none.
#[test]
fn every_figure_is_compared_with_what_happened() {
    let rules = read("grafana/alerts/regent.rules.yml");
    let alerts = rules.lines().filter_map(|line| line.trim().strip_prefix("expr: ")).map(str::to_owned);
    let queries = panels().into_iter().flat_map(|panel| panel.expressions).chain(alerts);
    let lines = lines_of_cases();
    let missing: BTreeSet<String> = queries.flat_map(|query| uncompared(&query, &lines)).collect();
    assert!(
        missing.is_empty(),
        "no case in tests/it/statistics/figures compares\n{}",
        missing.into_iter().collect::<Vec<_>>().join("\n")
    );
}

#[test]
fn a_figure_that_is_not_compared_is_found() {
    let lines = [r#"(regent_db_errors_total{kind=refused}, is(1)),"#.to_owned()];
    let missing = |query| uncompared(query, &lines);
    assert_eq!(missing(r#"rate(regent_db_errors_total{kind="refused"}[5m])"#), Vec::<String>::new());
    assert_eq!(missing(r#"rate(regent_db_errors_total{kind=~"refused|corrupt"}[5m])"#), Vec::<String>::new());
    assert_eq!(
        missing(r#"rate(regent_db_errors_total{kind="corrupt"}[5m])"#),
        ["regent_db_errors_total{kind=corrupt}"]
    );
    assert_eq!(missing("rate(regent_db_errors_total[5m]) / regent_peers"), ["regent_peers{}"]);
}

/// The selectors of a panel's query that ignore the variable `cell`.
fn ignoring_the_cell(query: &str) -> Vec<&str> {
    let selector = regex::Regex::new(r#"\b(?:regent|queen)_\w+(\{cell=~"\$cell")?"#).unwrap();
    let unfiltered = selector.captures_iter(query).filter(|found| found.get(1).is_none());
    unfiltered.map(|found| found.get(0).unwrap().as_str()).collect()
}

/// The aggregations and joins of an alert's query that drop a label of the installation.
fn mixing_installations(query: &str) -> Vec<&str> {
    let pattern = r"\b(?:sum|min|max|avg|count|group)\b(?: (?:by|without) \([^)]*\))?|\b(?:on|ignoring) \([^)]+\)";
    let labels = ["cluster", "namespace", "job", "env", "cell"];
    let keeps_them = |text: &str| {
        let lists_dropped = text.contains("without") || text.starts_with("ignoring");
        labels.iter().all(|label| text.contains(label) != lists_dropped)
    };
    let found = regex::Regex::new(pattern).unwrap().find_iter(query).map(|found| found.as_str()).collect::<Vec<_>>();
    // These two labels name one target.
    found.into_iter().filter(|text| !keeps_them(text) && *text != "on (job, instance)").collect()
}

#[test]
fn every_dashboard_selects_a_cell() {
    assert_eq!(
        ignoring_the_cell(r#"regent_peers{cell=~"$cell"} / regent_removals{kind="queue"}"#),
        ["regent_removals"]
    );
    for path in files("grafana/dashboards", "json") {
        let board: Value = serde_json::from_str(&read(&path)).unwrap();
        let cell = board["templating"]["list"].as_array().unwrap().iter().find(|variable| variable["name"] == "cell");
        // Unlike `.+`, this pattern also matches series that have no such label.
        assert_eq!(cell.and_then(|cell| cell["allValue"].as_str()), Some(".*"), "{}", path.display());
    }
    for panel in panels() {
        assert_eq!(ignoring_the_cell(&panel.expressions.join(" ")), Vec::<&str>::new(), "{}", panel.title);
    }
}

#[test]
fn no_alert_mixes_installations() {
    assert_eq!(
        mixing_installations(
            "sum by (cell) (a) / sum without (kind) (b) > max(c) unless on (cell) d or ignoring (job) e"
        ),
        ["sum by (cell)", "max", "on (cell)", "ignoring (job)"]
    );
    let rules = read("grafana/alerts/regent.rules.yml");
    for query in rules.lines().filter_map(|line| line.trim().strip_prefix("expr: ")) {
        assert_eq!(mixing_installations(query), Vec::<&str>::new(), "{query}");
    }
}

#[test]
fn uids_are_stable_and_distinct() {
    let boards = files("grafana/dashboards", "json");
    let uids: BTreeSet<String> = boards
        .iter()
        .map(|path| serde_json::from_str::<Value>(&read(path)).unwrap()["uid"].as_str().unwrap().to_owned())
        .collect();
    assert_eq!(uids.len(), boards.len());
    for path in &boards {
        let stem = path.file_stem().unwrap().to_str().unwrap();
        assert!(uids.contains(&format!("regent-{stem}")), "the uid of {stem}.json is regent-{stem}");
    }
}

#[test]
fn every_panel_is_explained() {
    for panel in panels() {
        assert!(!panel.question.trim().is_empty(), "{} has no description", panel.title);
    }
    let readme = read("grafana/README.md");
    for path in files("grafana/dashboards", "json") {
        let link = format!("(dashboards/{})", path.file_name().unwrap().display());
        assert!(readme.contains(&link), "grafana/README.md: no link {link}");
    }
}

#[test]
fn a_graph_shows_only_the_top_ten_of_a_label_with_many_values() {
    let many = regex::Regex::new(r"\{\{(queue|group|route|loop|statement)\}\}").unwrap();
    for path in files("grafana/dashboards", "json") {
        let board: Value = serde_json::from_str(&read(&path)).unwrap();
        for panel in board["panels"].as_array().unwrap().iter().filter(|panel| panel["type"] == "timeseries") {
            for target in panel["targets"].as_array().unwrap() {
                let (query, legend) = (target["expr"].as_str().unwrap(), target["legendFormat"].as_str().unwrap());
                let is_bounded = query.starts_with("topk(10, ") || query.contains("statement=~");
                assert!(is_bounded || !many.is_match(legend), "{query}");
            }
        }
    }
}

/// `increase()` misses the first increment of a series, so one event would raise no alert.
#[test]
fn alerts_count_events_only_in_series_that_exist_from_the_start() {
    let rules = read("grafana/alerts/regent.rules.yml");
    for (name, _) in rules.split("increase(").skip(1).filter_map(|rest| selected(rest).into_iter().next()) {
        let metric = ALL.iter().find(|metric| metric.name == name).unwrap();
        assert!(metric.labels.iter().all(|(label, _)| !["statement", "queue", "group"].contains(label)), "{name}");
    }
}

#[test]
fn the_autoscaler_counts_running_work_and_never_reads_a_missing_series_as_zero() {
    let manifest = read("packaging/keda.yaml");
    let triggers: Vec<&str> = manifest.split("- type: prometheus").skip(1).collect();
    assert!(triggers.iter().any(|trigger| trigger.contains("query: max(regent_group_running_messages{")));
    assert!(triggers.iter().all(|trigger| trigger.contains("\n        ignoreNullValues: \"false\"\n")));
}

#[test]
fn every_alert_has_a_runbook() {
    let (rules, runbooks) = (read("grafana/alerts/regent.rules.yml"), read("docs/runbooks.md"));
    let alerts: Vec<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(!alerts.is_empty());
    for (count, alert) in alerts.iter().enumerate() {
        assert!(runbooks.contains(&format!("\n## {alert}\n")), "docs/runbooks.md: no runbook for {alert}");
        assert!(rules.contains(&format!("runbook: docs/runbooks.md#{}\n", alert.to_lowercase())), "{alert}");
        assert_eq!(rules.matches("summary: ").count(), alerts.len(), "each of {} has a summary", count + 1);
    }
    for title in runbooks.lines().filter_map(|line| line.strip_prefix("## ")) {
        assert!(alerts.contains(&title), "docs/runbooks.md: a runbook for no alert: {title}");
    }
}

/// Routes and statements are too many to list, and queues have names of their own.
#[test]
fn the_table_of_metrics_is_right_about_kinds_labels_and_values() {
    let table = read("docs/reference/metrics.md");
    for metric in ALL {
        let start = format!("| `{}` | {} |", metric.name, format!("{:?}", metric.kind).to_lowercase());
        let row = table.lines().find(|row| row.starts_with(&start));
        let row = row.unwrap_or_else(|| panic!("docs/reference/metrics.md: no row {start}"));
        let documented: Vec<&str> = row.split("<br>").skip(1).collect();
        assert_eq!(documented.len(), metric.labels.len(), "docs/reference/metrics.md: the labels of {}", metric.name);
        for ((label, values), text) in metric.labels.iter().zip(documented) {
            assert!(
                text.starts_with(&format!("`{label}`")),
                "docs/reference/metrics.md: {} lacks {label}",
                metric.name
            );
            if !["route", "statement", "queue"].contains(label) {
                let missing: Vec<_> = values.iter().filter(|value| !text.contains(&format!("`{value}`"))).collect();
                assert!(missing.is_empty(), "docs/reference/metrics.md: {label} of {} lacks {missing:?}", metric.name);
            }
        }
    }
    assert_eq!(undeclared(&rows_of(&table)), Vec::<String>::new());
}

/// The prose above the tables names families that are left out.
fn rows_of(text: &str) -> String {
    text.lines().filter(|line| line.starts_with('|')).collect::<Vec<_>>().join("\n")
}

#[test]
fn every_statement_has_its_label() {
    for path in files("src/store", "rs") {
        for statement in quoted_after(&read(&path), ".timed(\"") {
            assert!(STATEMENTS.contains(&statement.as_str()), "src/metrics/labels.rs: STATEMENTS lacks {statement:?}");
        }
    }
}

#[test]
fn every_series_exists_from_the_start() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new();
    let histograms = ALL.iter().filter(|metric| metric.kind == Kind::Histogram);
    let recorder = histograms.fold(recorder, |recorder, metric| {
        let name = metrics_exporter_prometheus::Matcher::Full(metric.name.to_owned());
        recorder.set_buckets_for_metric(name, metric.buckets).unwrap()
    });
    let recorder = recorder.build_recorder();
    metrics::with_local_recorder(&recorder, regent::metrics::register);
    let exposition = recorder.handle().render();
    for metric in ALL {
        // Those of routes, statements, single queues and background tasks come with them (tests/it/statistics/figures, watched_queues.rs).
        if metric.series().is_empty() {
            continue;
        }
        assert!(exposition.contains(&format!("# HELP {} ", metric.name)), "{}: help", metric.name);
        for labels in metric.series() {
            let mut labels: Vec<_> = labels.iter().map(|l| format!("{}=\"{}\"", l.key(), l.value())).collect();
            if metric.kind == Kind::Histogram {
                labels.push("le=\"+Inf\"".into());
            }
            let suffix = if metric.kind == Kind::Histogram { "_bucket" } else { "" };
            let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
            let line = format!("\n{}{suffix}{labels} 0\n", metric.name);
            assert!(exposition.contains(&line), "no line{line}");
        }
    }
}

#[test]
fn every_series_is_declared_once() {
    let names: BTreeSet<&str> = ALL.iter().map(|metric| metric.name).collect();
    assert_eq!(names.len(), ALL.len());
    for metric in ALL {
        assert_eq!(metric.kind == Kind::Histogram, !metric.buckets.is_empty(), "{}: buckets", metric.name);
        assert!(metric.buckets.windows(2).all(|pair| pair[0] < pair[1]), "{}: buckets grow", metric.name);
        assert_eq!(metric.kind == Kind::Counter, metric.name.ends_with("_total"), "{}: name", metric.name);
        let series = metric.series();
        let product: usize = metric.labels.iter().map(|(_, values)| values.len()).product();
        assert_eq!(series.len(), product, "{}", metric.name);
    }
}
