//! Parses JSON like Docker, which is written in Go: field names match regardless of case, unknown fields are ignored,
//! and `null` is an empty string, list or object. All request bodies are parsed with [`read`]. Keys of maps (labels,
//! options) are user data and stay unchanged.

use std::cell::OnceCell;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue, header};
use parking_lot::Mutex;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Unexpected, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Map, Value};

/// Maximum number of unknown fields that a response names, and maximum length of a name.
const MAX_REPORTED_FIELDS: usize = 8;
const MAX_REPORTED_LENGTH: usize = 100;

/// Obsolete fields that clients still send; these cause no warning.
const OBSOLETE: [&str; 1] = ["CheckDuplicate"];

/// The unknown fields of one request. They are ignored, and a response header names them, because most are typing
/// errors.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnknownFields(Arc<Mutex<Vec<String>>>);

impl UnknownFields {
    fn add(&self, field: &str) {
        if OBSOLETE.contains(&field) {
            return;
        }
        let mut fields = self.0.lock();
        if fields.len() < MAX_REPORTED_FIELDS {
            let visible = field
                .chars()
                .map(|character| if character.is_ascii_graphic() && character != '"' { character } else { '?' });
            fields.push(visible.take(MAX_REPORTED_LENGTH).collect());
        }
    }

    /// Adds a `Warning` header (RFC 7234, 5.5) that names the fields, if there are any.
    pub(crate) fn announce(&self, headers: &mut HeaderMap) {
        let mut fields = self.0.lock().clone();
        if fields.is_empty() {
            return;
        }
        fields.sort_unstable();
        let fields = fields.join(", ");
        if let Ok(value) = HeaderValue::from_str(&format!("299 skep \"unknown fields were ignored: {fields}\"")) {
            headers.insert(header::WARNING, value);
        }
    }
}

/// Why a JSON value is not of the expected type.
#[derive(Debug, thiserror::Error)]
pub enum Mismatch {
    /// The value as a whole is not an object.
    #[error("a JSON object, {{\"Name\": value, …}}, is expected and {0} was sent")]
    NoObject(&'static str),
    /// A field is invalid.
    #[error("{path}: {why}")]
    Field {
        /// The path of the field in the API's terms.
        path: String,
        /// The parser's message.
        why: serde_json::Error,
    },
    /// The object is invalid, for example because it lacks a field.
    #[error(transparent)]
    Object(serde_json::Error),
}

/// Deserializes a value. An error names the field in the API's terms.
pub(crate) fn read<T: DeserializeOwned>(value: Value, ignored: &UnknownFields) -> Result<T, Mismatch> {
    let found = match &value {
        Value::Object(_) | Value::Null => {
            let failed = OnceCell::new();
            let reader = ValueDeserializer { value, path: String::new(), ignored, failed: &failed };
            return T::deserialize(reader).map_err(|why| match failed.into_inner() {
                Some(path) if !path.is_empty() => Mismatch::Field { path, why },
                _ => Mismatch::Object(why),
            });
        }
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
    };
    Err(Mismatch::NoObject(found))
}

/// The path of a member of the object at `path`.
fn member_path(path: &str, name: &str) -> String {
    skep_budget::checkpoint();
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

/// A JSON value and its path; implements `Deserializer`.
struct ValueDeserializer<'a> {
    value: Value,
    path: String,
    ignored: &'a UnknownFields,
    /// The path of the value that failed. The innermost value sets it first.
    failed: &'a OnceCell<String>,
}

impl ValueDeserializer<'_> {
    /// Replaces `null` with `empty`.
    fn null_as(mut self, empty: Value) -> Self {
        if self.value.is_null() {
            self.value = empty;
        }
        self
    }

    /// Records that this value is invalid, unless a value inside it is.
    fn fail(&self) {
        self.failed.get_or_init(|| self.path.clone());
    }

    fn items(&self, items: Vec<Value>) -> impl Iterator<Item = Self> {
        items.into_iter().enumerate().map(|(index, value)| Self {
            value,
            path: format!("{}[{index}]", self.path),
            ..*self
        })
    }

    fn members(&self, members: Map<String, Value>) -> impl Iterator<Item = (String, Self)> {
        members.into_iter().map(|(name, value)| {
            let path = member_path(&self.path, &name);
            (name, Self { value, path, ..*self })
        })
    }

