//! Checks responses against `/openapi.json`: the status and the content type must be documented, the body must match its schema, and
//! it must have no undocumented field. [`super::Client`] does this for the responses of all tests.
//!
//! A violation fails its test. If `REGENT_IT_VIOLATIONS` names a file, the violation is appended to that file instead.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use regent::http::{openapi, table};
use reqwest::Method;
use serde_json::Value;
use serde_json::value::RawValue;

use super::Reply;

/// The OpenAPI document of this build.
pub static DOCUMENT: LazyLock<Value> = LazyLock::new(|| openapi::describe(table::all()));

/// The paths of the document with their segments. Those with an earlier literal segment come first, as they do in the router.
static PATHS: LazyLock<Vec<(&str, Vec<&str>)>> = LazyLock::new(|| {
    let paths = DOCUMENT["paths"].as_object().unwrap().keys();
    let mut paths: Vec<(&str, Vec<&str>)> = paths.map(|path| (path.as_str(), path.split('/').collect())).collect();
    paths.sort_by_key(|(_, segments)| segments.iter().map(|segment| segment.starts_with('{')).collect::<Vec<_>>());
    paths
});

/// How many bytes of response bodies each client validates. Without a limit, tests that generate load would parse every
/// response twice.
const BYTES_PER_CLIENT: usize = 512 << 10;

/// Checks the responses of one client.
#[derive(Debug)]
pub struct Checker {
    bytes_left: AtomicUsize,
}

impl Default for Checker {
    fn default() -> Checker {
        Checker { bytes_left: AtomicUsize::new(BYTES_PER_CLIENT) }
    }
}

impl Checker {
    /// Reports a response that contradicts the document.
    pub fn check(&self, method: &Method, path: &str, reply: &Reply) {
        let Err(violation) = self.judge(method, path, reply) else { return };
        let Some(file) = std::env::var_os("REGENT_IT_VIOLATIONS") else {
            panic!("a response contradicts /openapi.json: {violation}\n{:.2000}", reply.text);
        };
        let mut file = std::fs::OpenOptions::new().create(true).append(true).open(file).unwrap();
        file.write_all(format!("{violation}\n").as_bytes()).unwrap();
    }

    /// Returns an error that describes how the response contradicts the document, if it does.
    pub fn judge(&self, method: &Method, path: &str, reply: &Reply) -> Result<(), String> {
        let is_unknown_route = reply.status == 404 && reply.text.contains("no_such_route");
        // The HTTP library rejects a malformed or oversized request head itself, before there is a route.
        let is_unread = matches!(reply.status, 400 | 414 | 431) && reply.text.is_empty();
        let Some((template, operation)) = operation(method, path).filter(|_| !is_unknown_route && !is_unread) else {
            return Ok(());
        };
        let response = resolved(&operation["responses"][reply.status.to_string()]);
        self.body(response, reply).map_err(|why| format!("{method} {template} {}: {why}", reply.status))
    }

    fn body(&self, response: &Value, reply: &Reply) -> Result<(), String> {
        if response.is_null() {
            return Err("the status is not documented".into());
        }
        if response["content"].is_null() && reply.text.is_empty() {
            return Ok(());
        }
        let content_type = reply.headers.get("content-type").map_or("", |value| value.to_str().unwrap());
        let content_type = content_type.split(';').next().unwrap();
        let schema = &response["content"][content_type]["schema"];
        let spend = |left: usize| left.checked_sub(reply.text.len());
        match content_type {
            _ if schema.is_null() => Err(format!("the content type {content_type:?} is not documented")),
            _ if self.bytes_left.try_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_err() => Ok(()),
            "application/json" => text(schema, &reply.text),
            "application/x-ndjson" => {
                reply.text.lines().filter(|line| !line.is_empty()).try_for_each(|line| text(schema, line))
            }
            _ => Ok(()),
        }
    }
}

/// The path template and the operation that serve a request.
fn operation(method: &Method, path: &str) -> Option<(&'static str, &'static Value)> {
    let sent: Vec<&str> = path.split('/').collect();
    let (template, _) = PATHS.iter().find(|(_, segments)| {
        let takes_rest = matches!(segments.last(), Some(&("{key}" | "{timer}")));
        (segments.len() == sent.len() || takes_rest && segments.len() < sent.len())
            && segments.iter().zip(&sent).all(|(segment, sent)| segment == sent || segment.starts_with('{'))
    })?;
    Some((template, DOCUMENT["paths"][template].get(method.as_str().to_lowercase())?))
}

/// Follows a `$ref`.
pub fn resolved(value: &Value) -> &Value {
    value["$ref"].as_str().map_or(value, |reference| DOCUMENT.pointer(&reference[1..]).unwrap())
}

fn text(schema: &Value, text: &str) -> Result<(), String> {
    let json = serde_json::from_str(text).map_err(|error| format!("the body is not JSON: {error}"))?;
    value(schema, json).map_err(|why| format!("body{why}"))
}

/// Checks a value; an error starts with the path to the field. Payloads stay unparsed, because not all of them fit into a `Value`.
fn value(schema: &Value, json: &RawValue) -> Result<(), String> {
    let (schema, json_text) = (resolved(schema), json.get());
    if let Some(variants) = schema["oneOf"].as_array() {
        let errors: Vec<String> = variants.iter().filter_map(|variant| value(variant, json).err()).collect();
        return match variants.len() - errors.len() {
            1 => Ok(()),
            matches => Err(format!(" matches {matches} variants: {errors:?}")),
        };
    }
    let Some(types) = schema.get("type") else { return Ok(()) };
    let allows = |name: &str| types == name || types.as_array().is_some_and(|all| all.iter().any(|one| one == name));
    let found = match json_text.as_bytes()[0] {
        b'{' => "object",
        b'[' => "array",
        b'"' => "string",
        b't' | b'f' => "boolean",
        b'n' => "null",
        _ if allows("integer") && json_text.parse::<i64>().is_ok() => "integer",
        _ => "number",
    };
    if !allows(found) {
        return Err(format!(" has the type {found}, not {types}"));
    }
    if let Some(words) = schema["enum"].as_array()
        && !words.contains(&serde_json::from_str(json_text).unwrap_or_default())
    {
        return Err(format!(" is {json_text:.100}, which is not in its enum"));
    }
    match found {
        "object" => object(schema, &serde_json::from_str(json_text).unwrap()),
        "array" => {
            let items: Vec<&RawValue> = serde_json::from_str(json_text).unwrap();
            items.into_iter().try_for_each(|item| value(&schema["items"], item).map_err(|why| format!("[]{why}")))
        }
        _ => Ok(()),
    }
}

fn object(schema: &Value, fields: &BTreeMap<String, &RawValue>) -> Result<(), String> {
    let mut required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    if let Some(missing) = required.find(|name| !fields.contains_key(*name)) {
        return Err(format!(".{missing} is missing"));
    }
    fields.iter().try_for_each(|(name, field)| {
        let of_field = schema["properties"].get(name).or(schema.get("additionalProperties"));
        let checked = of_field.map_or_else(|| Err(" is not documented".into()), |of_field| value(of_field, field));
        checked.map_err(|why| format!(".{name}{why}"))
    })
}
