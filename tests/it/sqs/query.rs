//! Translates between the JSON form of requests and responses and the Query protocol.

use quick_xml::events::Event;
use serde_json::{Value, json};

const NAMESPACE: &str = "http://queue.amazonaws.com/doc/2012-11-05/";

pub fn encode(action: &str, parameters: &Value) -> String {
    let mut pairs = vec![("Action".to_owned(), action.to_owned()), ("Version".to_owned(), "2012-11-05".to_owned())];
    flatten(action, "", parameters, &mut pairs);
    form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish()
}

fn flatten(action: &str, path: &str, value: &Value, pairs: &mut Vec<(String, String)>) {
    let Value::Object(fields) = value else {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        pairs.push((path.trim_end_matches('.').to_owned(), text));
        return;
    };
    for (name, field) in fields {
        let (singular, key) = match name.as_str() {
            "Entries" => (format!("{action}RequestEntry"), ""),
            "Actions" => ("ActionName".to_owned(), ""),
            "tags" | "Tags" => ("Tag".to_owned(), "Key"),
            plural => (plural.trim_end_matches('s').to_owned(), "Name"),
        };
        let members: Vec<Value> = match field {
            Value::Array(list) => list.clone(),
            Value::Object(map) if name != "Value" => {
                map.iter().map(|(name, value)| json!({ key: name, "Value": value })).collect()
            }
            single => {
                flatten(action, &format!("{path}{name}."), single, pairs);
                continue;
            }
        };
        if members.is_empty() {
            pairs.push((format!("{path}{name}"), String::new()));
        }
        for (index, member) in members.iter().enumerate() {
            flatten(action, &format!("{path}{singular}.{}.", index + 1), member, pairs);
        }
    }
}

pub fn result(action: &str, xml: &str, request_id: &str) -> Value {
    let response = document(action, xml);
    assert_eq!(response["ResponseMetadata"], json!({ "RequestId": request_id }));
    let has_output =
        ["Create", "Get", "List", "Send", "Receive", "Batch", "Task"].iter().any(|word| action.contains(word));
    let result = &response[format!("{action}Result")];
    assert_eq!(!result.is_null(), has_output, "{xml}");
    match result {
        Value::Object(_) => result.clone(),
        _ if action == "ListDeadLetterSourceQueues" => json!({ "queueUrls": [] }),
        _ => json!({}),
    }
}

pub fn error(xml: &str, request_id: &str) -> Value {
    let mut response = document("Error", xml);
    assert_eq!((&response["RequestId"], &response["Error"]["Detail"]), (&json!(request_id), &json!("")));
    response["Error"].take()
}

fn document(action: &str, xml: &str) -> Value {
    assert!(xml.contains(&format!(r#"<{action}Response xmlns="{NAMESPACE}">"#)), "{xml}");
    // A parser rejects these characters, or turns a carriage return into a line feed.
    let is_unsafe = |c: char| (c < ' ' && c != '\t' && c != '\n') || c == '\u{fffe}' || c == '\u{ffff}';
    assert!(!xml.contains(is_unsafe) && !xml.contains("]]>"), "{xml:?}");
    decode(action, xml)[format!("{action}Response")].take()
}

/// Decodes the content of an element.
fn decode(action: &str, xml: &str) -> Value {
    if !xml.contains('<') {
        return Value::from(quick_xml::escape::unescape(xml).unwrap().into_owned());
    }
    let (mut reader, mut object) = (quick_xml::Reader::from_str(xml), json!({}));
    loop {
        match reader.read_event().unwrap() {
            Event::Start(tag) => {
                let content = reader.read_text(tag.name()).unwrap().into_inner();
                insert(action, &mut object, tag.name().0, decode(action, &content));
            }
            Event::Empty(tag) => insert(action, &mut object, tag.name().0, json!("")),
            Event::Decl(_) => {}
            Event::Eof => return object,
            other => panic!("{other:?} between the elements of {xml}"),
        }
    }
}

fn insert(action: &str, object: &mut Value, element: &str, value: Value) {
    let list = match (action, element) {
        ("ListQueues", "QueueUrl") => Some("QueueUrls"),
        ("ListDeadLetterSourceQueues", "QueueUrl") => Some("queueUrls"),
        ("ReceiveMessage", "Message") => Some("Messages"),
        (_, "ListMessageMoveTasksResultEntry") => Some("Results"),
        (_, "BatchResultErrorEntry") => Some("Failed"),
        _ => (element == format!("{action}ResultEntry")).then_some("Successful"),
    };
    if let Some(list) = list {
        object[list] = super::client::items(&object[list]).iter().cloned().chain([value]).collect();
    } else if ["Attribute", "MessageAttribute", "Tag"].contains(&element) {
        let key = value[if element == "Tag" { "Key" } else { "Name" }].as_str().unwrap();
        object[format!("{element}s")][key] = value["Value"].clone();
    } else if element.contains("NumberOfMessages") || ["StartedTimestamp", "SenderFault"].contains(&element) {
        object[element] = serde_json::from_str(value.as_str().unwrap()).unwrap();
    } else {
        assert!(value.is_string() || !element.ends_with('s'), "the collection {element} has a wrapper");
        object[element] = value;
    }
}
