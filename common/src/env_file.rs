//! Files with one variable per line, `NAME=value`. Pure. Empty lines and those that start with `#` are skipped.
//!
//! The same line has different values for different programs, and users' files depend on that: see [`Syntax`].

/// The rules of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    /// `--env-file` of containers and services, and Compose's `format: raw`: the value is the rest of the line.
    Literal,
    /// The secrets of backups: a line may start with `export`, and quotation marks around a value are removed. Nothing
    /// else has a meaning, because passwords contain any character. Each line needs a value.
    Quoted,
}

/// One variable of a file. It has no `Debug`, because values are often secrets.
pub struct Variable {
    /// Its name.
    pub name: String,
    /// `None`: the line has only a name.
    pub value: Option<String>,
}

/// A malformed line, with its number.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// The line has no `=`.
    #[error("line {0} is not NAME=VALUE")]
    NoValue(usize),
}

/// The variables of a file, in their order.
///
/// # Errors
/// A line is malformed. With [`Syntax::Literal`], none is.
pub fn parse(text: &str, syntax: Syntax) -> Result<Vec<Variable>, Error> {
    // Editors on Windows write a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    let mut found = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export ").filter(|_| syntax != Syntax::Literal).unwrap_or(line);
        let (name, value) = match (line.split_once('='), syntax) {
            (None, Syntax::Quoted) => return Err(Error::NoValue(number)),
            (None, Syntax::Literal) => (line.trim_end(), None),
            (Some((name, value)), Syntax::Literal) => (name, Some(value)),
            (Some((name, value)), Syntax::Quoted) => {
                let value = value.trim_end();
                let inner = ['"', '\''].iter().find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote));
                (name.trim(), Some(inner.unwrap_or(value)))
            }
        };
        found.push(Variable { name: name.to_owned(), value: value.map(str::to_owned) });
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_syntax_decides_what_a_line_means() {
        for (line, literal, quoted) in [
            ("  A=1 ", "A=1 ", "A=1"),
            ("export A='x y'", "export A='x y'", "A=x y"),
            ("A=x #y", "A=x #y", "A=x #y"),
            (r#"A="a\tb""#, r#"A="a\tb""#, r"A=a\tb"),
            (r#"A="\d\\""#, r#"A="\d\\""#, r"A=\d\\"),
            ("A", "A", "line 3 is not NAME=VALUE"),
            ("A='x", "A='x", "A='x"),
        ] {
            let read = |syntax| match parse(&format!("\u{feff}# first\n\n{line}\r\n"), syntax).as_deref() {
                Ok([Variable { name, value: Some(value) }]) => format!("{name}={value}"),
                Ok(variables) => variables.iter().map(|variable| variable.name.as_str()).collect(),
                Err(error) => error.to_string(),
            };
            assert_eq!([Syntax::Literal, Syntax::Quoted].map(read), [literal, quoted]);
        }
    }
}
