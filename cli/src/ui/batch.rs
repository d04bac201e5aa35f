//! Commands that take several names. A failure for one name does not stop the others; all failures are reported at the
//! end.

use anyhow::{Result, bail};
use serde_json::Value;
use skep_client::Client;
use skep_client::system::ObjectKind;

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

/// Runs `inspect` for objects of one kind.
pub(crate) async fn inspect(client: &Client, kind: ObjectKind, names: &[String], format: Option<&str>) -> Result<()> {
    let read = async |name: &str| require(kind, name, client.system().inspect(kind, name, false).await);
    Outcomes::read(names, read).await.print(format)
}

/// Replaces the node's error for a missing object by that of Docker's command line, where that has one of its own.
pub(crate) fn require<T>(kind: ObjectKind, name: &str, found: skep_client::Result<T>) -> Result<T> {
    use ObjectKind::{Config, Container, Image, Node, Secret, Service, Task};
    match (kind, found) {
        (Container | Image | Node, Err(error)) if error.is_not_found() => bail!("No such {kind}: {name}"),
        (Service | Task | Secret | Config, Err(error)) if error.is_not_found() => bail!("no such {kind}: {name}"),
        (_, found) => Ok(found?),
    }
}

/// Makes the same call for several objects. Prints the name of each one for which it has succeeded.
pub(crate) async fn change<'a, F>(names: &'a [String], call: impl Fn(&'a str) -> F) -> Result<()>
where
    F: Future<Output = skep_client::Result<()>>,
{
    report(names, async |name| Ok(call(name).await.map(|()| [name])?)).await
}

/// Like [`change`], for a call that returns the lines to print.
pub(crate) async fn report<'a, L>(names: &'a [String], call: impl AsyncFn(&'a str) -> Result<L>) -> Result<()>
where
    L: IntoIterator<Item: AsRef<str>>,
{
    let mut failed = Vec::new();
    for name in names {
        match call(name).await {
            Ok(lines) => lines.into_iter().try_for_each(line)?,
            Err(error) => failed.push(error_text(&error)),
        }
    }
    output::join_errors(failed)
}

/// With `--force`, the removal of a missing container or image prints its error, and does not fail.
pub(crate) fn excuse_missing<T>(force: bool, removed: skep_client::Result<T>) -> Result<Option<T>> {
    match removed {
        Err(error) if force && error.is_not_found() => {
            output::note(error_text(&error.into()));
            Ok(None)
        }
        removed => Ok(Some(removed?)),
    }
}
