//! A label with the type of its value, and how it is read from the labels of an object.

use std::collections::BTreeMap;
use std::fmt;

use derive_more::Display;

use super::{Invalid, Value};
use crate::shortened;

/// The most characters of a name or value that an error repeats.
pub(super) const MAX_SHOWN: usize = 100;

/// The labels of an object by name.
pub type Labels = BTreeMap<String, String>;

/// A kind of object that has labels. `Display` gives the words for messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
pub enum Object {
    /// `service create --label`
    #[display("a service")]
    Service,
    /// `service create --container-label`
    #[display("the containers of a service")]
    ServiceContainer,
    /// `run --label`
    #[display("a container")]
    Container,
    /// `volume create --label`, or `volume-label` in the mount that creates it
    #[display("a volume")]
    Volume,
    /// `network create --label`
    #[display("a network")]
    Network,
    /// `node update --label-add`
    #[display("a node")]
    Node,
    /// `secret create --label`
    #[display("a secret")]
    Secret,
    /// `config create --label`
    #[display("a config")]
    Config,
    /// The labels in the swarm's specification.
    #[display("the swarm")]
    Swarm,
}

/// A label whose value is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", describe(.name, .value, .reason))]
pub struct InvalidLabel {
    /// The name of the label.
    pub name: String,
    /// Its value.
    pub value: String,
    /// What is wrong with the value.
    pub reason: Invalid,
}

fn describe(name: &str, value: &str, reason: &Invalid) -> String {
    // Some reasons repeat the value.
    let reason = shortened(&reason.to_string(), 4 * MAX_SHOWN);
    format!("{}={}: {reason}", shortened(name, MAX_SHOWN), shortened(value, MAX_SHOWN))
}

impl InvalidLabel {
    pub(super) fn new(name: &str, value: &str, reason: Invalid) -> Self {
        Self { name: name.to_owned(), value: value.to_owned(), reason }
    }
}

/// A label whose value has the type `T`. That is an `Option` if the label has no default. `Display` gives its name.
#[derive(Debug, Display)]
#[display("{name}")]
pub struct Label<T> {
    /// The name, such as `skep.schedule`.
    pub name: &'static str,
    pub(super) default: fn() -> T,
}

impl<T: Value> Label<T> {
    /// The value of an object without the label.
    pub fn default_value(&self) -> T {
        (self.default)()
    }

    /// The value of the label as it was given.
    pub fn text<'a>(&self, labels: &'a Labels) -> Option<&'a str> {
        labels.get(self.name).map(String::as_str)
    }

    /// The value of the label, or its default.
    ///
    /// # Errors
    /// The value is not valid.
    pub fn parse(&self, labels: &Labels) -> Result<T, InvalidLabel> {
        let Some(text) = self.text(labels) else { return Ok(self.default_value()) };
        T::parse(text).map_err(|reason| InvalidLabel::new(self.name, text, reason))
    }

    /// The value of a stored label. The default replaces an invalid value, which an earlier version may have accepted.
    pub fn read(&self, labels: &Labels) -> T {
        self.parse(labels).unwrap_or_else(|_| self.default_value())
    }

    /// Removes the label, and returns what [`Self::read`] would.
    pub fn take(&self, labels: &mut Labels) -> T {
        let value = self.read(labels);
        labels.remove(self.name);
        value
    }

    /// Sets the label.
    pub fn set(&self, labels: &mut Labels, value: impl fmt::Display) {
        labels.insert(self.name.to_owned(), value.to_string());
    }
}

/// A row of the table of labels, for code that handles labels of all types.
#[derive(Debug)]
pub struct Definition {
    /// The name.
    pub name: &'static str,
    /// The objects that may have the label.
    pub objects: &'static [Object],
    /// A label without which this one has no effect.
    pub needs: Option<&'static str>,
    /// Describes the valid values.
    pub syntax: fn() -> String,
    /// The value of an object without the label.
    pub default: fn() -> Option<String>,
    /// For a label without a default value: what happens without it, in Markdown.
    pub unset: Option<&'static str>,
    /// A valid value, for the documentation.
    pub example: &'static str,
    /// The name and value of another label that the example sets.
    pub example_with: Option<(&'static str, &'static str)>,
    /// What the label does, in Markdown.
    pub text: &'static str,
    /// Whether a text after the name and a dot is a port for which the label has a form.
    pub(super) per_port: fn(&str) -> bool,
    pub(super) check: fn(&str) -> Result<(), Invalid>,
}

impl Definition {
    /// Whether this is the name of the label, or of its form for one port.
    pub fn matches(&self, name: &str) -> bool {
        name == self.name || port_suffix(self.name, name).is_some_and(self.per_port)
    }
}

/// The port in the name of a label for one port: `8080` in `skep.allow-from.8080`.
pub(super) fn port_suffix<'a>(label: &str, name: &'a str) -> Option<&'a str> {
    name.strip_prefix(label)?.strip_prefix('.')
}
