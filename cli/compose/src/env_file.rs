//! Files with variables: `.env`, and those that `env_file` names.

use std::collections::BTreeMap;

use crate::variables::Variables;

/// Parses a file with one `NAME=value` per line. `None`: the line has only a name. Values may use the variables before them.
///
/// # Errors
/// A message with the number of the line.
pub(crate) fn parse(text: &str, variables: &Variables) -> Result<BTreeMap<String, Option<String>>, String> {
    let (mut found, mut known) = (BTreeMap::new(), variables.clone());
    let mut lines = text.lines().enumerate();
    while let Some((number, line)) = lines.next() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let wrong = |reason: &str| format!("line {}: {reason}", number + 1);
        let line = line.strip_prefix("export ").unwrap_or(line);
        let Some((name, value)) = line.split_once('=') else {
            found.insert(line.trim_end().to_owned(), None);
            continue;
        };
        let name = name.trim();
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(wrong("write it like NAME=value"));
        }
        let mut value = value.trim_start().to_owned();
        let quote = value.chars().next().filter(|first| matches!(first, '"' | '\''));
        let value = match quote {
            None => {
                let comment = value.find(" #").unwrap_or(value.len());
                known.expand(value[..comment].trim_end()).map_err(|reason| wrong(&reason))?
            }
            Some(quote) => {
                // A quoted value can have several lines.
                let mut start = 0;
                let end = loop {
                    if let Some(end) = closing_quote(&value[start..], quote) {
                        break start + end;
                    }
                    let (_, next) = lines.next().ok_or_else(|| wrong("the quotation mark at the end is missing"))?;
                    start = value.len();
                    value.extend(["\n", next]);
                };
                let inner = &value[1..end];
                if quote == '\'' {
                    inner.to_owned()
                } else {
                    known.expand(&unescape(inner)).map_err(|reason| wrong(&reason))?
                }
            }
        };
        known.values.insert(name.to_owned(), value.clone());
        found.insert(name.to_owned(), Some(value));
    }
    Ok(found)
}

/// The position of the quotation mark that ends a value. Between double ones, a backslash protects the next character.
fn closing_quote(value: &str, quote: char) -> Option<usize> {
    let mut protected = false;
    for (at, character) in value.char_indices().skip(1) {
        if character == quote && !protected {
            return Some(at);
        }
        protected = quote == '"' && character == '\\' && !protected;
    }
    None
}

fn unescape(text: &str) -> String {
    let (mut out, mut characters) = (String::new(), text.chars());
    while let Some(character) = characters.next() {
        match (character, if character == '\\' { characters.next() } else { None }) {
            ('\\', Some('n')) => out.push('\n'),
            ('\\', Some('t')) => out.push('\t'),
            ('\\', Some('r')) => out.push('\r'),
            // `$$` becomes one dollar sign when the variables are replaced.
            ('\\', Some('$')) => out.push_str("$$"),
            ('\\', Some(other)) => out.push(other),
            (character, _) => out.push(character),
        }
    }
    out
}

/// Parses a file without quotation marks, comments at the end of lines, and variables (`format: raw`).
pub(crate) fn parse_raw(text: &str) -> BTreeMap<String, Option<String>> {
    let lines = text.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
    let pairs = lines.map(|line| match line.split_once('=') {
        Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
        None => (line.to_owned(), None),
    });
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_have_quotes_comments_and_variables() {
        let text = "# first\n\nA=1\nexport B = two words # comment\nC='$A \"x\"'\nD=\"$A\\n\\$A \\\"q\\\"\"\nE\nF=\"a\nb\"\nG=${A}#1\nH=\n";
        let found = parse(text, &Variables::default()).unwrap_or_default();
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
            parse("A='x", &Variables::default()),
            Err("line 1: the quotation mark at the end is missing".to_owned())
        );
        assert_eq!(parse("\na b=1", &Variables::default()), Err("line 2: write it like NAME=value".to_owned()));
    }

    #[test]
    fn raw_files_are_taken_literally() {
        let found = parse_raw("A='1' # x\n#B=2\nC\n");
        let expected = [("A".to_owned(), Some("'1' # x".to_owned())), ("C".to_owned(), None)];
        assert_eq!(found.into_iter().collect::<Vec<_>>(), expected);
    }
}
