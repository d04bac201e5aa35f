//! Writes a project as one Compose file, which means the same as all of its files.

use serde_json::{Value, json};

use crate::Project;
use crate::error::{Problem, Result};
use crate::model::other_keys::PathStep;

impl Project {
    /// The project as one file with long forms only, like the output of `docker compose config`.
    ///
    /// # Errors
    /// The YAML library fails.
    pub fn to_yaml(&self) -> Result<String> {
        let yaml = serde_saphyr::to_string(&self.printed()?);
        yaml.map_err(|error| Problem::Unwritable(error.to_string()).at("the project"))
    }

    pub(crate) fn printed(&self) -> Result<Value> {
        let unwritable = |error: serde_json::Error| Problem::Unwritable(error.to_string()).at("the project");
        let mut document = serde_json::to_value(&self.file).map_err(unwritable)?;
        // The key is required, and an empty mapping is left out like any default.
        if self.file.services.is_empty() {
            document["services"] = json!({});
        }
        for other in &self.other_keys {
            let parent = other.parent.iter().fold(&mut document, |value, step| match step {
                PathStep::Key(key) => &mut value[key],
                PathStep::Index(index) => &mut value[index],
            });
            parent[&other.key] = serde_json::to_value(&other.value).map_err(unwritable)?;
        }
        escape_dollars(&mut document);
        Ok(document)
    }
}

/// Keeps a reader from replacing variables a second time.
fn escape_dollars(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace('$', "$$"),
        Value::Array(items) => items.iter_mut().for_each(escape_dollars),
        Value::Object(members) => members.values_mut().for_each(escape_dollars),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
