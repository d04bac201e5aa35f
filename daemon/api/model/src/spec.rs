//! Reads and writes the specs of services and tasks as Docker does, for `#[serde(with = …)]`.
//!
//! Docker writes `Healthcheck` in a container's spec, but its OpenAPI document, and so the type in [`crate::docker`],
//! has `HealthCheck`. Without this module, a client that reads a spec and sends it back would remove the health check.

use serde::de::DeserializeOwned;
use serde::ser::SerializeStruct;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;
use serde_json::value::RawValue;

const IN_MODEL: &str = "HealthCheck";
const ON_WIRE: &str = "Healthcheck";

pub(crate) fn serialize<T: Serialize, S: Serializer>(spec: &T, serializer: S) -> Result<S::Ok, S::Error> {
    spec.serialize(OnWire(serializer))
}

pub(crate) fn deserialize<'de, T: DeserializeOwned, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    let text = Box::<RawValue>::deserialize(deserializer)?;
    // A `Value` in between doubles the time of a long list.
    if !text.get().contains(ON_WIRE) {
        return serde_json::from_str(text.get()).map_err(de::Error::custom);
    }
    let mut spec: Value = serde_json::from_str(text.get()).map_err(de::Error::custom)?;
    rename_health_check(&mut spec);
    serde_json::from_value(spec).map_err(de::Error::custom)
}

/// Gives the health check in the spec of a service or task the name that the model has.
fn rename_health_check(spec: &mut Value) {
    let task = match spec.get_mut("TaskTemplate") {
        Some(task) => task,
        None => spec,
    };
    if let Some(Value::Object(container)) = task.get_mut("ContainerSpec")
        && let Some(value) = container.remove(ON_WIRE)
    {
        container.insert(IN_MODEL.to_owned(), value);
    }
}

/// Wraps a serializer, and each value that it writes. It renames the health check, and sorts hash maps so that the text
/// is deterministic. A `Value` of the whole spec would do both, but takes most of the time of a list.
struct OnWire<T>(T);

impl<T: Serialize> Serialize for OnWire<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize(&self.0, serializer)
    }
}

impl<S: SerializeStruct> SerializeStruct for OnWire<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_field<T: Serialize + ?Sized>(&mut self, name: Name, value: &T) -> Result<(), S::Error> {
        self.0.serialize_field(if name == IN_MODEL { ON_WIRE } else { name }, &OnWire(value))
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.0.end()
    }
}

type Name = &'static str;

/// Defines methods that only call the wrapped serializer.
macro_rules! forward {
    ($($method:ident $(<$value:ident>)? ($($argument:ident: $type:ty),*) -> $result:ident;)*) => {$(
        fn $method $(<$value: Serialize + ?Sized>)? (self, $($argument: $type),*) -> Result<S::$result, S::Error> {
            self.0.$method($($argument),*)
        }
    )*};
}

// Specs nest only through structs, options and vectors.
impl<S: Serializer> Serializer for OnWire<S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeStruct = OnWire<S::SerializeStruct>;
    type SerializeSeq = S::SerializeSeq;
    type SerializeMap = S::SerializeMap;
    type SerializeTuple = S::SerializeTuple;
    type SerializeTupleStruct = S::SerializeTupleStruct;
    type SerializeTupleVariant = S::SerializeTupleVariant;
    type SerializeStructVariant = S::SerializeStructVariant;

    fn serialize_struct(self, name: Name, len: usize) -> Result<Self::SerializeStruct, S::Error> {
        self.0.serialize_struct(name, len).map(OnWire)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.serialize_some(&OnWire(value))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<S::Ok, S::Error> {
        self.0.collect_seq(items.into_iter().map(OnWire))
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        members: I,
    ) -> Result<S::Ok, S::Error> {
        serde_json::value::Serializer.collect_map(members).map_err(ser::Error::custom)?.serialize(self.0)
    }

    forward! {
        serialize_bool(value: bool) -> Ok;
        serialize_i8(value: i8) -> Ok;
        serialize_i16(value: i16) -> Ok;
        serialize_i32(value: i32) -> Ok;
        serialize_i64(value: i64) -> Ok;
        serialize_u8(value: u8) -> Ok;
        serialize_u16(value: u16) -> Ok;
        serialize_u32(value: u32) -> Ok;
        serialize_u64(value: u64) -> Ok;
        serialize_f32(value: f32) -> Ok;
        serialize_f64(value: f64) -> Ok;
        serialize_char(value: char) -> Ok;
        serialize_str(value: &str) -> Ok;
        serialize_bytes(value: &[u8]) -> Ok;
        serialize_none() -> Ok;
        serialize_unit() -> Ok;
        serialize_unit_struct(name: Name) -> Ok;
        serialize_unit_variant(name: Name, index: u32, variant: Name) -> Ok;
        serialize_newtype_struct<T>(name: Name, value: &T) -> Ok;
        serialize_newtype_variant<T>(name: Name, index: u32, variant: Name, value: &T) -> Ok;
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_map(len: Option<usize>) -> SerializeMap;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct;
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeTupleVariant;
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeStructVariant;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use crate::service::Service;

    #[test]
    fn a_health_check_is_read_and_written_with_docker_s_spelling() {
        let spec = json!({ "TaskTemplate": { "ContainerSpec": { "Healthcheck": { "Test": ["NONE"] } } } });
        let service: Service = serde_json::from_value(json!({ "Spec": spec, "PreviousSpec": spec })).unwrap();
        let written = serde_json::to_value(service).unwrap();
        assert_eq!([&written["Spec"], &written["PreviousSpec"]], [&spec, &spec]);
    }

    #[test]
    fn maps_are_sorted_at_each_depth_and_keep_their_keys() {
        let map = json!({ "HealthCheck": "", "a": "", "b": "", "c": "", "d": "", "e": "", "f": "", "g": "" });
        let container = json!({ "Sysctls": map, "Mounts": [{ "VolumeOptions": { "Labels": map } }] });
        let spec = json!({ "Labels": map, "TaskTemplate": { "ContainerSpec": container }, "Mode": { "Global": {} } });
        let service: Service = serde_json::from_value(json!({ "Spec": spec })).unwrap();
        assert_eq!(serde_json::to_string(&service).unwrap().matches(&map.to_string()).count(), 3);
        assert_eq!(serde_json::to_value(service).unwrap()["Spec"], spec);
    }
}
