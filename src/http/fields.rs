//! Reads the fields of a JSON object in a request body, without copying their values.
//!
//! [`fields!`] declares the keys that a decoder knows. Their values stay unparsed until the decoder reads them as a [`Field`]. The decoder
//! therefore chooses the order of its checks, and its errors can name a field without quoting a value of any length.

use std::borrow::Cow;
use std::fmt::{self, Display};

use serde::Deserialize;
use serde::de::{Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::json::{self, Elements};

/// Declares a struct with one [`Field`] for each key, which deserializes from a JSON object and ignores its other keys.
///
/// `check` is the [`KeyCheck`] that every key of the object must pass.
macro_rules! fields {
    (struct $name:ident, check = $check:expr; $($field:ident: $key:literal),+ $(,)?) => {
        #[derive(Default)]
        struct $name<'a> {
            $($field: $crate::http::fields::Field<'a>,)+
            /// Whether the object has other keys.
            has_unknown: bool,
        }

        impl<'a> $crate::http::fields::Object<'a> for $name<'a> {
            const CHECK: $crate::http::fields::KeyCheck = $check;

            fn field(&mut self, key: &str) -> Option<&mut $crate::http::fields::Field<'a>> {
                match key {
                    $($key => Some(&mut self.$field),)+
                    _ => {
                        self.has_unknown = true;
                        None
                    }
                }
            }
        }

        impl<'a> serde::Deserialize<'a> for $name<'a> {
            fn deserialize<D: serde::Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_any($crate::http::fields::ObjectVisitor(Self::default()))
            }
        }
    };
}

pub(super) use fields;

/// Validates one key of a JSON object, or returns an error message. `is_repeated` is true if a declared key appears for
/// the second time.
pub type KeyCheck = fn(key: &str, is_repeated: bool) -> Result<(), String>;

/// Rejects a known key that appears twice.
pub const NO_REPEATS: KeyCheck =
    |key, is_repeated| if is_repeated { Err(format!("duplicate field `{key}`")) } else { Ok(()) };
/// Accepts every key. If a key is repeated, its last value counts.
pub const LAST_WINS: KeyCheck = |_, _| Ok(());

/// A struct that was declared with [`fields!`].
pub trait Object<'a> {
    const CHECK: KeyCheck;

    fn field(&mut self, key: &str) -> Option<&mut Field<'a>>;
}

/// Fills an empty [`Object`] from JSON.
pub struct ObjectVisitor<T>(pub T);

impl<'a, T: Object<'a>> Visitor<'a> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<T, E> {
        Err(json::unexpected_string(&self))
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<T, A::Error> {
        while let Some(Text(key)) = map.next_key()? {
            let field = self.0.field(&key);
            T::CHECK(&key, field.as_ref().is_some_and(|field| field.is_present())).map_err(A::Error::custom)?;
            match field {
                Some(field) => *field = map.next_value()?,
                None => map.next_value::<IgnoredAny>().map(|_| ())?,
            }
        }
        Ok(self.0)
    }
}

/// A JSON string that borrows from the input. It is copied only if it contains escape sequences.
#[derive(Debug, Deserialize)]
pub struct Text<'a>(#[serde(borrow)] pub Cow<'a, str>);

/// The unparsed JSON value of a field, or `None` if its key is absent. An explicit `null` is `Some`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Field<'a>(pub Option<&'a RawValue>);

impl<'de: 'a, 'a> Deserialize<'de> for Field<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&RawValue>::deserialize(deserializer).map(|raw| Field(Some(raw)))
    }
}

impl<'a> Field<'a> {
    pub fn is_present(self) -> bool {
        self.0.is_some()
    }

    pub fn is_true(self) -> bool {
        self.json() == Some("true")
    }

    /// The JSON text of the value.
    pub fn json(self) -> Option<&'a str> {
        self.0.map(RawValue::get)
    }

    /// The value, unless it is absent or `null`.
    pub fn non_null(self) -> Option<&'a RawValue> {
        self.0.filter(|raw| raw.get() != "null")
    }

    /// The value if it is a string of valid Unicode.
    pub fn text(self) -> Option<Cow<'a, str>> {
        let quoted = self.json()?;
        let inner = quoted.strip_circumfix('"', '"')?;
        if inner.contains('\\') {
            serde_json::from_str(quoted).ok().map(Cow::Owned)
        } else {
            Some(Cow::Borrowed(inner))
        }
    }

    /// The value if it is a string, and otherwise the empty string.
    pub fn text_or_empty(self) -> String {
        self.text().unwrap_or_default().into_owned()
    }

    /// A string, or `None` if the value is absent or `null`. The error for any other value starts with `name`.
    pub fn optional_text(self, name: impl Display) -> Result<Option<Cow<'a, str>>, String> {
        self.non_null().map(|_| self.text().ok_or_else(|| format!("{name} must be a string"))).transpose()
    }

    /// A boolean, or `default` if the value is absent or `null`.
    pub fn boolean(self, name: &str, default: bool) -> Result<bool, String> {
        self.non_null().map_or(Ok(default), |raw| raw.get().parse().map_err(|_| format!("{name} must be a boolean")))
    }

    /// The unparsed elements of an array. There are none if the value is absent or `null`.
    pub fn elements(self, name: impl Display) -> Result<Vec<&'a RawValue>, String> {
        let Some(raw) = self.non_null() else { return Ok(Vec::new()) };
        serde_json::from_str(raw.get()).map(|Elements(elements)| elements).map_err(|error| format!("{name}: {error}"))
    }
}
