//! Files with variables: `.env`, and those that `env_file` names.

use std::collections::BTreeMap;

pub(crate) use skep_common::env_file::Syntax;
use skep_common::env_file::{self, Variable};

use crate::variables::Variables;

/// Parses a file with one `NAME=value` per line. `None`: the line has only a name. Values may use the variables before them.
///
/// # Errors
/// A message with the number of the line.
pub(crate) fn parse(
    text: &str,
    syntax: Syntax,
    variables: &Variables,
) -> Result<BTreeMap<String, Option<String>>, String> {
    let (mut found, mut known) = (BTreeMap::new(), variables.clone());
    for Variable { line, name, mut value, has_references } in
        env_file::parse(text, syntax).map_err(|error| error.to_string())?
    {
        if let Some(value) = &mut value {
            if has_references {
                *value = known.expand(value).map_err(|reason| format!("line {line}: {reason}"))?;
            }
            known.values.insert(name.clone(), value.clone());
        }
        found.insert(name, value);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_have_quotes_comments_and_variables() {
        let text = "# first\n\nA=1\nexport B = two words # comment\nC='$A \"x\"'\nD=\"$A\\n\\$A \\\"q\\\"\"\nE\nF=\"a\nb\"\nG=${A}#1\nH=\n";
        let found = parse(text, Syntax::Compose, &Variables::default()).unwrap_or_default();
        let expected = [
            ("A", Some("1")),
            ("B", Some("two words")),
            ("C", Some("$A \"x\"")),
            ("D", Some("1\n$A \"q\"")),
            ("E", None),
            ("F", Some("a\nb")),
            ("G", Some("1#1")),
            ("H", Some("")),
        ];
        let found: Vec<_> = found.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect();
        assert_eq!(found, expected);
        assert_eq!(
            parse("A='x", Syntax::Compose, &Variables::default()),
            Err("line 1: the quotation mark at the end is missing".to_owned())
        );
        assert_eq!(
            parse("\na b=1", Syntax::Compose, &Variables::default()),
            Err("line 2: write it like NAME=value".to_owned())
        );
    }

    #[test]
    fn raw_files_are_taken_literally() {
        let found = parse("A='1' # x\n#B=2\nC\n", Syntax::Literal, &Variables::default()).unwrap_or_default();
        let expected = [("A".to_owned(), Some("'1' # x".to_owned())), ("C".to_owned(), None)];
        assert_eq!(found.into_iter().collect::<Vec<_>>(), expected);
    }
}
