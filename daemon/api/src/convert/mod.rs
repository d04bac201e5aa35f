//! Converts between objects of the Engine API (`bollard` models) and the cluster's messages. Pure: no I/O, no clock.
//!
//! No field is dropped silently: each spec is converted to its message and back, and a field that is missing afterwards
//! is not supported by Skep. The request is then refused with the field's name (`lossless`).

pub(crate) mod cluster;
pub(crate) mod container_spec;
pub(crate) mod container_update;
pub(crate) mod endpoint;
mod inert_fields;
pub(crate) mod inspect;
pub(crate) mod job_runs;
pub mod local_container;
pub(crate) mod lossless;
pub(crate) mod mounts;
pub mod network;
pub(crate) mod node;
pub(crate) mod refusals;
pub(crate) mod secret;
pub mod service;
pub(crate) mod task;
pub(crate) mod task_spec;
pub mod unlock_key;

use std::collections::{BTreeMap, HashMap};

use bollard_stubs::models;
use serde::Serialize;
use serde_json::Value;
use skep_proto::v1;

use crate::ApiError;
use crate::protocol::clock::rfc3339;

/// Why a request can't be converted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// An invalid value.
    #[error("invalid value for {field}: {message}")]
    Value {
        /// Path of the field in the API, e.g. `Mode.Replicated.Replicas`.
        field: String,
        /// What is wrong, and which values are valid.
        message: String,
    },
    /// A value that Docker refuses as well, with its text.
    #[error("{0}")]
    Refused(String),
    /// A field that Skep does not support.
    #[error("{field} is not supported by this version of Skep ({value}); leave it out")]
    Unsupported {
        /// Path of the field in the API.
        field: String,
        /// The client's value, shortened.
        value: String,
    },
}

impl Error {
    fn value(field: &str, message: impl Into<String>) -> Self {
        Self::Value { field: field.to_owned(), message: message.into() }
    }

    fn unsupported(field: &str, value: impl std::fmt::Display) -> Self {
        Self::Unsupported { field: field.to_owned(), value: value.to_string() }
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        Self::bad_request(error.to_string())
    }
}

/// Serializes a model. This can't fail: models consist of strings, numbers, lists and maps with string keys.
pub(super) fn write<T: Serialize>(model: &T) -> Value {
    serde_json::to_value(model).unwrap_or(Value::Null)
}

// ---- helpers for common fields ------------------------------------------------------------------------------

pub(super) fn map_in(map: Option<HashMap<String, String>>) -> BTreeMap<String, String> {
    map.unwrap_or_default().into_iter().collect()
}

fn map_out(map: &BTreeMap<String, String>) -> HashMap<String, String> {
    map.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn some_map(map: &BTreeMap<String, String>) -> Option<HashMap<String, String>> {
    (!map.is_empty()).then(|| map_out(map))
}

fn some_text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn some_list<T: Clone>(list: &[T]) -> Option<Vec<T>> {
    (!list.is_empty()).then(|| list.to_vec())
}

fn some_each<T, M>(list: &[T], convert: impl Fn(&T) -> M) -> Option<Vec<M>> {
    (!list.is_empty()).then(|| list.iter().map(convert).collect())
}

fn some_number(number: i64) -> Option<i64> {
    (number != 0).then_some(number)
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn unsigned(field: &str, number: Option<i64>) -> Result<u64, Error> {
    u64::try_from(number.unwrap_or(0)).map_err(|_| Error::value(field, "must not be negative"))
}

fn version(meta: Option<&v1::Meta>) -> Option<models::ObjectVersion> {
    Some(models::ObjectVersion { index: Some(meta.map_or(0, v1::Meta::client_version)) })
}

fn created(meta: Option<&v1::Meta>) -> Option<String> {
    Some(rfc3339(meta.map_or(0, |meta| meta.created_ns)))
}

fn updated(meta: Option<&v1::Meta>) -> Option<String> {
    Some(rfc3339(meta.map_or(0, |meta| meta.updated_ns)))
}

fn annotations(name: Option<String>, labels: Option<HashMap<String, String>>) -> Option<v1::Annotations> {
    Some(v1::Annotations { name: name.unwrap_or_default(), labels: map_in(labels) })
}

fn name_of(annotations: Option<&v1::Annotations>) -> Option<String> {
    Some(annotations.map(|annotations| annotations.name.clone()).unwrap_or_default())
}

fn labels_of(annotations: Option<&v1::Annotations>) -> Option<HashMap<String, String>> {
    Some(annotations.map(|annotations| map_out(&annotations.labels)).unwrap_or_default())
}

#[cfg(test)]
mod tests;
