//! Limits the memory and time that a project can take. Aliases, variables, port ranges, `include`, `extends` and `env_file` all
//! repeat data, so a small file can stand for gigabytes.

use std::cell::Cell;
use std::rc::Rc;

use serde_json::Value;

use crate::error::{Error, Result};

/// The limit in bytes. A project of 100 services needs about 5 MiB.
const MAX_BYTES: usize = 64 << 20;
/// Maximum number of items of a list or mapping. Merging compares each item with all others.
const MAX_ITEMS: usize = 10_000;
/// The memory of a value without its text, and that of a mapping without its members.
const VALUE_BYTES: usize = 64;
const MAPPING_BYTES: usize = 512;
/// What each file costs in addition to its content. This limits the number of files.
const FILE_BYTES: usize = 8 << 10;

/// The bytes that a project has used. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(crate) struct Budget(Rc<Cell<usize>>);

impl Budget {
    /// Counts bytes. `place`: what needs them.
    pub(crate) fn spend(&self, place: &str, bytes: usize) -> Result<()> {
        self.0.set(self.0.get().saturating_add(bytes));
        if self.0.get() <= MAX_BYTES {
            return Ok(());
        }
        let reason = format!(
            "the project expands to more than {} MiB; look for files, aliases or variables that repeat each other",
            MAX_BYTES >> 20
        );
        Err(Error::new(place, reason))
    }

    /// Counts a file that was read.
    pub(crate) fn spend_file(&self, place: &str, content: &[u8]) -> Result<()> {
        self.spend(place, FILE_BYTES + content.len())
    }

    /// Counts a value with all that it contains.
    pub(crate) fn spend_value(&self, place: &str, value: &Value) -> Result<()> {
        self.spend_below(place, value, 0)
    }

    /// `path_bytes`: the length of the keys that lead to the value. Messages about the value repeat them.
    fn spend_below(&self, place: &str, value: &Value, path_bytes: usize) -> Result<()> {
        let (bytes, items) = match value {
            Value::String(text) => (VALUE_BYTES + text.len(), 0),
            Value::Array(items) => (VALUE_BYTES, items.len()),
            Value::Object(members) => (MAPPING_BYTES, members.len()),
            Value::Null | Value::Bool(_) | Value::Number(_) => (VALUE_BYTES, 0),
        };
        if items > MAX_ITEMS {
            return Err(Error::new(place, format!("a list or mapping has {items} items; {MAX_ITEMS} are allowed")));
        }
        self.spend(place, bytes + path_bytes)?;
        for item in value.as_array().into_iter().flatten() {
            self.spend_below(place, item, path_bytes)?;
        }
        for (key, member) in value.as_object().into_iter().flatten() {
            self.spend_below(place, member, path_bytes + key.len())?;
        }
        Ok(())
    }
}