    /// Takes the members of this object that match `fields`, and renames them. An exact match has precedence.
    fn known_members(&mut self, fields: &[&str]) -> Result<Map<String, Value>, serde_json::Error> {
        let no_object = |found| Err(serde_json::Error::invalid_type(Unexpected::Other(found), &"an object"));
        let mut members = match self.value.take() {
            Value::Object(members) => members,
            Value::Null => Map::new(),
            Value::Bool(_) => return no_object("boolean"),
            Value::Number(_) => return no_object("number"),
            Value::String(_) => return no_object("string"),
            Value::Array(_) => return no_object("list"),
        };
        let mut known: Map<String, Value> = fields.iter().filter_map(|field| members.remove_entry(*field)).collect();
        for (name, value) in members {
            match fields.iter().find(|field| field.eq_ignore_ascii_case(&name)) {
                Some(field) => _ = known.entry(*field).or_insert(value),
                None => self.ignored.add(&member_path(&self.path, &name)),
            }
        }
        Ok(known)
    }
}

// These methods are compiled for each type of the API, so they leave all other work to the methods above.
impl<'de> Deserializer<'de> for ValueDeserializer<'_> {
    type Error = serde_json::Error;

    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Self::Error> {
        let read = match self.value.take() {
            Value::Array(items) => SeqDeserializer::new(self.items(items)).deserialize_any(visitor),
            Value::Object(members) => visitor.visit_map(MapDeserializer::new(self.members(members))),
            scalar => scalar.deserialize_any(visitor),
        };
        read.inspect_err(|_| self.fail())
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        let read =
            self.known_members(fields).and_then(|known| visitor.visit_map(MapDeserializer::new(self.members(known))));
        read.inspect_err(|_| self.fail())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        let Self { value, path, failed, .. } = self;
        value.deserialize_enum(name, variants, visitor).inspect_err(|_| _ = failed.set(path))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.null_as(Value::String(String::new())).deserialize_any(visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.null_as(Value::Array(Vec::new())).deserialize_any(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.null_as(Value::Object(Map::new())).deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str bytes byte_buf unit unit_struct tuple tuple_struct
        identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, serde_json::Error> for ValueDeserializer<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use bollard_stubs::models::ServiceSpec;
    use serde_json::json;

    use super::*;

    fn read_service(given: Value) -> Result<(Value, String), String> {
        let ignored = UnknownFields::default();
        let spec: ServiceSpec = read(given, &ignored).map_err(|error| error.to_string())?;
        let mut headers = HeaderMap::new();
        ignored.announce(&mut headers);
        let warning = headers.get(header::WARNING).map(|value| value.to_str().unwrap().to_owned());
        Ok((serde_json::to_value(spec).unwrap(), warning.unwrap_or_default()))
    }

    #[test]
    fn field_names_ignore_case_and_map_keys_are_kept() {
        let given = json!({
            "name": "web", "LABELS": { "name": "a", "Name": "b", "empty": null },
            "taskTemplate": { "containerSpec": { "image": "i", "args": [null, "x"], "env": null } },
            "mode": { "global": {} },
        });
        let expected = json!({
            "Name": "web", "Labels": { "name": "a", "Name": "b", "empty": "" },
            "TaskTemplate": { "ContainerSpec": { "Image": "i", "Args": ["", "x"] } },
            "Mode": { "Global": {} },
        });
        assert_eq!(read_service(given), Ok((expected, String::new())));
    }

    #[test]
    fn an_exact_name_has_precedence() {
        let (spec, _) = read_service(json!({ "NAME": "a", "Name": "b", "name": "c" })).unwrap();
        assert_eq!(spec, json!({ "Name": "b" }));
    }

    #[test]
    fn unknown_fields_are_ignored_and_reported() {
        let given = json!({ "Nmae": "x", "Mode": { "Replicated": { "Replica\ns": 3 } } });
        let (spec, warning) = read_service(given).unwrap();
        assert_eq!(spec, json!({ "Mode": { "Replicated": {} } }));
        assert_eq!(warning, r#"299 skep "unknown fields were ignored: Mode.Replicated.Replica?s, Nmae""#);
        let many: Map<String, Value> =
            (0..1000).map(|number| (format!("{number}{}", "x".repeat(5000)), json!(1))).collect();
        assert!(read_service(Value::Object(many)).unwrap().1.len() < 1000);
    }

    #[test]
    fn an_error_names_the_field() {
        let wrong = json!({ "mode": { "replicated": { "replicas": "many" } } });
        assert!(read_service(wrong).unwrap_err().starts_with("Mode.Replicated.Replicas: "));
        for wrong in [json!([]), json!([{}, null, null, null]), json!("global")] {
            assert!(read_service(json!({ "Mode": wrong })).unwrap_err().contains("expected an object"));
        }
        for wrong in [json!([]), json!("x"), json!(1)] {
            assert!(read_service(wrong).unwrap_err().contains("a JSON object"));
        }
        assert_eq!(read_service(Value::Null), Ok((json!({}), String::new())), "null is an object without fields");
    }
}
