//! The option `--where`, with which commands name a consumer group's filter.

use serde_json::{Map, Value};

use super::output::{CliResult, Failure, shell_word};
use crate::broker::catalog::filter::Filter;

/// A header's name, and one value that it may have.
pub type Condition = (String, String);

pub fn condition(text: &str) -> Result<Condition, &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected HEADER=VALUE, such as type=order.paid")?;
    Ok((name.to_ascii_lowercase(), value.to_owned()))
}

/// Returns the filter that the conditions describe, or `None` if there are none.
pub fn filter_of(conditions: &[Condition]) -> CliResult<Option<Value>> {
    let mut by_name = Map::new();
    for (name, _) in conditions {
        let values = conditions.iter().filter(|(other, _)| other == name).map(|(_, value)| value.as_str());
        by_name.insert(name.clone(), values.collect());
    }
    let filter = Filter::from_value(&Value::Object(by_name))
        .map_err(|error| Failure::Usage(format!("Invalid filter: {error}.")))?;
    Ok(filter.as_ref().map(Filter::to_value))
}

/// Returns the conditions of a filter in the form in which the broker lists it.
pub fn conditions_of(filter: &Value) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for (name, values) in filter.as_object().into_iter().flatten() {
        let values = values.as_array().into_iter().flatten().filter_map(Value::as_str);
        conditions.extend(values.map(|value| (name.clone(), value.to_owned())));
    }
    conditions
}

/// Writes a filter as the options that describe it.
pub fn as_options(filter: &Value) -> String {
    let option = |(name, value): &Condition| format!("--where {}", shell_word(&format!("{name}={value}")));
    conditions_of(filter).iter().map(option).collect::<Vec<_>>().join(" ")
}
