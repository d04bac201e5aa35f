//! Reads and writes the specs of services and tasks as Docker does, for `#[serde(with = …)]`.
//!
//! Docker writes `Healthcheck` in a container's spec, but its OpenAPI document, and so the type in [`crate::docker`], has
//! `HealthCheck`. Without this module, a client that reads a spec and sends it back would remove the health check.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;
use serde_json::value::RawValue;

const IN_MODEL: &str = "HealthCheck";
const ON_WIRE: &str = "Healthcheck";

pub(crate) fn serialize<T: Serialize, S: Serializer>(spec: &T, serializer: S) -> Result<S::Ok, S::Error> {
    let mut spec = serde_json::to_value(spec).map_err(ser::Error::custom)?;
    rename(&mut spec, IN_MODEL, ON_WIRE);
    spec.serialize(serializer)
}

pub(crate) fn deserialize<'de, T: DeserializeOwned, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    let text = Box::<RawValue>::deserialize(deserializer)?;
    // A `Value` in between doubles the time of a long list.
    if !text.get().contains(ON_WIRE) {
        return serde_json::from_str(text.get()).map_err(de::Error::custom);
    }
    let mut spec: Value = serde_json::from_str(text.get()).map_err(de::Error::custom)?;
    rename(&mut spec, ON_WIRE, IN_MODEL);
    serde_json::from_value(spec).map_err(de::Error::custom)
}

/// Renames a member of the container's spec in the spec of a service or task.
fn rename(spec: &mut Value, from: &str, to: &str) {
    let task = match spec.get_mut("TaskTemplate") {
        Some(task) => task,
        None => spec,
    };
    if let Some(Value::Object(container)) = task.get_mut("ContainerSpec")
        && let Some(value) = container.remove(from)
    {
        container.insert(to.to_owned(), value);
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
}
