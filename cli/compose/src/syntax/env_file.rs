//! Files with variables: `.env`, and those that `env_file` and `label_file` name.

use skep_common::env_file::{self, Syntax};

use super::variables::{Environment, Interpolation};
use crate::error::Problem;
use crate::syntax::cost::VALUE_BYTES;

/// Adds the variables of a file to `found`. A value may refer to the variables of `outer` and, after those, to the ones
/// in `found`. A name without a value gets that of `outer`.
pub(crate) fn parse(text: &str, outer: Interpolation<'_>, found: &mut Environment) -> Result<(), Problem> {
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let statement = rest;
        let error = |reason: &dyn ToString| {
            let line = 1 + text[..text.len() - statement.len()].matches('\n').count();
            Problem::Syntax { line, reason: reason.to_string() }
        };
        outer.budget.spend(VALUE_BYTES)?;
        if rest.starts_with('#') {
            rest = split_line(rest).1.trim_start();
            continue;
        }
        let named = rest.strip_prefix("export").filter(|after| after.starts_with([' ', '\t'])).unwrap_or(rest);
        let (name, after) = named.split_at(named.find(['=', ':', '\n']).unwrap_or(named.len()));
        let name = name.trim();
        if !name.chars().all(|character| character.is_alphanumeric() || "_.-[]".contains(character)) {
            return Err(error(&"write it like NAME=value"));
        }
        let (value, after) = match after.strip_prefix(['=', ':']) {
            None => (outer.value(name).map(str::to_owned), after),
            Some(written) => {
                let (value, after) =
                    value(written).ok_or_else(|| error(&"the quotation mark at the end is missing"))?;
                let scopes = [outer.scopes, &[&*found]].concat();
                let value = Interpolation { scopes: &scopes, ..outer }.text(&value);
                (Some(value.map_err(|problem| error(&problem))?), after)
            }
        };
        if let Some(value) = value.filter(|_| !name.is_empty()) {
            outer.budget.spend(value.len())?;
            found.insert(name.to_owned(), value);
        }
        rest = after.trim_start();
    }
    Ok(())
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
