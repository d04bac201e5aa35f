//! Finds fields of a request that Skep does not support, by converting the request there and back.

use serde_json::Value;

use super::Error;

/// Checks that each field of `given` is also in `honoured`, the request after conversion to Skep's messages and back.
/// Zeros, `false` and empty values count as absent. `honoured` may have additional fields, such as defaults.
///
/// # Errors
/// The first field that the conversion loses.
pub(crate) fn check(given: &Value, honoured: &Value) -> Result<(), Error> {
    compare(given, honoured, &mut Vec::new())
}

pub(super) fn is_empty_value(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.iter().all(is_empty_value),
        Value::Object(members) => members.values().all(is_empty_value),
    }
}

fn compare(given: &Value, honoured: &Value, path: &mut Vec<String>) -> Result<(), Error> {
    if is_empty_value(given) {
        return Ok(());
    }
    match (given, honoured) {
        (Value::Object(members), Value::Object(known)) => {
            for (name, member) in members {
                path.push(name.clone());
                compare(member, known.get(name).unwrap_or(&Value::Null), path)?;
                path.pop();
            }
            Ok(())
        }
        (Value::Array(items), Value::Array(known)) if items.len() == known.len() => {
            for (index, (item, known)) in items.iter().zip(known).enumerate() {
                path.push(index.to_string());
                compare(item, known, path)?;
                path.pop();
            }
            Ok(())
        }
        (Value::Number(a), Value::Number(b)) if a == b || a.as_f64() == b.as_f64() => Ok(()),
        (a, b) if a == b => Ok(()),
        _ => Err(lost(given, path)),
    }
}

/// The error for a lost field. For a lost object, names its first member with a value.
fn lost(given: &Value, path: &mut Vec<String>) -> Error {
    if let Value::Object(members) = given
        && let Some((name, member)) = members.iter().find(|(_, member)| !is_empty_value(member))
    {
        path.push(name.clone());
        return lost(member, path);
    }
    let mut value = given.to_string();
    if value.len() > 80 {
        value = value.chars().take(77).collect::<String>() + "...";
    }
    Error::Unsupported { field: path.join("."), value }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use super::*;
    use serde_json::json;

    #[test]
    fn kept_fields_pass() {
        for (given, honoured) in [
            (json!({}), json!({})),
            (json!({"a": null, "b": "", "c": 0, "d": [], "e": {"f": false}}), json!({})),
            (json!({"a": 1}), json!({"a": 1, "b": 2})),
            (json!({"a": 1.0}), json!({"a": 1})),
            (json!({"a": [{"b": "x", "c": ""}]}), json!({"a": [{"b": "x", "d": 5}]})),
        ] {
            check(&given, &honoured).unwrap();
        }
    }

    #[test]
    fn lost_fields_are_named() {
        for (given, honoured, field) in [
            (json!({"a": 1}), json!({}), "a"),
            (json!({"a": {"b": {"c": true}}}), json!({"a": {}}), "a.b.c"),
            (json!({"a": {"b": {"c": true}}}), json!({}), "a.b.c"),
            (json!({"a": [{"b": 1}, {"b": 2}]}), json!({"a": [{"b": 1}, {"b": 3}]}), "a.1.b"),
            (json!({"a": ["x"]}), json!({"a": []}), "a"),
            (json!({"a": "x"}), json!({"a": "y"}), "a"),
        ] {
            match check(&given, &honoured).unwrap_err() {
                Error::Unsupported { field: found, .. } => assert_eq!(found, field),
                other => panic!("{other}"),
            }
        }
    }
}
