//! Files with one variable per line, `NAME=value`. Pure. Empty lines and those that start with `#` are skipped.
//!
//! The same line has different values for Docker and for Compose, and users' files depend on that: see [`Syntax`].

/// The rules of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    /// `--env-file` of containers and services, and Compose's `format: raw`: the value is the rest of the line.
    Literal,
    /// The secrets of backups: a line may start with `export`, and quotation marks around a value are removed. Nothing else has
    /// a meaning, because passwords contain any character. Each line needs a value.
    Quoted,
    /// Compose's `.env` and `env_file`: also comments after a value, escapes, values of several lines, and references.
    Compose,
}

/// One variable of a file. It has no `Debug`, because values are often secrets.
pub struct Variable {
    /// The number of its first line, from 1.
    pub line: usize,
    /// Its name.
    pub name: String,
    /// `None`: the line has only a name.
    pub value: Option<String>,
    /// Whether the caller must replace `$NAME` and `$$` in the value.
    pub has_references: bool,
}

/// A malformed line, with its number.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// The line has no `=`.
    #[error("line {0} is not NAME=VALUE")]
    NoValue(usize),
    /// The name is empty or has blanks.
    #[error("line {0}: write it like NAME=value")]
    Name(usize),
    /// The file ends inside a quoted value.
    #[error("line {0}: the quotation mark at the end is missing")]
    OpenQuote(usize),
}

/// The variables of a file, in their order.
///
/// # Errors
/// A line is malformed. With [`Syntax::Literal`], none is.
pub fn parse(text: &str, syntax: Syntax) -> Result<Vec<Variable>, Error> {
    // Editors on Windows write a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    let (mut found, mut lines) = (Vec::new(), (1..).zip(text.lines()));
    while let Some((number, line)) = lines.next() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export ").filter(|_| syntax != Syntax::Literal).unwrap_or(line);
        let (name, value, has_references) = match (line.split_once('='), syntax) {
            (None, Syntax::Quoted) => return Err(Error::NoValue(number)),
            (None, Syntax::Literal | Syntax::Compose) => (line.trim_end(), None, false),
            (Some((name, value)), Syntax::Literal) => (name, Some(value.to_owned()), false),
            (Some((name, value)), Syntax::Quoted) => {
                let value = value.trim_end();
                let inner = ['"', '\''].iter().find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote));
                (name.trim(), Some(inner.unwrap_or(value).to_owned()), false)
            }
            (Some((name, value)), Syntax::Compose) => {
                let (name, value) = (name.trim(), value.trim_start());
                if name.is_empty() || name.contains(char::is_whitespace) {
                    return Err(Error::Name(number));
                }
                let whole = compose_value(value, lines.by_ref().map(|(_, line)| line));
                (name, Some(whole.ok_or(Error::OpenQuote(number))?), !value.starts_with('\''))
            }
        };
        found.push(Variable { line: number, name: name.to_owned(), value, has_references });
    }
    Ok(found)
}

/// Reads a value that starts with `first`. A quoted one takes further lines until it ends; `None` if it does not.
fn compose_value<'a>(first: &str, mut lines: impl Iterator<Item = &'a str>) -> Option<String> {
    let Some(quote) = first.chars().next().filter(|first| matches!(first, '"' | '\'')) else {
        return Some(first.split_once(" #").map_or(first, |(value, _)| value).trim_end().to_owned());
    };
    let (mut value, mut start) = (first.to_owned(), 0);
    let end = loop {
        if let Some(end) = closing_quote(&value[start..], quote) {
            break start + end;
        }
        start = value.len();
        value.extend(["\n", lines.next()?]);
    };
    Some(if quote == '"' { unescape(&value[1..end]) } else { value[1..end].to_owned() })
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
            ('\\', Some(plain @ ('\\' | '"'))) => out.push(plain),
            ('\\', Some(other)) => out.extend(['\\', other]),
            (character, _) => out.push(character),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_syntax_decides_what_a_line_means() {
        for (line, literal, quoted, compose) in [
            ("  A=1 ", "A=1 ", "A=1", "A=1"),
            ("export A='x y'", "export A='x y'", "A=x y", "A=x y"),
            ("A=x #y", "A=x #y", "A=x #y", "A=x"),
            (r#"A="a\tb""#, r#"A="a\tb""#, r"A=a\tb", "A=a\tb"),
            (r#"A="\d\\""#, r#"A="\d\\""#, r"A=\d\\", r"A=\d\"),
            ("A", "A", "line 3 is not NAME=VALUE", "A"),
            ("A='x", "A='x", "A='x", "line 3: the quotation mark at the end is missing"),
        ] {
            let read = |syntax| match parse(&format!("\u{feff}# first\n\n{line}\r\n"), syntax).as_deref() {
                Ok([Variable { name, value: Some(value), line: 3, .. }]) => format!("{name}={value}"),
                Ok(variables) => variables.iter().map(|variable| variable.name.as_str()).collect(),
                Err(error) => error.to_string(),
            };
            assert_eq!([Syntax::Literal, Syntax::Quoted, Syntax::Compose].map(read), [literal, quoted, compose]);
        }
    }
}
