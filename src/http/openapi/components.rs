//! Converts a [`Schema`] to the JSON Schema of `/openapi.json`.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::http::schema::{Name, Schema};

/// The named schemas that a document refers to.
#[derive(Debug, Default)]
pub(super) struct Components(pub BTreeMap<&'static str, Value>);

impl Components {
    /// Converts a schema to JSON Schema. A named schema is added to the components, and the result refers to it.
    pub fn convert(&mut self, schema: Schema) -> Value {
        match schema {
            Schema::Plain(text) => serde_json::from_str(text).unwrap_or_default(),
            Schema::Between(least, most) => {
                json!({"type": "integer", "format": "int64", "minimum": least, "maximum": most})
            }
            Schema::Words(words) => json!({"type": "string", "enum": words}),
            Schema::Array(items) => json!({"type": "array", "items": self.convert(*items)}),
            Schema::Map(values) => json!({"type": "object", "additionalProperties": self.convert(*values)}),
            Schema::Nullable(inner) => or_null(self.convert(*inner)),
            Schema::Either(variants) => {
                json!({"oneOf": variants.iter().map(|one| self.convert(*one)).collect::<Value>()})
            }
            Schema::Object(name, _) => {
                let object = self.object(schema);
                self.add(name, object)
            }
            Schema::Union(name, tag, variants) => {
                let mut union = self.convert(Schema::Either(variants));
                if let Some(tag) = tag {
                    union["discriminator"] = json!({"propertyName": tag, "mapping": self.mapping(tag, variants)});
                }
                self.add(name, union)
            }
        }
    }

    fn object(&mut self, schema: Schema) -> Value {
        let (mut properties, mut required) = (Map::new(), Vec::new());
        for (name, field) in schema.fields() {
            let mut property = self.convert(field.schema);
            if !field.about.is_empty() {
                property["description"] = field.about.trim().into();
            }
            if field.is_required {
                required.push(name.clone());
            }
            properties.insert(name, property);
        }
        json!({"type": "object", "required": required, "properties": properties})
    }

    /// Builds an OpenAPI discriminator mapping: from each value of the field `tag` to the `$ref` of its variant.
    fn mapping(&mut self, tag: &str, variants: &[Schema]) -> Map<String, Value> {
        let mut mapping = Map::new();
        for variant in variants {
            let reference = self.convert(*variant)["$ref"].take();
            for (name, field) in variant.fields() {
                if let (true, Schema::Words(words)) = (name == tag, field.schema) {
                    mapping.extend(words.iter().map(|word| ((*word).to_owned(), reference.clone())));
                }
            }
        }
        mapping
    }

    fn add(&mut self, Name(name, about): Name, mut schema: Value) -> Value {
        schema["description"] = about.trim().into();
        debug_assert!(self.0.get(name).is_none_or(|known| *known == schema), "two schemas are named {name}");
        self.0.insert(name, schema);
        json!({"$ref": format!("#/components/schemas/{name}")})
    }
}

fn or_null(mut schema: Value) -> Value {
    if schema["type"].is_string() && schema["enum"].is_null() {
        schema["type"] = json!([schema["type"], "null"]);
    } else if schema != json!({}) {
        schema = json!({"oneOf": [schema, {"type": "null"}]});
    }
    schema
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::schema::models::{Described, Rows, encode, models};
    use crate::http::schema::words;

    models! {
        Serialize, "camelCase";

        /// Inner.
        struct Inner {
            live_1h: Option<bool>,
        }

        /// Outer.
        struct Outer<'a> {
            /// A word.
            r#type: &'a str = words(&["a"]),
            #[serde(rename = "total_MB", skip_serializing_if = "Option::is_none")]
            total: Option<String>,
            #[serde(flatten)]
            inner: Inner,
            all_rows: Rows<'a, Inner>,
        }
    }

    #[test]
    fn the_schema_of_a_struct_follows_its_serde_attributes() {
        let all_rows = Rows::new([Inner { live_1h: Some(true) }].into_iter());
        let outer = Outer { r#type: "a", total: None, inner: Inner { live_1h: None }, all_rows };
        assert_eq!(encode(&outer), br#"{"type":"a","live1h":null,"allRows":[{"live1h":true}]}"#);
        let mut components = Components::default();
        assert_eq!(components.convert(Outer::SCHEMA), json!({"$ref": "#/components/schemas/Outer"}));
        let properties = json!({
            "type": {"type": "string", "enum": ["a"], "description": "A word."},
            "total_MB": {"type": "string"},
            "live1h": {"type": ["boolean", "null"]},
            "allRows": {"type": "array", "items": {"$ref": "#/components/schemas/Inner"}},
        });
        assert_eq!(
            components.0["Outer"],
            json!({"type": "object", "required": ["type", "live1h", "allRows"], "properties": properties, "description": "Outer."})
        );
    }
}
