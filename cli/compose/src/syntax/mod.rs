//! The small languages of a project: YAML, references to variables, files with variables, and command lines. Each is
//! read as Compose reads it, also where another reading would be more natural: users have tried their files with
//! Compose.

pub(crate) mod cost;
pub(crate) mod env_file;
mod scalars;
pub(crate) mod variables;
pub(crate) mod words;
pub(crate) mod yaml;

use std::collections::BTreeMap;

use serde::Serialize;

/// The members of a mapping.
pub(crate) type Members = BTreeMap<String, Yaml>;

/// A value of a file. Variables and merging work on this form, because they come before the types of the values are
/// known.
#[derive(Clone, Default, PartialEq, Serialize)]
#[cfg_attr(test, derive(Debug))]
#[serde(untagged)]
pub(crate) enum Yaml {
    #[default]
    Null,
    Bool(bool),
    Integer(i64),
    Float(f64),
    Text(String),
    List(Vec<Yaml>),
    Mapping(Members),
}

impl Yaml {
    /// A mapping with these members.
    pub(crate) fn mapping<const N: usize>(members: [(&str, Yaml); N]) -> Self {
        Self::Mapping(members.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
    }

    /// A text, number or boolean as text.
    pub(crate) fn scalar(&self) -> Option<String> {
        match self {
            Self::Text(text) => Some(text.clone()),
            Self::Bool(flag) => Some(flag.to_string()),
            Self::Integer(number) => Some(number.to_string()),
            Self::Float(number) => Some(scalars::float_text(*number)),
            Self::Null | Self::List(_) | Self::Mapping(_) => None,
        }
    }

    pub(crate) fn members_mut(&mut self) -> Option<&mut Members> {
        if let Self::Mapping(members) = self { Some(members) } else { None }
    }

    /// A member of a mapping, unless it is null.
    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        let Self::Mapping(members) = self else { return None };
        members.get(key).filter(|value| **value != Self::Null)
    }

    /// A member of a mapping for changing it, unless it is null.
    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        self.members_mut()?.get_mut(key).filter(|value| **value != Self::Null)
    }

    /// A member of a mapping as text.
    pub(crate) fn text_of(&self, key: &str) -> Option<String> {
        self.get(key)?.scalar()
    }

    /// The members of the mapping below a key.
    pub(crate) fn each_mut(&mut self, key: &str) -> impl Iterator<Item = (&String, &mut Self)> + use<'_> {
        self.get_mut(key).and_then(Self::members_mut).into_iter().flatten()
    }

    /// Sets a member, if this is a mapping.
    pub(crate) fn set(&mut self, key: &str, value: impl Into<Self>) {
        if let Some(members) = self.members_mut() {
            members.insert(key.to_owned(), value.into());
        }
    }

    /// Removes a member, and returns it unless it is null.
    pub(crate) fn remove(&mut self, key: &str) -> Option<Self> {
        self.members_mut()?.remove(key).filter(|value| *value != Self::Null)
    }

    /// The items of a list. Any other value but null counts as one item.
    pub(crate) fn into_items(self) -> Vec<Self> {
        match self {
            Self::Null => Vec::new(),
            Self::List(items) => items,
            one => vec![one],
        }
    }
}

impl From<String> for Yaml {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for Yaml {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<std::path::PathBuf> for Yaml {
    fn from(path: std::path::PathBuf) -> Self {
        Self::Text(path.to_string_lossy().into_owned())
    }
}

impl From<bool> for Yaml {
    fn from(flag: bool) -> Self {
        Self::Bool(flag)
    }
}
