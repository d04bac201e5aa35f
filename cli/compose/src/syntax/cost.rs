//! What a value costs of the project's [`Budget`], and how large and deep it may be.

use super::Yaml;
use crate::budget::Budget;
use crate::error::Problem;

/// Maximum number of items of a list or mapping. Some conversions compare each item with all others.
const MAX_ITEMS: usize = 10_000;

/// Maximum depth of lists and mappings, which keeps the stack small. The deepest key of the specification has 9 levels.
pub(crate) const MAX_NESTING: usize = 64;

/// The memory of a value without its text, and that of a mapping without its members.
pub(crate) const VALUE_BYTES: usize = 64;

pub(crate) const MAPPING_BYTES: usize = 512;

impl Budget {
    /// Counts a value with all that it contains.
    pub(crate) fn spend_value(&self, value: &Yaml) -> Result<(), Problem> {
        self.spend_below(value, 0, 0)
    }

    /// `path_bytes`: the length of the keys that lead to the value. Messages about the value repeat them.
    fn spend_below(&self, value: &Yaml, path_bytes: usize, depth: usize) -> Result<(), Problem> {
        let (bytes, items) = match value {
            Yaml::Text(text) => (VALUE_BYTES + text.len(), 0),
            Yaml::List(items) => (VALUE_BYTES, items.len()),
            Yaml::Mapping(members) => (MAPPING_BYTES, members.len()),
            Yaml::Null | Yaml::Bool(_) | Yaml::Integer(_) | Yaml::Float(_) => (VALUE_BYTES, 0),
        };
        if items > MAX_ITEMS {
            return Err(Problem::TooMany(MAX_ITEMS, "items in a list or mapping"));
        }
        if depth > MAX_NESTING {
            return Err(Problem::TooMany(MAX_NESTING, "nested levels"));
        }
        self.spend(bytes + path_bytes)?;
        match value {
            Yaml::List(items) => items.iter().try_for_each(|item| self.spend_below(item, path_bytes, depth + 1)),
            Yaml::Mapping(members) => {
                members.iter().try_for_each(|(key, member)| self.spend_below(member, path_bytes + key.len(), depth + 1))
            }
            _ => Ok(()),
        }
    }
}
