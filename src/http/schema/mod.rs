//! Descriptions of JSON bodies, from which `/openapi.json` is generated.
//!
//! Most handlers get their [`Schema`] from the struct that they serialize (see [`models`]). Routes with a hand-written codec have no
//! such struct, and declare theirs with the functions of this module. `schemars` and `utoipa` would need an unused struct for each of
//! those schemas, and more lines in all.

pub mod models;

/// The JSON Schema of a request body, a response body or one of their fields.
#[derive(Clone, Copy, Debug)]
pub enum Schema {
    /// A schema that refers to no other schema, given as JSON text.
    Plain(&'static str),
    /// An integer within these inclusive bounds.
    Between(i64, i64),
    /// A string enumeration.
    Words(&'static [&'static str]),
    Array(&'static Schema),
    /// An object with arbitrary keys, whose values have this schema.
    Map(&'static Schema),
    Nullable(&'static Schema),
    /// A value that matches exactly one of these schemas.
    Either(&'static [Schema]),
    /// An object with known fields.
    Object(Name, &'static [Field]),
    /// A named union of objects. The optional string names the discriminator field.
    Union(Name, Option<&'static str>, &'static [Schema]),
}

/// The name and description of a schema in the OpenAPI document. Generated clients use the name for their type.
#[derive(Clone, Copy, Debug)]
pub struct Name(pub &'static str, pub &'static str);

#[derive(Clone, Copy, Debug)]
pub struct Field {
    /// The name before `serde` renames the field.
    pub name: &'static str,
    pub schema: Schema,
    pub about: &'static str,
    pub is_required: bool,
    /// Whether the fields of `schema` appear in place of this one.
    pub is_flattened: bool,
    /// The struct's `rename_all` rule and the text of this field's `#[serde(..)]` attribute.
    pub serde: (&'static str, &'static str),
}

/// The schema that allows any JSON value. Use it only for user data, such as payloads.
pub const ANY: Schema = Schema::Plain("{}");
pub const NULL: Schema = Schema::Plain(r#"{"type": "null"}"#);
pub const BOOLEAN: Schema = Schema::Plain(r#"{"type": "boolean"}"#);
pub const TRUE: Schema = Schema::Plain(r#"{"type": "boolean", "enum": [true]}"#);
pub const FALSE: Schema = Schema::Plain(r#"{"type": "boolean", "enum": [false]}"#);
pub const INTEGER: Schema = Schema::Plain(r#"{"type": "integer", "format": "int64"}"#);
pub const COUNT: Schema = Schema::Plain(r#"{"type": "integer", "format": "int64", "minimum": 0}"#);
pub const NUMBER: Schema = Schema::Plain(r#"{"type": "number", "format": "double"}"#);
pub const TEXT: Schema = Schema::Plain(r#"{"type": "string"}"#);
pub const TIME: Schema = Schema::Plain(r#"{"type": "string", "format": "date-time"}"#);
pub const HEADERS: Schema = Schema::Map(&TEXT);

pub const fn between(least: i64, most: i64) -> Schema {
    Schema::Between(least, most)
}

pub const fn words(words: &'static [&'static str]) -> Schema {
    Schema::Words(words)
}

pub const fn array(items: &'static Schema) -> Schema {
    Schema::Array(items)
}

pub const fn nullable(schema: &'static Schema) -> Schema {
    Schema::Nullable(schema)
}

pub const fn either(variants: &'static [Schema]) -> Schema {
    Schema::Either(variants)
}

/// Declares an object schema that the OpenAPI document lists under `name`.
pub const fn component(name: &'static str, about: &'static str, fields: &'static [Field]) -> Schema {
    Schema::Object(Name(name, about), fields)
}

/// A named union. No value may match two of its variants.
pub const fn one_of(name: &'static str, about: &'static str, variants: &'static [Schema]) -> Schema {
    Schema::Union(Name(name, about), None, variants)
}

/// Declares a named union of objects, which are distinguished by the value of their string field `tag`.
pub const fn tagged(name: &'static str, about: &'static str, tag: &'static str, variants: &'static [Schema]) -> Schema {
    Schema::Union(Name(name, about), Some(tag), variants)
}

pub const fn required(name: &'static str, schema: Schema, about: &'static str) -> Field {
    Field { name, schema, about, is_required: true, is_flattened: false, serde: ("", "") }
}

pub const fn optional(name: &'static str, schema: Schema, about: &'static str) -> Field {
    Field { is_required: false, ..required(name, schema, about) }
}

/// Includes all fields of another object.
pub const fn fields_of(object: Schema) -> Field {
    Field { is_flattened: true, ..required("", object, "") }
}

/// Includes all fields of another object as optional fields.
pub const fn optional_fields_of(object: Schema) -> Field {
    Field { is_required: false, ..fields_of(object) }
}

impl Field {
    /// Attaches the struct's `rename_all` rule and the field's `#[serde(..)]` text, so that the schema follows them.
    pub const fn with_serde(self, case: &'static str, attribute: &'static str) -> Field {
        Field { serde: (case, attribute), ..self }
    }
}

impl Schema {
    /// Returns the fields of an object schema with their JSON names, including the fields of flattened structs.
    pub fn fields(self) -> Vec<(String, Field)> {
        let Schema::Object(_, own) = self else { return Vec::new() };
        let mut all = Vec::new();
        for (name, field) in own.iter().copied().map(resolved) {
            if !field.is_flattened {
                all.push((name, field));
                continue;
            }
            for (name, inner) in field.schema.fields() {
                all.push((name, Field { is_required: field.is_required && inner.is_required, ..inner }));
            }
        }
        all
    }
}

/// Returns a field's JSON name, and the field as its `serde` attributes modify it (optional or flattened).
fn resolved(mut field: Field) -> (String, Field) {
    let mut name = field.name.trim_start_matches("r#").to_owned();
    while let Some(at) = name.find('_').filter(|_| field.serde.0 == "camelCase") {
        name.replace_range(at..at + 2, &name[at + 1..at + 2].to_uppercase());
    }
    for option in field.serde.1.split(',') {
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        match (key.trim(), field.schema) {
            ("rename", _) => value.trim().trim_matches('"').clone_into(&mut name),
            ("flatten", _) => field.is_flattened = true,
            ("skip_serializing_if", Schema::Nullable(present)) => (field.is_required, field.schema) = (false, *present),
            ("skip_serializing_if" | "default", _) => field.is_required = false,
            _ => {}
        }
    }
    (name, field)
}
