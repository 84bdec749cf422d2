//! Looks up queues and consumer groups, so that a mistyped name gets a clear message and a suggestion.

use serde_json::Value;

use super::client::{Broker, escaped, query};
use super::output::{CliResult, Failure, shell_word};
use crate::broker::reports::problems::group_argument;
use crate::input::suggest;

/// The number of queues to list per request.
const PAGE: usize = 10_000;

/// Returns a hint such as " Did you mean orders?" if one of `known` is close to `name`, and an empty string otherwise.
pub fn suggestion<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    suggest::nearest(name, known).map(|near| format!(" Did you mean {}?", shell_word(near))).unwrap_or_default()
}

/// The flag of `regent queue` or `regent group` that does what `verb` does in other brokers' tools.
pub fn flag_for(command: &str, verb: &str) -> Option<&'static str> {
    match (command, verb) {
        (_, "show" | "info" | "describe") => Some(""),
        (_, "delete" | "rm" | "remove") => Some(" --delete"),
        ("queue", "create" | "add") => Some(" --create"),
        ("queue", "configure" | "config" | "edit" | "set" | "update") => Some(" --set OPTION=VALUE"),
        (_, "pause") => Some(" --pause"),
        (_, "resume") => Some(" --resume"),
        _ => None,
    }
}

/// Suggests a command if `word`, which names no queue or group, was probably meant as a subcommand of `command`.
pub fn command_hint(command: &str, word: &str) -> Option<String> {
    let meant = match (command, word) {
        (_, "list" | "ls") => format!("{command}s"),
        (_, "help") => format!("{command} --help"),
        ("queue", "purge" | "clear") => "erase NAME --all".to_owned(),
        _ => format!("{command} NAME{}", flag_for(command, word)?),
    };
    Some(format!(" Did you mean: regent {meant}"))
}

pub fn items(value: &Value) -> Vec<Value> {
    value.as_array().cloned().unwrap_or_default()
}

/// All queues, with their message counts.
pub async fn all_queues(broker: &Broker) -> CliResult<Vec<Value>> {
    queues(broker, None).await
}

/// The queue with this name or all queues, with their message counts.
pub async fn queues(broker: &Broker, name: Option<&str>) -> CliResult<Vec<Value>> {
    let mut queues = Vec::new();
    loop {
        let (limit, offset) = (PAGE.to_string(), queues.len().to_string());
        let path = query(&[("queue", name), ("lag", Some("true")), ("limit", Some(&limit)), ("offset", Some(&offset))]);
        let page = items(&broker.get(&format!("/api/v1/status/queues{path}")).await?["queues"]);
        let is_last = page.len() < PAGE;
        queues.extend(page);
        if is_last {
            return Ok(queues);
        }
    }
}

pub fn queue_path(name: &str) -> CliResult<String> {
    if name.is_empty() {
        let why = "The queue name is empty. To remove a queue that has an empty name, run: regent queue '' --delete";
        return Err(Failure::Failed(why.to_owned()));
    }
    Ok(format!("/api/v1/resources/queues/{}", escaped(name)))
}

/// A queue with its counts and options, or `None` if it does not exist.
pub async fn find_queue(broker: &Broker, name: &str) -> CliResult<Option<Value>> {
    match broker.get(&queue_path(name)?).await {
        Err(failure) if failure.is_not_found() => Ok(None),
        found => found.map(Some),
    }
}

/// Like [`find_queue`], but a missing queue is an error.
pub async fn existing_queue(broker: &Broker, name: &str) -> CliResult<Value> {
    match find_queue(broker, name).await? {
        Some(queue) => Ok(queue),
        None => Err(Failure::Failed(queue_not_found(broker, name).await)),
    }
}

/// Builds the error message for a queue that does not exist, suggesting a similar name if there is one.
pub async fn queue_not_found(broker: &Broker, name: &str) -> String {
    let queues = all_queues(broker).await.unwrap_or_default();
    let near = suggestion(name, queues.iter().filter_map(|queue| queue["name"].as_str()));
    let near = near + &command_hint("queue", name).unwrap_or_default();
    format!("Queue not found: {}.{near}", shell_word(name))
}

/// Returns an error message if the queue does not exist. Returns `None` if it exists or the lookup fails.
pub async fn missing_queue(broker: &Broker, name: &str) -> Option<String> {
    if matches!(find_queue(broker, name).await, Ok(None)) { Some(queue_not_found(broker, name).await) } else { None }
}

/// The consumer groups of one queue or of all queues, with one entry per group and queue.
pub async fn groups(broker: &Broker, queue: Option<&str>) -> CliResult<Vec<Value>> {
    let filter = query(&[("consumers", Some("true")), ("queue", queue)]);
    let mut groups = items(&broker.get(&format!("/api/v1/consumer-groups{filter}")).await?);
    // Older brokers ignore the parameter `queue`, and no broker filters by the empty name.
    groups.retain(|group| queue.is_none_or(|queue| group["queueName"] == queue));
    Ok(groups)
}

/// Returns a "Did you mean" hint if `name` is close to the name of one of `groups`, or else an empty string.
pub fn group_suggestion(name: &str, groups: &[Value]) -> String {
    suggestion(name, groups.iter().filter_map(|group| group["name"].as_str()).map(group_argument))
}

/// Returns a notice that the consumer group will be created. Returns `None` if the group already exists in the queue,
/// or if that cannot be determined.
pub async fn new_group(broker: &Broker, name: &str, queue: &str) -> Option<String> {
    // Fetch this group directly, because the list of all groups can be slow and out of date.
    let positions = broker.get(&format!("/api/v1/consumer-groups/{}", escaped(name))).await.ok()?;
    if positions.as_object()?.iter().any(|(known, cursors)| known == queue || cursors["truncated"] == true) {
        return None;
    }
    // A queue without partitions has no cursors, so there is no way to tell whether the group exists.
    find_queue(broker, queue).await.ok()??["partitions"].get(0)?;
    let near = group_suggestion(name, &groups(broker, Some(queue)).await.unwrap_or_default());
    let name = group_argument(name);
    Some(format!("Queue {queue} has no consumer group {name}, so this command creates it.{near}"))
}
