//! Limits the work and the memory that a template can cause.

use serde_json::Value;

use super::Error;

/// What is left of the work that a template may cause. Each text and each value costs its size in bytes.
pub(super) struct Budget(pub(super) usize);

impl Budget {
    /// For a user's own template: far more than formatting the data needs, but not all of the machine's memory.
    pub(super) fn generous(data: &Value) -> Self {
        Self(size(data).saturating_mul(16).saturating_add(64 << 20))
    }

    /// Call this before an allocation whose size the template chooses.
    pub(super) fn spend(&mut self, cost: usize) -> Result<(), Error> {
        self.0 = self.0.checked_sub(cost).ok_or(Error::TooLarge)?;
        Ok(())
    }
}

/// About the bytes that a value occupies.
pub(super) fn size(value: &Value) -> usize {
    size_of::<Value>()
        + match value {
            Value::String(text) => text.len(),
            Value::Array(items) => items.iter().map(size).sum(),
            Value::Object(members) => members.iter().map(|(key, value)| key.len() + size(value)).sum(),
            Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        }
}
