//! The query parameters of the OpenAPI document are those that the handlers read: the sources of `src/http` are searched for
//! what each handler, and each function that it hands its query on to, reads by name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use regent::http::table;
use regex::Regex;

use crate::harness::DOCUMENT;

/// Functions of `src/http` by their path, with their text.
fn functions() -> BTreeMap<String, String> {
    let start = Regex::new(r"(?m)^(?:pub(?:\([a-z]+\))? )?(?:async )?fn ([a-z_0-9]+)").unwrap();
    let mut functions = BTreeMap::new();
    for path in files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/http")) {
        let module = path.strip_prefix(env!("CARGO_MANIFEST_DIR")).unwrap().with_extension("");
        let module = module.to_str().unwrap().replace("src/", "regent/").replace('/', "::").replace("::mod", "");
        let text = std::fs::read_to_string(&path).unwrap();
        let code = text.split("#[cfg(test)]").next().unwrap();
        for found in start.captures_iter(code) {
            let from = found.get(0).unwrap().start();
            let to = code[from..].find("\n}\n").map_or(code.len(), |end| from + end);
            functions.insert(format!("{module}::{}", &found[1]), code[from..to].to_owned());
        }
    }
    functions
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// What a function reads from the query, and what those read that take the query from it.
fn keys(name: &str, functions: &BTreeMap<String, String>, seen: &mut BTreeSet<String>) -> BTreeSet<String> {
    let Some(text) = functions.get(name).filter(|_| seen.insert(name.to_owned())) else { return BTreeSet::new() };
    // `query.text("key")`, `instant_of(query, "key")`, and closures that take the key alone.
    let read = Regex::new(
        r#"(?:query|\)\?)\s*\.(?:text|name|given|integer|duration|boolean)\("(\w+)"|instant_of\(&?query, "(\w+)"|\b(?:name|label|positive|number|flag)\("(\w+)""#,
    )
    .unwrap();
    let mut keys: BTreeSet<String> = read
        .captures_iter(text)
        .map(|found| found.iter().skip(1).flatten().next().unwrap().as_str().to_owned())
        .collect();
    let (module, (_, body)) = (name.rsplit_once("::").unwrap().0, text.split_once('{').unwrap());
    let takes_query = |other: &&String| functions[*other].split('{').next().unwrap().contains("query: ");
    // A function, not a method.
    for found in Regex::new(r"(?:^|[^.\w]|\.\.)([a-z_]+)\(").unwrap().captures_iter(body) {
        let is_named = |other: &&String| other.ends_with(&format!("::{}", &found[1]));
        let callees: Vec<&String> = functions.keys().filter(is_named).collect();
        let own = callees.iter().copied().find(|callee| callee.starts_with(&format!("{module}::")));
        for callee in own.map_or(callees, |own| vec![own]).into_iter().filter(takes_query) {
            keys.extend(self::keys(callee, functions, seen));
        }
    }
    keys
}

#[test]
fn the_documented_query_parameters_are_those_that_handlers_read() {
    let functions = functions();
    let mut with_some = 0;
    for route in table::all().filter(|route| !route.is_page) {
        let read = keys(&format!("{}::{}", route.handled_by.0, route.handled_by.1), &functions, &mut BTreeSet::new());
        let path = route.path.replace("{*", "{");
        let operation = &DOCUMENT["paths"][&path][route.method.into_str().to_lowercase()];
        let documented: BTreeSet<String> = operation["parameters"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|parameter| parameter["in"] == "query")
            .map(|parameter| parameter["name"].as_str().unwrap().to_owned())
            .collect();
        assert_eq!(documented, read, "{} {path}: documented, read by {:?}", route.method.into_str(), route.handled_by);
        let declared: Vec<_> = route.query.iter().copied().flatten().map(|one| one.name).collect();
        assert_eq!(declared.len(), documented.len(), "{path}: none twice");
        with_some += usize::from(!documented.is_empty());
    }
    assert!(with_some > 20, "{with_some} routes with query parameters: the search finds what is read");
}
