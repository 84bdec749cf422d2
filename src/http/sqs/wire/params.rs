//! Reads typed parameters from a decoded request, or from one of its nested objects.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::Fields;
use crate::http::json::whole;
use crate::http::sqs::error::{SqsError, SqsResult, invalid, invalid_value, missing};

#[derive(Clone, Copy, Debug)]
pub struct Params<'a>(pub &'a Fields);

fn wrong_type(name: &str, expected: &str) -> SqsError {
    invalid(format!("The parameter {name} must be {expected}."))
}

impl<'a> Params<'a> {
    pub fn of(value: &'a Value) -> Option<Params<'a>> {
        value.as_object().map(Params)
    }

    pub fn get(self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    pub fn text(self, name: &str) -> SqsResult<Option<&'a str>> {
        self.get(name).map(|value| value.as_str().ok_or_else(|| wrong_type(name, "a string"))).transpose()
    }

    pub fn required(self, name: &str) -> SqsResult<&'a str> {
        self.text(name)?.ok_or_else(|| missing(name))
    }

    pub fn number(self, name: &str, range: RangeInclusive<u32>) -> SqsResult<Option<u32>> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let number = whole(value).or_else(|| value.as_str()?.parse().ok());
        let number = number.ok_or_else(|| wrong_type(name, "an integer"))?;
        match u32::try_from(number) {
            Ok(number) if range.contains(&number) => Ok(Some(number)),
            _ => Err(invalid_value(name, number, &format!("Must be between {} and {}.", range.start(), range.end()))),
        }
    }

    /// Reads a list whose members `read` accepts. An absent list is empty.
    pub fn list<T>(self, name: &str, read: impl Fn(&'a Value) -> Option<T>) -> SqsResult<Vec<T>> {
        let Some(value) = self.collection(name) else { return Ok(Vec::new()) };
        let members = value.as_array().ok_or_else(|| wrong_type(name, "a list"))?;
        let members: Option<Vec<T>> = members.iter().map(read).collect();
        members.ok_or_else(|| invalid(format!("A member of {name} has the wrong type.")))
    }

    pub fn required_texts(self, name: &str) -> SqsResult<Vec<&'a str>> {
        Some(self.list(name, Value::as_str)?).filter(|texts| !texts.is_empty()).ok_or_else(|| missing(name))
    }

    /// Reads a map whose values `read` accepts. An absent map is empty.
    pub fn members<T>(self, name: &str, read: impl Fn(&'a Value) -> Option<T>) -> SqsResult<Vec<(&'a str, T)>> {
        let Some(value) = self.collection(name) else { return Ok(Vec::new()) };
        let members = value.as_object().ok_or_else(|| wrong_type(name, "a map"))?;
        let wrong = |key: &str| invalid(format!("The value of {key} in {name} has the wrong type."));
        members.iter().map(|(key, value)| Ok((key.as_str(), read(value).ok_or_else(|| wrong(key))?))).collect()
    }

    /// The Query protocol sends an empty collection as an empty string, and PHP encodes an empty map as a list.
    fn collection(self, name: &str) -> Option<&'a Value> {
        self.get(name).filter(|value| value.as_str() != Some("") && !value.as_array().is_some_and(Vec::is_empty))
    }
}
