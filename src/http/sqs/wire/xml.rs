//! Writes the fields of the JSON protocol as the XML of the Query protocol.

use quick_xml::escape::escape;
use serde_json::Value;

use super::{Fields, representable};

/// Writes the document `<action>Response`. The names of all elements come from the broker, never from a client.
pub fn document(action: &str, fields: &Fields) -> Vec<u8> {
    let out = format!(r#"<?xml version="1.0"?><{action}Response xmlns="http://queue.amazonaws.com/doc/2012-11-05/">"#);
    let mut writer = Writer { action, out };
    fields.iter().for_each(|(name, value)| writer.field(name, value));
    writer.out.extend(["</", action, "Response>"]);
    writer.out.into_bytes()
}

struct Writer<'a> {
    action: &'a str,
    out: String,
}

impl Writer<'_> {
    fn field(&mut self, name: &str, value: &Value) {
        match (name, value) {
            ("QueueUrls" | "queueUrls", Value::Array(urls)) => self.list("QueueUrl", urls),
            ("Messages", Value::Array(messages)) => self.list("Message", messages),
            ("Failed", Value::Array(entries)) => self.list("BatchResultErrorEntry", entries),
            (_, Value::Array(entries)) => self.list(&format!("{}ResultEntry", self.action), entries),
            ("Attributes", Value::Object(members)) => self.map("Attribute", "Name", members),
            ("MessageAttributes", Value::Object(members)) => self.map("MessageAttribute", "Name", members),
            ("Tags", Value::Object(members)) => self.map("Tag", "Key", members),
            (_, Value::Object(fields)) => {
                self.element(name, |writer| fields.iter().for_each(|(name, value)| writer.field(name, value)));
            }
            (_, Value::String(text)) => self.text(name, text),
            (_, Value::Null) => self.out.extend(["<", name, "/>"]),
            (_, scalar) => self.text(name, &scalar.to_string()),
        }
    }

    fn list(&mut self, name: &str, members: &[Value]) {
        members.iter().for_each(|member| self.field(name, member));
    }

    fn map(&mut self, name: &str, key_name: &str, members: &Fields) {
        for (key, value) in members {
            self.element(name, |writer| {
                writer.text(key_name, key);
                writer.field("Value", value);
            });
        }
    }

    fn text(&mut self, name: &str, text: &str) {
        self.element(name, |writer| {
            for (nth, part) in representable(text).split('\r').enumerate() {
                writer.out.push_str(if nth == 0 { "" } else { "&#xD;" });
                writer.out.push_str(&escape(part));
            }
        });
    }

    fn element(&mut self, name: &str, content: impl FnOnce(&mut Self)) {
        self.out.extend(["<", name, ">"]);
        content(self);
        self.out.extend(["</", name, ">"]);
    }
}
