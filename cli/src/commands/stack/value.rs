//! Access to JSON values by path, such as `Spec.Name`, for `skep stack` and `skep status`. Pure. A missing value is empty.

use serde_json::{Map, Value};

/// Access to JSON values by path.
pub(crate) trait At {
    /// The value, or null.
    fn at(&self, path: &str) -> &Value;
    /// The string, or an empty one.
    fn text(&self, path: &str) -> &str;
    /// The number, or 0.
    fn number(&self, path: &str) -> i64;
    /// The list, or an empty one.
    fn list(&self, path: &str) -> &[Value];
    /// Sets the value. Creates missing parent objects.
    fn set(&mut self, path: &str, value: Value);
    /// Changes the list. Creates it if it is missing.
    fn with_list(&mut self, path: &str, change: impl FnOnce(&mut Vec<Value>));
}

fn slot<'a>(value: &'a mut Value, path: &str) -> &'a mut Value {
    path.split('.').fold(value, |value, name| {
        if !value.is_object() {
            *value = Value::Object(Map::new());
        }
        &mut value[name]
    })
}

impl At for Value {
    fn at(&self, path: &str) -> &Value {
        path.split('.').fold(self, |value, name| &value[name])
    }

    fn text(&self, path: &str) -> &str {
        self.at(path).as_str().unwrap_or_default()
    }

    fn number(&self, path: &str) -> i64 {
        self.at(path).as_i64().unwrap_or(0)
    }

    fn list(&self, path: &str) -> &[Value] {
        self.at(path).as_array().map_or(&[], Vec::as_slice)
    }

    fn set(&mut self, path: &str, value: Value) {
        *slot(self, path) = value;
    }

    fn with_list(&mut self, path: &str, change: impl FnOnce(&mut Vec<Value>)) {
        let slot = slot(self, path);
        if !slot.is_array() {
            *slot = Value::Array(Vec::new());
        }
        if let Value::Array(list) = slot {
            change(list);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_are_read_and_set_by_path() {
        let mut value = json!({ "a": { "b": "x", "n": 3 }, "l": [1] });
        assert_eq!((value.text("a.b"), value.number("a.n"), value.text("a.c.d")), ("x", 3, ""));
        assert_eq!(value.list("l"), &[json!(1)]);
        value.set("p.q", json!(1));
        value.with_list("p.l", |list| list.push(json!(2)));
        assert_eq!(value["p"], json!({ "q": 1, "l": [2] }));
    }
}
