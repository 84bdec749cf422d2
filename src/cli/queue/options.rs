//! Checks and prints queue options. The checks are stricter than those of the HTTP API, which must accept what the
//! published clients send, so that a deployment script stops at a mistake.

use serde_json::{Map, Value, json};

use crate::broker::catalog::options::conflicts::expiry_before_delivery;
use crate::broker::catalog::options::{ConfigureRequest, retention};
use crate::broker::reports::console::QueueOptions;
use crate::cli::names;
use crate::cli::output::{CliResult, Failure, Out, Table, note};
use crate::http::console::options::{FOR_QUEEN, Kind, Setting, settings, warnings};
use crate::input;
use crate::input::duration::Unit;

/// Stands for an empty text option. It has parentheses because `none` is a valid label.
const UNSET: &str = "(none)";

pub fn setting(name: &str) -> Option<&'static Setting> {
    settings().find(|setting| setting.key == name)
}

/// Lists the options for `regent queue --help`.
pub fn help() -> String {
    let mut text =
        "Queue options, with their defaults. Write times with a unit, such as 500ms, 30s or 7d:\n".to_owned();
    let defaults = QueueOptions::default();
    let first_for_queen = settings().find(|setting| setting.is_for_queen()).map(|setting| setting.key);
    for setting in settings().filter(|setting| setting.has_effect()) {
        if Some(setting.key) == first_for_queen {
            text.push_str(&format!("\n{FOR_QUEEN}, which regent queue shows only if they are set:\n"));
        }
        text.push_str(&format!("  {}={}\n", setting.key, input::shell_word(&exact(setting, &defaults))));
        text.push_str(&format!("      {}\n", setting.about));
    }
    text + "\nFor the options that a worker can override, see docs/reference/protocol/queues.md#precedence.\n"
}

/// Formats an option's value with its unit, so that `--set` reads it back as the same value.
fn exact(setting: &Setting, options: &QueueOptions) -> String {
    let (value, shown) = ((setting.get)(options), setting.shown(options));
    if value.as_str().is_some_and(str::is_empty) {
        return UNSET.to_owned();
    }
    if value.as_i64().is_none_or(|number| number <= 0) {
        return shown;
    }
    let shown = shown.replace(',', "");
    match setting.kind {
        _ if setting.parse(&shown).is_ok_and(|parsed| parsed == value) => shown,
        Kind::Size => format!("{value} bytes"),
        _ => setting.typed(options),
    }
}

/// Formats an option of a queue. It falls back to the `raw` value, because a newer broker may have unknown options.
pub fn shown(name: &str, options: Option<&QueueOptions>, raw: &Value) -> String {
    setting(name).zip(options).map_or_else(|| plain(raw), |(setting, options)| exact(setting, options))
}

/// Converts the value of `--set`. The broker converts a string to the type of the option.
pub fn typed(name: &str, text: &str) -> Value {
    match setting(name).map(|setting| setting.kind) {
        _ if text.is_empty() => Value::Null,
        Some(Kind::Text) if text == UNSET => Value::Null,
        Some(Kind::Text) if text == "none" => {
            note(&format!("{name}=none stores the word \"none\". To clear the option, write {name}= without a value."));
            text.into()
        }
        Some(Kind::Time(Unit::Milliseconds, _)) if input::typed_whole(text) > Some(0) => {
            note(&format!("{name}={text} means {text} ms. For seconds, write {text}s."));
            text.into()
        }
        _ => text.into(),
    }
}

