//! Converts the flattened parameters of the Query protocol to the fields of the JSON protocol.

use std::collections::BTreeMap;

use percent_encoding::percent_decode;
use serde_json::Value;

use super::{Fields, VALUES_MAX, too_many_values};
use crate::http::sqs::error::SqsResult;

type Pairs<'a> = Vec<(&'a str, &'a str)>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shape {
    List,
    /// A map of strings, with the name of the parameter that holds a member's key.
    Map(&'static str),
    TypedMap,
    Entries,
}

/// Returns the JSON field and the shape of the collection whose members are sent under this name.
fn collection(member: &str) -> Option<(&'static str, Shape)> {
    Some(match member {
        "Attribute" => ("Attributes", Shape::Map("Name")),
        "Tag" => ("Tags", Shape::Map("Key")),
        "AttributeName" => ("AttributeNames", Shape::List),
        "MessageAttributeName" => ("MessageAttributeNames", Shape::List),
        "MessageSystemAttributeName" => ("MessageSystemAttributeNames", Shape::List),
        "TagKey" => ("TagKeys", Shape::List),
        "AWSAccountId" => ("AWSAccountIds", Shape::List),
        "ActionName" => ("Actions", Shape::List),
        "MessageAttribute" => ("MessageAttributes", Shape::TypedMap),
        "MessageSystemAttribute" => ("MessageSystemAttributes", Shape::TypedMap),
        _ => return None,
    })
}

pub fn decode(query: &str, body: &[u8]) -> SqsResult<Fields> {
    let forms = [query.as_bytes(), body];
    let mut decoded: Vec<_> = forms.into_iter().flat_map(form_urlencoded::parse).take(VALUES_MAX + 1).collect();
    if decoded.len() > VALUES_MAX {
        return Err(too_many_values());
    }
    // The parser replaces invalid UTF-8 with an allowed character, which would silently change a message.
    let mut replaced = decoded.iter_mut().filter(|(_, value)| value.contains('\u{FFFD}')).peekable();
    if replaced.peek().is_some() && forms.into_iter().any(|form| percent_decode(form).decode_utf8().is_err()) {
        replaced.for_each(|(_, value)| *value = value.replace('\u{FFFD}', "\u{FFFF}").into());
    }
    let pairs: Pairs<'_> = decoded.iter().map(|(name, value)| (&**name, &**value)).collect();
    Ok(unflatten(&pairs, Some(&format!("{}RequestEntry", value_of(&pairs, "Action")))))
}

/// Builds one object. `entry` is the name of batch entries, which exist only at the top level.
fn unflatten(pairs: &[(&str, &str)], entry: Option<&str>) -> Fields {
    let mut fields = Fields::new();
    let mut collections: BTreeMap<(&str, Shape), BTreeMap<u64, Pairs<'_>>> = BTreeMap::new();
    for &(name, value) in pairs {
        let (first, rest) = name.split_once('.').unwrap_or((name, ""));
        let known = if entry == Some(first) { Some(("Entries", Shape::Entries)) } else { collection(first) };
        match known {
            Some(_) if rest.is_empty() && value.is_empty() => {}
            Some(known) => {
                // Amazon also accepts a single member without an index, as in `Attribute.Name`.
                let (index, inner) = rest.split_once('.').unwrap_or((rest, ""));
                let (index, inner) = index.parse::<u64>().map_or((0, rest), |index| (index, inner));
                collections.entry(known).or_default().entry(index).or_default().push((inner, value));
            }
            None if rest.is_empty() => {
                fields.insert(name.to_owned(), value.into());
            }
            None => {}
        }
    }
    for ((name, shape), members) in collections {
        let members = members.values();
        let value: Value = match shape {
            Shape::List => members.map(|member| value_of(member, "")).collect(),
            Shape::Map(key) => members.map(|member| (value_of(member, key), value_of(member, "Value"))).collect(),
            Shape::TypedMap => members.map(|member| (value_of(member, "Name"), typed_value(member))).collect(),
            Shape::Entries => members.map(|member| unflatten(member, None)).collect(),
        };
        fields.insert(name.to_owned(), value);
    }
    fields
}

fn value_of<'a>(pairs: &[(&str, &'a str)], name: &str) -> &'a str {
    pairs.iter().rfind(|pair| pair.0 == name).map_or("", |pair| pair.1)
}

fn typed_value(member: &[(&str, &str)]) -> Value {
    member.iter().filter_map(|(name, value)| Some((name.strip_prefix("Value.")?, *value))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn members_are_nested_and_ordered_by_their_numeric_index() {
        let body = "XRequestEntry.10.Id=b&XRequestEntry.2.Id=a&XRequestEntry.2.MessageAttribute.1.Name=n\
            &XRequestEntry.2.MessageAttribute.1.Value.DataType=String&Tag.1.Key=k&Tag.1.Value=&TagKey=&Other.1=x&Body=%FF";
        let entries = json!([{"Id": "a", "MessageAttributes": {"n": {"DataType": "String"}}}, {"Id": "b"}]);
        assert_eq!(
            Value::Object(decode("Action=X", body.as_bytes()).unwrap()),
            json!({"Action": "X", "Entries": entries, "Tags": {"k": ""}, "Body": "\u{FFFF}"})
        );
    }
}
