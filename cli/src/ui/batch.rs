//! Commands that take several names. A failure for one name does not stop the others; all failures are reported at the end.

use anyhow::Result;
use serde_json::Value;

use crate::ui::output::{self, error_text, line};

/// The results of one request for each name.
pub(crate) struct Outcomes<T> {
    /// The results of the requests that have succeeded.
    pub(crate) found: Vec<T>,
    failed: Vec<String>,
}

impl<T> Outcomes<T> {
    /// Sends the requests one after the other.
    pub(crate) async fn read<E>(names: &[String], read: impl AsyncFn(&str) -> Result<T, E>) -> Self
    where
        anyhow::Error: From<E>,
    {
        let mut batch = Self { found: Vec::new(), failed: Vec::new() };
        for name in names {
            match read(name).await {
                Ok(found) => batch.found.push(found),
                Err(error) => batch.failed.push(error_text(&error.into())),
            }
        }
        batch
    }

    /// Fails with the errors of all requests, if there are any.
    pub(crate) fn finish(self) -> Result<()> {
        output::join_errors(self.failed)
    }
}

impl Outcomes<Value> {
    /// Prints the objects as `inspect` does, and then fails for the others.
    pub(crate) fn print(self, format: Option<&str>) -> Result<()> {
        output::inspect(&self.found, format)?;
        self.finish()
    }
}

/// Removes objects, and prints the name of each one at once. `remove` returns `false` if it has skipped the object.
pub(crate) async fn remove(names: &[String], remove: impl AsyncFn(&str) -> Result<bool>) -> Result<()> {
    let mut failed = Vec::new();
    for name in names {
        match remove(name).await {
            Ok(true) => line(name)?,
            Ok(false) => {}
            Err(error) => failed.push(error_text(&error)),
        }
    }
    output::join_errors(failed)
}