fn request(options: Value) -> CliResult<ConfigureRequest> {
    let body = [("queue", "".into()), ("mode", "merge".into()), ("options", options)];
    ConfigureRequest::parse(body.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
        .map_err(|error| Failure::Failed(error.to_string()))
}

/// Parses the options in the broker's description of a queue.
pub fn stored(queue: &Value) -> Option<QueueOptions> {
    request(chosen(queue).into()).ok()?.apply(None).ok()
}

/// Returns the options in the broker's description of a queue, with null for a `retryLimit` that no user has set.
pub fn chosen(queue: &Value) -> Map<String, Value> {
    let mut options = queue["options"].as_object().cloned().unwrap_or_default();
    let is_unset =
        |limit: &&mut Value| **limit == QueueOptions::default().retry_limit && queue["retryLimitDeclared"] != true;
    if let Some(limit) = options.get_mut("retryLimit").filter(is_unset) {
        *limit = Value::Null;
    }
    options
}

/// Adds `retentionEnabled` to the `changes` if one of their periods turns retention on. The command decides this itself,
/// so that the broker does no more than the user has confirmed.
pub fn add_retention_switch(changes: &mut Map<String, Value>, queue: Option<&Value>) -> CliResult {
    let (mut automatic, before) = (changes.clone(), queue.and_then(stored).unwrap_or_default());
    retention::follow_periods(&mut automatic);
    let after = request(automatic.into())?.apply(Some(before.clone()));
    let after = after.map_err(|error| Failure::Failed(format!("{error}.\nNothing was changed.")))?;
    if after.retention_enabled && !before.retention_enabled {
        changes.insert(retention::SWITCH.to_owned(), true.into());
    }
    Ok(())
}

/// Rejects unknown options and senseless values among the `changes` to a queue, and warns about doubtful ones.
/// Returns the options that the queue will have.
pub fn check(changes: &Map<String, Value>, queue: Option<&Value>) -> CliResult<QueueOptions> {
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
    Ok(after)
}

fn mistake(name: &str, value: &Value) -> Option<String> {
    if name == "encryptionEnabled" && value.is_null() {
        return Some("Set encryptionEnabled to true or false.".to_owned());
    }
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

/// Prints the options of a queue that have an effect, with their units. Those for Queen MQ appear only if they are set.
pub fn show(queue: &Value, out: &mut Out) -> CliResult {
    let (options, mut table) = (stored(queue), Table::new(&["option", "value", ""]));
    if let Some(options) = &options {
        let is_shown = |one: &&Setting| one.has_effect() && !(one.is_for_queen() && one.is_default(options));
        for setting in settings().filter(is_shown) {
            let remark = setting.overridden(options).unwrap_or_default();
            table.row([setting.key.to_owned(), exact(setting, options), remark.to_owned()]);
        }
    }
    // A newer broker may have options or values that this version does not know.
    let sent = queue["options"].as_object().into_iter().flatten();
    for (name, value) in sent.filter(|(name, _)| options.is_none() || setting(name).is_none()) {
        table.row([name.clone(), plain(value), String::new()]);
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
pub fn show_changes(queue: &Value, response: &Value, planned: &QueueOptions, out: &mut Out) -> CliResult {
    let (before, mut after) = (&queue["options"], response["options"].clone());
    (after["namespace"], after["task"]) = (response["namespace"].clone(), response["task"].clone());
    let (old, new) = (stored(queue), stored(&json!({ "options": after })));
    let names = [before, &after].into_iter().filter_map(Value::as_object).flat_map(Map::keys);
    let mut table = Table::new(&["option", "before", "after"]);
    for name in names.filter(|name| before[name] != after[name]).collect::<std::collections::BTreeSet<_>>() {
        table.row([name.clone(), shown(name, old.as_ref(), &before[name]), shown(name, new.as_ref(), &after[name])]);
    }
    // The response does not say whether the default limit is set.
    if let Some(old) = old.filter(|old| old.retry_limit == planned.retry_limit)
        && old.has_declared_retry_limit() != planned.has_declared_retry_limit()
    {
        let limit = |options: &QueueOptions| match options.has_declared_retry_limit() {
            true => options.retry_limit.to_string(),
            false => "(not set)".to_owned(),
        };
        table.row(["retryLimit".to_owned(), limit(&old), limit(planned)]);
    }
    table.print(out, "The queue exists, and no option has changed.")
}
