//! The truth and the text of a value, by the rules of Go.

use std::borrow::Cow;

use serde_json::Value;

/// Whether `if` takes its first branch: the value is not empty.
pub(super) fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(truth) => *truth,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
    }
}

/// Formats a value like Go.
pub(super) fn text(value: &Value) -> Cow<'_, str> {
    match value {
        Value::Null => "<no value>".into(),
        Value::String(text) => text.into(),
        Value::Array(items) => format!("[{}]", join(items, " ")).into(),
        Value::Object(members) => {
            let members: Vec<String> = members.iter().map(|(key, value)| format!("{key}:{}", text(value))).collect();
            format!("map[{}]", members.join(" ")).into()
        }
        Value::Bool(_) | Value::Number(_) => value.to_string().trim_end_matches(".0").to_owned().into(),
    }
}

pub(super) fn join(values: &[Value], separator: &str) -> String {
    values.iter().map(text).collect::<Vec<_>>().join(separator)
}
