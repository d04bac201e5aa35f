//! Replaces variables: `$NAME`, `${NAME:-default}` and the other operators of the Compose specification.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use super::Yaml;
use crate::budget::Budget;
use crate::error::{Error, Problem, Result};

/// How deep the default of a variable may contain other variables.
const MAX_DEPTH: usize = 32;
const MALFORMED: Problem =
    Problem::Expected("a variable like ${NAME}, ${NAME:-default} or ${NAME:?message}, and $$ for a dollar sign");

/// Variables by their names.
pub(crate) type Environment = BTreeMap<String, String>;

/// A reference to a variable that has no value and no default. It is displayed as a sentence.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnsetVariable {
    /// A Compose file refers to the variable with this name.
    Named(String),
    /// An env file has the reference in the value of the variable with this name. What looks like the name of a
    /// reference is often the rest of a password, so it is not kept.
    InValueOf(String),
}

impl std::fmt::Display for UnsetVariable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Named(name) => write!(f, "the variable {name} is not set"),
            Self::InValueOf(name) => write!(
                f,
                "the value of {name} refers to a variable that is not set (for a literal $, put it in single quotes)"
            ),
        }
    }
}

/// Replaces the variables in texts.
#[derive(Clone, Copy)]
pub(crate) struct Interpolation<'a> {
    /// The first scope that has a name decides.
    pub(crate) scopes: &'a [&'a Environment],
    /// Collects the variables without a value and without a default. They are replaced with an empty text.
    pub(crate) missing: &'a RefCell<BTreeSet<UnsetVariable>>,
    pub(crate) budget: &'a Budget,
}

impl<'a> Interpolation<'a> {
    pub(crate) fn value(self, name: &str) -> Option<&'a str> {
        self.scopes.iter().find_map(|scope| scope.get(name)).map(String::as_str)
    }

    /// Replaces the variables in all texts of a document. Keys stay as they are.
    pub(crate) fn document(self, value: &mut Yaml) -> Result<()> {
        match value {
            Yaml::Text(text) => *text = self.text(text).map_err(Error::from)?,
            Yaml::List(items) => items.iter_mut().try_for_each(|item| self.document(item))?,
            Yaml::Mapping(members) => {
                members
                    .iter_mut()
                    .try_for_each(|(key, member)| self.document(member).map_err(|error| error.below(key)))?;
            }
            Yaml::Null | Yaml::Bool(_) | Yaml::Integer(_) | Yaml::Float(_) => {}
        }
        Ok(())
    }

    /// Replaces the variables of a text. A dollar sign before anything but a name or a brace stays.
    pub(crate) fn text(self, text: &str) -> Result<String, Problem> {
        self.nested(text, 0)
    }

    fn nested(self, text: &str, depth: usize) -> Result<String, Problem> {
        if depth > MAX_DEPTH {
            return Err(Problem::TooMany(MAX_DEPTH, "nested levels of variables"));
        }
        let (mut out, mut rest) = (String::new(), text);
        while let Some((before, reference)) = rest.split_once('$') {
            let value;
            (value, rest) = match (reference.strip_prefix('{'), split_name(reference)) {
                (Some(braced), _) => self.braced(braced, depth + 1)?,
                (None, ("", after)) => ("$".to_owned(), after.strip_prefix('$').unwrap_or(after)),
                (None, (name, after)) => (self.plain(name), after),
            };
            self.budget.spend(value.len())?;
            out.extend([before, &value]);
        }
        Ok(out + rest)
    }

    fn plain(self, name: &str) -> String {
        self.value(name).map(str::to_owned).unwrap_or_else(|| {
            self.missing.borrow_mut().insert(UnsetVariable::Named(name.to_owned()));
            String::new()
        })
    }

    /// The value of the reference whose `${` precedes the text, and the text after its `}`.
    fn braced(self, text: &str, depth: usize) -> Result<(String, &str), Problem> {
        let (name, operation) = split_name(text);
        if name.is_empty() {
            return Err(MALFORMED);
        }
        if let Some(after) = operation.strip_prefix('}') {
            return Ok((self.plain(name), after));
        }
        // With a colon, an empty value counts as none.
        let value = self.value(name).filter(|value| !(value.is_empty() && operation.starts_with(':')));
        let (operator, argument) =
            operation.strip_prefix(':').unwrap_or(operation).split_at_checked(1).ok_or(MALFORMED)?;
        let end = self.closing_brace(argument)?;
        let expanded = || self.nested(&argument[..end], depth);
        let value = match (operator, value) {
            ("-" | "?", Some(value)) => value.to_owned(),
            ("-", None) | ("+", Some(_)) => expanded()?,
            ("+", None) => String::new(),
            ("?", None) => return Err(Problem::VariableRequired { name: name.to_owned(), advice: expanded()? }),
            _ => return Err(MALFORMED),
        };
        Ok((value, &argument[end + 1..]))
    }

    /// The position of the brace that ends the argument of an operator. Braces in the argument count in pairs, except
    /// for one directly after an opening brace. If they do not match, the last brace of the line ends it.
    fn closing_brace(self, argument: &str) -> Result<usize, Problem> {
        let (mut open, mut last, mut is_counted) = (0, None, true);
        for (at, byte) in argument.bytes().enumerate().take_while(|(_, byte)| *byte != b'\n') {
            self.budget.spend(1)?;
            match byte {
                b'}' if is_counted && open == 0 => return Ok(at),
                b'}' => (open, last) = (open - usize::from(is_counted), Some(at)),
                b'{' => open += usize::from(is_counted),
                _ => {}
            }
            is_counted = !(is_counted && byte == b'{');
        }
        last.ok_or(MALFORMED)
    }
}

/// The name at the beginning of a text, which may be empty, and the rest.
fn split_name(text: &str) -> (&str, &str) {
    let end = text.find(|character: char| !character.is_ascii_alphanumeric() && character != '_').unwrap_or(text.len());
    text.split_at(if text.starts_with(|first: char| first.is_ascii_digit()) { 0 } else { end })
}
