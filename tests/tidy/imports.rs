//! Modules import one way. Two sibling modules, each a file or a whole folder, never import each other, directly or through other
//! siblings. A module may use what its parent defines. The larger layers also fix the order of their modules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

use super::{Source, sources};

/// The modules of a layer. Each may import only those before it.
const ORDERS: [(&str, &str); 5] = [
    (
        "src/store",
        "error check sequences database statement row_addresses old_versions tenant_states catalog retention messages names
         dead_letters cursors kv kv_quotas limits timers staged staged_timers spool transaction unordered streams removals space statistics problems inspect erasure admin notify transfer clock survey pool_sizes",
    ),
    (
        "src/broker",
        "error concurrency messages catalog limits ready activity ack autopilot notify spool push staged pop kv timers streams
         transaction retention clock transfer dead_letters admin reports job_actions admission cycles erasure expiry sqs start background",
    ),
    ("src/broker/reports", "statistics inspect jobs problems console gauges"),
    (
        "src/broker/pop",
        "request delivery response meter limits shared_rows follow_ups claim deliver by_label poll",
    ),
    (
        "src/http",
        "json fields schema names error paths access authentication state routes request permits push ack lease pop kv timers streams transaction
         sqs inspect admin server console openapi table middleware throttle router connection",
    ),
];

/// For each module, written as its path without `.rs`, the siblings that it or its descendants import, each with one importing file.
type Imports = BTreeMap<String, BTreeMap<String, String>>;

fn module_of(source: &Source) -> &str {
    let path = source.path.trim_end_matches(".rs");
    ["/mod", "/lib", "/main"].iter().find_map(|root| path.strip_suffix(root)).unwrap_or(path)
}

/// Turns the tree of a `use` declaration, such as `a::{b, c::d}`, into single paths.
fn flatten(tree: &str) -> Vec<String> {
    static GROUP: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"([\w:]*)\{([^{}]*)\}").unwrap());
    let mut tree = tree.to_owned();
    while let Some(group) = GROUP.captures(&tree) {
        let paths: Vec<String> = group[2].split(',').map(|member| format!("{}{}", &group[1], member.trim())).collect();
        tree = tree.replacen(&group[0], &paths.join(","), 1);
    }
    tree.split(',').filter_map(|path| path.split_whitespace().next()).map(str::to_owned).collect()
}

/// The paths that the code of a file names, in `use` declarations or in full.
fn named_paths(source: &Source) -> Vec<String> {
    static PATH: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\buse ([^;]+);|\b((?:crate|super)(?:::\w+)+)").unwrap());
    let code: Vec<&str> = source.code().into_iter().map(|(_, line)| line).collect();
    PATH.captures_iter(&code.join("\n")).flat_map(|found| flatten(found.extract::<1>().1[0])).collect()
}

fn imports(sources: &[Source]) -> Imports {
    let is_program = |source: &&Source| (source.under("src/") || source.under("load-tests/src/")) && !source.is_test();
    let modules: BTreeSet<&str> = sources.iter().filter(is_program).map(module_of).collect();
    let mut imports = Imports::new();
    for source in sources.iter().filter(is_program) {
        let own: Vec<&str> = module_of(source).split('/').collect();
        let crate_depth = if source.under("src/") { 1 } else { 2 };
        for path in named_paths(source) {
            let parts: Vec<&str> = path.split("::").collect();
            let (base, rest) = match parts.iter().take_while(|part| **part == "super").count() {
                0 if parts[0] == "crate" => (crate_depth, &parts[1..]),
                0 => continue,
                supers => (own.len().saturating_sub(supers), &parts[supers..]),
            };
            let target = [&own[..base], rest].concat();
            let Some(fork) = own.iter().zip(&target).position(|(own, target)| own != target) else { continue };
            let (from, to) = (own[..=fork].join("/"), target[..=fork].join("/"));
            if modules.contains(to.as_str()) {
                imports.entry(from).or_default().insert(to, source.path.clone());
            }
        }
    }
    imports
}

/// The imports that are part of a cycle.
fn cycles(imports: &Imports) -> Vec<String> {
    let reaches = |start: &String, goal: &String| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![start]);
        while let Some(module) = next.pop() {
            next.extend(imports.get(module).into_iter().flat_map(BTreeMap::keys).filter(|to| seen.insert(*to)));
        }
        seen.contains(goal)
    };
    let all = imports.iter().flat_map(|(from, to)| to.iter().map(move |(to, file)| (from, to, file)));
    all.filter(|(from, to, _)| reaches(to, from))
        .map(|(from, to, file)| format!("{file}: {from} imports {to}"))
        .collect()
}

/// The imports between the modules of a layer that break its order, or that involve a module without a position in it.
fn out_of_order(imports: &Imports, (layer, order): (&str, &str)) -> Vec<String> {
    let position = |module: &str| order.split_whitespace().position(|name| format!("{layer}/{name}") == module);
    let mut found = Vec::new();
    for (from, targets) in
        imports.iter().filter(|(from, _)| from.rsplit_once('/').is_some_and(|(parent, _)| parent == layer))
    {
        let is_allowed = |to: &str| position(to).zip(position(from)).is_some_and(|(to, from)| to < from);
        let forbidden = targets.iter().filter(|(to, _)| !is_allowed(to));
        found.extend(forbidden.map(|(to, file)| format!("{file}: {to} does not come before {from} in ORDERS")));
    }
    found
}

#[test]
fn modules_import_one_way() {
    let imports = imports(&sources());
    assert!(imports["src/broker"].contains_key("src/store"), "the imports were found");
    let found = [cycles(&imports), ORDERS.iter().flat_map(|order| out_of_order(&imports, *order)).collect()].concat();
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

fn planted(files: &[(&str, &str)]) -> Imports {
    imports(&files.iter().map(|(path, text)| Source::planted(path, text)).collect::<Vec<_>>())
}

#[test]
fn cycles_are_found_between_files_and_between_folders() {
    let (a, c) = (("src/x/a.rs", "use super::{b::B, Parent};"), ("src/x/c.rs", "fn f() -> crate::x::a::A {}"));
    assert_eq!(cycles(&planted(&[a, ("src/x/b.rs", "use crate::x::{\n    c::{C, D},\n};"), c])).len(), 3);
    assert_eq!(cycles(&planted(&[a, ("src/x/b/mod.rs", ""), ("src/x/b/deep.rs", "use super::super::a;")])).len(), 2);
    assert!(cycles(&planted(&[a, ("src/x/b.rs", "// use super::a;"), c, ("src/x/mod.rs", "use a::A;")])).is_empty());
}

#[test]
fn imports_against_the_order_are_found() {
    let found = |order: &str, text: &str| {
        let files = [("src/broker/ready/mod.rs", text), ("src/broker/pop/mod.rs", ""), ("src/broker/mod.rs", "")];
        out_of_order(&planted(&files), ("src/broker", order)).len()
    };
    assert_eq!(found("ready pop", "use crate::broker::pop::PopPath;"), 1);
    assert_eq!(found("ready pop", "fn f() -> crate::broker::pop::PopPath {}"), 1);
    assert_eq!(found("ready pop", "use crate::broker::{Broker, pop};"), 1);
    assert_eq!(found("pop", "use crate::broker::pop::PopPath;"), 1);
    assert_eq!(found("pop ready", "use crate::broker::pop::PopPath;\nuse crate::broker::Broker;"), 0);
}
