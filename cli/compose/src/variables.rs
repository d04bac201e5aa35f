//! Replaces variables: `$NAME`, `${NAME:-default}` and the other operators of the Compose specification.

use std::collections::{BTreeMap, BTreeSet};

use crate::budget::Budget;

/// How deep the default of a variable may contain other variables.
const MAX_DEPTH: usize = 32;

/// The variables of one project.
#[derive(Clone, Debug, Default)]
pub(crate) struct Variables {
    pub(crate) values: BTreeMap<String, String>,
    /// Variables without a value and without a default. They are replaced with an empty text.
    pub(crate) missing: BTreeSet<String>,
    /// Counts the values that are inserted.
    pub(crate) budget: Budget,
}

impl Variables {
    /// Replaces all variables of a text.
    ///
    /// # Errors
    /// A message, if the syntax is wrong or a required variable has no value.
    pub(crate) fn expand(&mut self, text: &str) -> Result<String, String> {
        self.expand_nested(text, 0)
    }

    fn expand_nested(&mut self, text: &str, depth: usize) -> Result<String, String> {
        if depth > MAX_DEPTH {
            return Err(format!("variables are nested more than {MAX_DEPTH} levels deep"));
        }
        let (mut out, mut rest) = (String::new(), text);
        while let Some(at) = rest.find('$') {
            out.push_str(&rest[..at]);
            rest = &rest[at + 1..];
            let before = out.len();
            if let Some(after) = rest.strip_prefix('$') {
                out.push('$');
                rest = after;
            } else if let Some(after) = rest.strip_prefix('{') {
                let end = closing_brace(after).ok_or_else(|| format!("{text:?} has a variable without \"}}\""))?;
                out.push_str(&self.substitute(&after[..end], depth + 1)?);
                rest = &after[end + 1..];
            } else {
                let name = &rest[..name_length(rest)];
                if name.is_empty() {
                    return Err(format!("{text:?} has a single \"$\": write \"$$\" for a dollar sign"));
                }
                out.push_str(&self.get(name));
                rest = &rest[name.len()..];
            }
            self.budget.spend("", out.len() - before).map_err(|error| error.reason)?;
        }
        out.push_str(rest);
        Ok(out)
    }

    fn get(&mut self, name: &str) -> String {
        self.values.get(name).cloned().unwrap_or_else(|| {
            self.missing.insert(name.to_owned());
            String::new()
        })
    }

    /// The value of `NAME`, optionally with an operator: `NAME:-default`. The argument of the operator may have
    /// variables, too.
    fn substitute(&mut self, expression: &str, depth: usize) -> Result<String, String> {
        let (name, operation) = expression.split_at(name_length(expression));
        // With a colon, an empty value counts as none.
        let (strict, operation) = operation.strip_prefix(':').map_or((false, operation), |operation| (true, operation));
        let value = self.values.get(name).filter(|value| !strict || !value.is_empty()).cloned();
        let mut operators = operation.chars();
        match (name, operators.next()) {
            ("", _) => Err(format!("\"${{{expression}}}\" has no name of a variable")),
            (_, None) if !strict => Ok(self.get(name)),
            (_, Some('-')) => value.map_or_else(|| self.expand_nested(operators.as_str(), depth), Ok),
            (_, Some('+')) => {
                value.map_or_else(|| Ok(String::new()), |_| self.expand_nested(operators.as_str(), depth))
            }
            (_, Some('?')) => match value {
                Some(value) => Ok(value),
                None if operators.as_str().is_empty() => Err(format!("the variable {name} needs a value")),
                None => Err(format!(
                    "the variable {name} needs a value: {}",
                    self.expand_nested(operators.as_str(), depth)?
                )),
            },
            _ => Err(format!("\"${{{expression}}}\" has an unknown operator: use :- - :? ? :+ or +")),
        }
    }
}

/// The length of the name at the beginning of a text.
fn name_length(text: &str) -> usize {
    let starts_with_digit = text.starts_with(|first: char| first.is_ascii_digit());
    let end = text.find(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    if starts_with_digit { 0 } else { end.unwrap_or(text.len()) }
}

/// The position of the brace that closes an expression, which may contain others.
fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0;
    for (at, character) in text.char_indices() {
        match character {
            '{' if text[..at].ends_with('$') => depth += 1,
            '}' if depth == 0 => return Some(at),
            '}' => depth -= 1,
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_operators_of_the_specification_work() {
        let values = [("A", "1"), ("EMPTY", "")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        for (text, expected) in [
            ("plain", Ok("plain")),
            ("$A ${A} $$A $A-b", Ok("1 1 $A 1-b")),
            ("${NO}x$NO", Ok("x")),
            ("${A:-d} ${EMPTY:-d} ${NO:-d}", Ok("1 d d")),
            ("${EMPTY-d}|${NO-d}", Ok("|d")),
            ("${NO:-${EMPTY:-${A}}}", Ok("1")),
            ("${A:+r}${EMPTY:+r}${EMPTY+s}${NO+r}", Ok("rs")),
            ("${NO:-}", Ok("")),
            ("${NO:?set it}", Err("the variable NO needs a value: set it")),
            ("${EMPTY?}", Ok("")),
            ("${EMPTY:?}", Err("the variable EMPTY needs a value")),
            ("${A", Err("\"${A\" has a variable without \"}\"")),
            ("${A!x}", Err("\"${A!x}\" has an unknown operator: use :- - :? ? :+ or +")),
            ("5$", Err("\"5$\" has a single \"$\": write \"$$\" for a dollar sign")),
        ] {
            let mut variables = Variables { values: values.clone().into(), ..Variables::default() };
            let found = variables.expand(text);
            assert_eq!(found.as_deref().map_err(String::as_str), expected, "{text}");
        }
    }

    #[test]
    fn variables_without_a_value_are_remembered() {
        let mut variables = Variables::default();
        assert_eq!(variables.expand("$B ${A} ${C:-x}").as_deref(), Ok("  x"));
        assert_eq!(variables.missing.into_iter().collect::<Vec<_>>(), ["A", "B"]);
    }
}
