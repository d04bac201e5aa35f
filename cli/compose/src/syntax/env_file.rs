//! Files with variables: `.env`, and those that `env_file` and `label_file` name.

use std::cell::RefCell;

use skep_common::env_file::{self, Syntax};

use super::variables::{Environment, Interpolation, UnsetVariable};
use crate::error::Problem;
use crate::syntax::cost::VALUE_BYTES;

/// Adds the variables of a file to `found`. A value may refer to the variables of `outer` and, after those, to the ones
/// in `found`. A name without a value gets that of `outer`.
pub(crate) fn parse(text: &str, outer: Interpolation<'_>, found: &mut Environment) -> Result<(), Problem> {
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let error = |reason: &dyn ToString| syntax_error(text, rest, reason);
        outer.budget.spend(VALUE_BYTES)?;
        let (Statement { name, value }, after) = statement(rest).map_err(|reason| error(&reason))?;
        let value = match value {
            None => outer.value(name).map(str::to_owned),
            Some(written) => Some(expand(name, &written, outer, found).map_err(|reason| error(&reason))?),
        };
        if let Some(value) = value.filter(|_| !name.is_empty()) {
            outer.budget.spend(value.len())?;
            found.insert(name.to_owned(), value);
        }
        rest = after.trim_start();
    }
    Ok(())
}

/// Replaces the references in the value of the variable `name`. The value may be a password, so no error or warning has
/// a part of it.
fn expand(name: &str, written: &str, outer: Interpolation<'_>, found: &Environment) -> Result<String, String> {
    let (scopes, missing) = ([outer.scopes, &[found]].concat(), RefCell::default());
    let unset = UnsetVariable::InValueOf(name.to_owned());
    let value = match (Interpolation { scopes: &scopes, missing: &missing, budget: outer.budget }).text(written) {
        Ok(value) => value,
        Err(Problem::VariableRequired { .. }) => return Err(unset.to_string()),
        Err(problem) => return Err(problem.to_string()),
    };
    if !missing.borrow().is_empty() {
        outer.missing.borrow_mut().insert(unset);
    }
    Ok(value)
}

/// A file with variables, in which those of `changes` replace the ones with their names. New ones are at its end.
///
/// ```
/// let merged = skep_compose::merge_variables("A='two\nlines'\nURL=db/$A\n", "C=3\nA=1");
/// assert_eq!(merged.ok().as_deref(), Some("A=1\nURL=db/$A\nC=3\n"));
/// ```
///
/// # Errors
/// A line of `changes` is malformed. If one of `stored` is, that file is dropped, because users can't edit it.
pub fn merge_variables(stored: &str, changes: &str) -> Result<String, Problem> {
    let mut merged = statements(stored).unwrap_or_default();
    for (name, text) in statements(changes)? {
        // Later variables may refer to it.
        match merged.iter().position(|(own, _)| *own == name) {
            Some(place) => {
                merged.retain(|(own, _)| *own != name);
                merged.insert(place, (name, text));
            }
            None => merged.push((name, text)),
        }
    }
    Ok(merged.into_iter().flat_map(|(_, text)| [text, "\n"]).collect())
}

/// The name and the whole text of each variable.
fn statements(text: &str) -> Result<Vec<(&str, &str)>, Problem> {
    let (mut rest, mut found) = (text.trim_start(), Vec::new());
    while !rest.is_empty() {
        let (Statement { name, .. }, after) = statement(rest).map_err(|reason| syntax_error(text, rest, &reason))?;
        found.extend((!name.is_empty()).then(|| (name, rest[..rest.len() - after.len()].trim_end())));
        rest = after.trim_start();
    }
    Ok(found)
}

struct Statement<'a> {
    /// Empty for a comment.
    name: &'a str,
    /// With its references to other variables.
    value: Option<String>,
}

/// The statement at the beginning of a text, and the text after it.
fn statement(text: &str) -> Result<(Statement<'_>, &str), &'static str> {
    if text.starts_with('#') {
        return Ok((Statement { name: "", value: None }, split_line(text).1));
    }
    let named = text.strip_prefix("export").filter(|after| after.starts_with([' ', '\t'])).unwrap_or(text);
    let (name, after) = named.split_at(named.find(['=', ':', '\n']).unwrap_or(named.len()));
    let name = name.trim();
    if !name.chars().all(|character| character.is_alphanumeric() || "_.-[]".contains(character)) {
        return Err("write it like NAME=value");
    }
    let Some(written) = after.strip_prefix(['=', ':']) else { return Ok((Statement { name, value: None }, after)) };
    let (value, after) = value(written).ok_or("the quotation mark at the end is missing")?;
    Ok((Statement { name, value: Some(value) }, after))
}

/// `rest`: the end of `text`, from the statement with the error.
fn syntax_error(text: &str, rest: &str, reason: &dyn ToString) -> Problem {
    Problem::Syntax { line: 1 + text[..text.len() - rest.len()].matches('\n').count(), reason: reason.to_string() }
}

/// Like [`parse`], for `format: raw`: each value is the rest of its line.
pub(crate) fn parse_raw(text: &str, outer: Interpolation<'_>, found: &mut Environment) -> Result<(), Problem> {
    outer.budget.spend(text.lines().count() * VALUE_BYTES)?;
    // No line is malformed in this syntax.
    for variable in env_file::parse(text, Syntax::Literal).unwrap_or_default() {
        if let Some(value) = variable.value.or_else(|| outer.value(&variable.name).map(str::to_owned)) {
            outer.budget.spend(value.len())?;
            found.insert(variable.name, value);
        }
    }
    Ok(())
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// The value at the beginning of a text, and the text after it. In the value, `$$` stands for a dollar sign that starts
/// no reference. `None`: a quotation mark is not closed.
fn value(text: &str) -> Option<(String, &str)> {
    let text = text.trim_start_matches(|character: char| character.is_whitespace() && character != '\n');
    let mut characters = text.chars();
    let Some(quote @ ('"' | '\'')) = characters.next() else {
        let (line, after) = split_line(text);
        return Some((line.split_once(" #").map_or(line, |(value, _)| value).trim_end().to_owned(), after));
    };
    let mut value = String::new();
    loop {
        match characters.next()? {
            '\\' => match (characters.next()?, quote) {
                (escaped, _) if escaped == quote => value.push(quote),
                ('$', '"') => value.push_str("$$"),
                (other, _) => match control_character(other).filter(|_| quote == '"') {
                    Some(character) => value.push(character),
                    None => value.extend(['\\', other]),
                },
            },
            character if character == quote => break,
            character => value.push(character),
        }
    }
    Some((if quote == '\'' { value.replace('$', "$$") } else { value }, characters.as_str()))
}

/// What a character means after a backslash.
fn control_character(escaped: char) -> Option<char> {
    "abfnrtv\\"
        .chars()
        .zip("\x07\x08\x0c\n\r\t\x0b\\".chars())
        .find(|(name, _)| *name == escaped)
        .map(|(_, meant)| meant)
}
