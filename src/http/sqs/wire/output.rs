//! The result of an action, before it is encoded.

use serde_json::Value;

use super::Fields;

#[derive(Debug, Default)]
pub struct Output(pub Fields);

impl Output {
    pub fn of(name: &str, value: impl Into<Value>) -> Output {
        Output::default().with(name, value)
    }

    /// Adds a field, unless it is absent or an empty collection. Amazon omits those, and clients depend on it.
    pub fn with(mut self, name: &str, value: impl Into<Value>) -> Output {
        match value.into() {
            Value::Null => {}
            Value::Array(members) if members.is_empty() => {}
            Value::Object(members) if members.is_empty() => {}
            value => {
                self.0.insert(name.to_owned(), value);
            }
        }
        self
    }
}

impl From<Output> for Value {
    fn from(output: Output) -> Value {
        Value::Object(output.0)
    }
}
