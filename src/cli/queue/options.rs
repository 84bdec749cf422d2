//! Checks and prints queue options. The checks are stricter than those of the HTTP API, which must accept what the
//! published clients send, so that a deployment script stops at a mistake.

use serde_json::{Map, Value};

use crate::broker::catalog::options::ConfigureRequest;
use crate::broker::catalog::options::conflicts::expiry_before_delivery;
use crate::broker::console::QueueOptions;
use crate::cli::names;
use crate::cli::output::{CliResult, Failure, Out, Table, note};
use crate::http::console::options::{Kind, Setting, settings, warnings};
use crate::input;

pub fn setting(name: &str) -> Option<&'static Setting> {
    settings().find(|setting| setting.key == name)
}

fn request(options: Value) -> CliResult<ConfigureRequest> {
    let body = [("queue", "".into()), ("mode", "merge".into()), ("options", options)];
    ConfigureRequest::parse(body.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
        .map_err(|error| Failure::Failed(error.to_string()))
}

/// Parses the options in the broker's description of a queue.
fn stored(queue: &Value) -> Option<QueueOptions> {
    request(queue["options"].clone()).ok()?.apply(None).ok()
}

/// Rejects unknown options and senseless values among the `changes` to a queue, and warns about doubtful ones.
pub fn check(changes: &Map<String, Value>, queue: Option<&Value>) -> CliResult {
    let (request, before) = (request(changes.clone().into())?, queue.and_then(stored).unwrap_or_default());
    let after = request.apply(Some(before.clone())).map_err(|error| Failure::Failed(error.to_string()))?;
    let mut mistakes: Vec<String> = changes.iter().filter_map(|(name, value)| mistake(name, value)).collect();
    // A conflict that the queue already has must not block a change to other options.
    mistakes.extend(expiry_before_delivery(&after).filter(|new| Some(new) != expiry_before_delivery(&before).as_ref()));
    if !mistakes.is_empty() {
        return Err(Failure::Failed(format!("{}\nNothing was changed.", mistakes.join("\n"))));
    }
    request.ignored.iter().for_each(|ignored| note(&ignored.warning));
    warnings(&after).iter().for_each(|warning| note(warning));
    Ok(())
}

fn mistake(name: &str, value: &Value) -> Option<String> {
    let Some(setting) = setting(name) else {
        let near = names::suggestion(name, settings().map(|setting| setting.key));
        return Some(format!("Unknown queue option: {name}.{near}"));
    };
    if value.is_null() || !matches!(setting.kind, Kind::Count(_) | Kind::Time(..)) {
        return None;
    }
    let text = plain(value);
    let why = match setting.parse(&input::typed_whole(&text).map_or_else(|| text.clone(), |number| number.to_string()))
    {
        _ if text.starts_with('-') => "It must not be negative.".to_owned(),
        Ok(seconds) if name == "leaseTime" && seconds == 0 => "A lease lasts at least 1s.".to_owned(),
        parsed => parsed.err()?,
    };
    Some(format!("{name}={text} is invalid. {why}"))
}

/// Prints all options of a queue that have an effect, with their units.
pub fn show(queue: &Value, out: &mut Out) -> CliResult {
    let (options, mut table) = (stored(queue), Table::new(&["option", "value"]));
    if let Some(options) = &options {
        for setting in settings().filter(|setting| setting.has_effect()) {
            table.row([setting.key.to_owned(), setting.shown(options)]);
        }
    }
    // A newer broker may have options or values that this version does not know.
    let sent = queue["options"].as_object().into_iter().flatten();
    for (name, value) in sent.filter(|(name, _)| options.is_none() || setting(name).is_none()) {
        table.row([name.clone(), plain(value)]);
    }
    table.print(out, "")?;
    options.iter().flat_map(warnings).for_each(|warning| note(&warning));
    Ok(())
}

/// Formats a queue option's value for display. Null is shown as "(default)", since the broker omits some defaults.
pub fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "(default)".to_owned(),
        other => other.to_string(),
    }
}

/// Prints the options that a configure request changed, by comparing the earlier `queue` with the `response`.
pub fn show_changes(queue: &Value, response: &Value, out: &mut Out) -> CliResult {
    let (before, mut after) = (&queue["options"], response["options"].clone());
    (after["namespace"], after["task"]) = (response["namespace"].clone(), response["task"].clone());
    let names = [before, &after].into_iter().filter_map(Value::as_object).flat_map(Map::keys);
    let mut table = Table::new(&["option", "before", "after"]);
    for name in names.filter(|name| before[name] != after[name]).collect::<std::collections::BTreeSet<_>>() {
        table.row([name.clone(), plain(&before[name]), plain(&after[name])]);
    }
    table.print(out, "The queue exists, and no option has changed.")
}
