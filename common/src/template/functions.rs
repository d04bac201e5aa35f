//! The functions that every template has: those of Go and of Docker.

use serde_json::Value;

use super::Error;
use super::budget::Budget;
use super::printf::printf;
use super::values::{is_true, join, text};

/// The name of a built-in function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Builtin(&'static str);

impl Builtin {
    pub(super) const INDEX: Self = Self("index");

    const NAMES: [&str; 17] = [
        "and", "eq", "index", "join", "json", "len", "lower", "ne", "not", "or", "print", "printf", "println", "split",
        "title", "truncate", "upper",
    ];

    pub(super) fn named(name: &str) -> Option<Self> {
        Self::NAMES.into_iter().find(|known| *known == name).map(Self)
    }

    /// The caller pays for the result. A function whose result can be much larger than its arguments also pays in
    /// advance.
    pub(super) fn call(self, arguments: &[Value], budget: &mut Budget) -> Result<Value, Error> {
        Ok(match (self.0, arguments) {
            ("and", [.., last]) => arguments.iter().find(|value| !is_true(value)).unwrap_or(last).clone(),
            ("or", [.., last]) => arguments.iter().find(|value| is_true(value)).unwrap_or(last).clone(),
            ("not", [value]) => (!is_true(value)).into(),
            ("eq", [first, others @ ..]) => others.contains(first).into(),
            ("ne", [first, second]) => (first != second).into(),
            ("index", [value, keys @ ..]) => keys.iter().try_fold(value, index)?.clone(),
            ("len", [Value::Array(items)]) => items.len().into(),
            ("len", [Value::Object(members)]) => members.len().into(),
            ("len", [Value::Null]) => 0.into(),
            ("len", [value]) => text(value).len().into(),
            ("json", [value]) => value.to_string().into(),
            ("lower", [value]) => text(value).to_lowercase().into(),
            ("upper", [value]) => text(value).to_uppercase().into(),
            ("title", [value]) => title(&text(value)).into(),
            ("print", values) => join(values, "").into(),
            ("println", values) => (join(values, " ") + "\n").into(),
            ("printf", [Value::String(format), values @ ..]) => printf(format, values, budget)?.into(),
            ("join", [Value::Null, _]) => "".into(),
            ("join", [Value::Array(items), separator]) => {
                let separator = text(separator);
                budget.spend(items.len().saturating_mul(separator.len()))?;
                join(items, &separator).into()
            }
            ("split", [value, separator]) => {
                let (value, separator) = (text(value), text(separator));
                budget.spend(value.split(&*separator).count().saturating_mul(size_of::<Value>()))?;
                value.split(&*separator).collect()
            }
            ("truncate", [value, length]) => {
                text(value).chars().take(position(length).unwrap_or(usize::MAX)).collect::<String>().into()
            }
            (name, _) => return Err(Error::Arguments(name.to_owned())),
        })
    }
}

fn index<'a>(value: &'a Value, key: &Value) -> Result<&'a Value, Error> {
    match position(key) {
        Some(position) => value.get(position).ok_or(Error::Index),
        None if key.is_number() => Err(Error::Index),
        None => Ok(value.get(&*text(key)).unwrap_or(&Value::Null)),
    }
}

fn position(value: &Value) -> Option<usize> {
    value.as_u64()?.try_into().ok()
}

fn title(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().map(|first| first.to_uppercase().chain(characters).collect()).unwrap_or_default()
}
