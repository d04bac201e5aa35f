//! Expands words of a Dockerfile: quotes, escapes and variables. Pure.

use super::pattern::{self, Trim};

/// Looks up a variable.
pub type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Why a word can't be expanded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A quote has no end.
    #[error("unexpected end of statement while looking for matching {0}")]
    OpenQuote(&'static str),
    /// `${` has no end.
    #[error("syntax error: missing '}}'")]
    MissingBrace,
    /// An unknown modifier in a substitution.
    #[error("unsupported modifier ({0}) in substitution")]
    Modifier(String),
    /// An invalid substitution such as `${}`.
    #[error("syntax error: bad substitution")]
    BadSubstitution,
    /// `${name:?message}`.
    #[error("{name}: {message}")]
    Required {
        /// The variable.
        name: String,
        /// The message in the Dockerfile.
        message: String,
    },
    /// `${name/pattern` has no replacement.
    #[error("syntax error: missing '/' in ${{}}")]
    MissingSlash,
    /// A pattern with an invalid escape.
    #[error("invalid pattern ({0}) in substitution: only *, ?, }}, / and the backslash can be escaped")]
    Pattern(String),
    /// The result is too long, for instance because of nested variables.
    #[error("the text grows beyond {MAX_LENGTH} bytes when its variables are expanded")]
    TooLong,
    /// The comparison of pattern and value takes too long.
    #[error("the pattern takes too long to compare: use a shorter one, or a shorter value")]
    TooMuchWork,
    /// Too many nested substitutions.
    #[error("syntax error: more than {MAX_DEPTH} nested substitutions")]
    TooDeep,
}

/// Maximum number of nested substitutions.
const MAX_DEPTH: usize = 32;
/// Maximum number of bytes that variables can add to a text.
pub(crate) const MAX_LENGTH: usize = 1 << 20;

/// Removes quotes and escapes from a text, and expands variables. Unknown variables are empty.
///
/// # Errors
/// A quote or brace is not closed, a substitution is invalid, or a required variable is not set.
pub fn expand(text: &str, escape: char, lookup: Lookup<'_>) -> Result<String, Error> {
    let mut reader = Reader::new(text, escape, lookup);
    reader.run(None)?;
    Ok(reader.out.text)
}

/// Expands variables in a here-document, where quotes have no special meaning.
///
/// # Errors
/// Those of [`expand`].
pub fn expand_text(text: &str, escape: char, lookup: Lookup<'_>) -> Result<String, Error> {
    let mut reader = Reader::new(text, escape, lookup);
    reader.quotes = false;
    reader.run(None)?;
    Ok(reader.out.text)
}

/// Like [`expand`], and splits the result into words at whitespace that is not quoted, also in values of variables.
///
/// # Errors
/// Those of [`expand`].
pub fn expand_words(text: &str, escape: char, lookup: Lookup<'_>) -> Result<Vec<String>, Error> {
    let mut reader = Reader::new(text, escape, lookup);
    reader.run(None)?;
    Ok(reader.out.finish())
}

/// Splits a text at whitespace that is not quoted or escaped. Keeps quotes and escapes.
pub fn split(text: &str, escape: char) -> Vec<String> {
    let (mut words, mut rest) = (Vec::new(), text.trim_start());
    while !rest.is_empty() {
        let (word, after) = first_word(rest, escape);
        words.push(word.to_owned());
        rest = after.trim_start();
    }
    words
}

/// Splits text at the first whitespace that is not quoted or escaped.
pub(super) fn first_word(text: &str, escape: char) -> (&str, &str) {
    let (mut quote, mut escaped) = (None, false);
    for (at, c) in text.char_indices() {
        if std::mem::take(&mut escaped) {
            continue;
        }
        match quote {
            None if c.is_whitespace() => return text.split_at(at),
            None if c == '\'' || c == '"' => quote = Some(c),
            Some(open) if c == open => quote = None,
            _ => {}
        }
        escaped = c == escape && quote != Some('\'');
    }
    (text, "")
}

/// The result, both as a text and as words.
#[derive(Default)]
struct Expansion {
    text: String,
    words: Vec<String>,
    word: String,
}

impl Expansion {
    /// Appends quoted text, which is not split at whitespace.
    fn quoted(&mut self, text: &str) {
        self.text.push_str(text);
        self.word.push_str(text);
    }

    /// Appends text that is split at whitespace.
    fn bare(&mut self, text: &str) {
        self.text.push_str(text);
        for c in text.chars() {
            if c.is_whitespace() {
                self.end_word();
            } else {
                self.word.push(c);
            }
        }
    }

    /// Ends the current word. An empty quoted text is not a word.
    fn end_word(&mut self) {
        if !self.word.is_empty() {
            skep_budget::checkpoint();
            self.words.push(std::mem::take(&mut self.word));
        }
    }

    fn finish(mut self) -> Vec<String> {
        self.end_word();
        self.words
    }
}

struct Reader<'a> {
    chars: std::iter::Peekable<std::str::Chars<'a>>,
    escape: char,
    /// Keep escapes, because the text is a pattern.
    raw: bool,
    /// Whether quotes have a special meaning.
    quotes: bool,
    lookup: Lookup<'a>,
    out: Expansion,
    depth: usize,
    /// Maximum length of the result.
    limit: usize,
}

impl<'a> Reader<'a> {
    fn new(text: &'a str, escape: char, lookup: Lookup<'a>) -> Self {
        let limit = text.len() + MAX_LENGTH;
        let (raw, quotes, out, depth) = (false, true, Expansion::default(), 0);
        Self { chars: text.chars().peekable(), escape, raw, quotes, lookup, out, depth, limit }
    }

    fn push(&mut self, c: char) {
        self.out.quoted(c.encode_utf8(&mut [0; 4]));
    }

    /// Reads to the end or to `stop`, which is consumed.
    fn run(&mut self, stop: Option<char>) -> Result<(), Error> {
        while let Some(c) = self.chars.next() {
            match c {
                c if Some(c) == stop => return Ok(()),
                '\'' if self.quotes => self.single_quoted()?,
                '"' if self.quotes => self.double_quoted()?,
                '$' => {
                    let value = self.checked_variable()?;
                    self.out.bare(&value);
                }
                c if c == self.escape => {
                    if self.raw {
                        self.push(c);
                    }
                    // An escape character at the end of the text is ignored.
                    if let Some(next) = self.chars.next() {
                        self.push(next);
                    }
                }
                c => self.out.bare(c.encode_utf8(&mut [0; 4])),
            }
        }
        match stop {
            None => Ok(()),
            Some('/') => Err(Error::MissingSlash),
            Some(_) => Err(Error::MissingBrace),
        }
    }

    fn single_quoted(&mut self) -> Result<(), Error> {
        loop {
            match self.chars.next() {
                None => return Err(Error::OpenQuote("single-quote")),
                Some('\'') => return Ok(()),
                Some(c) => self.push(c),
            }
        }
    }

    fn double_quoted(&mut self) -> Result<(), Error> {
        loop {
            match self.chars.next() {
                None => return Err(Error::OpenQuote("double-quote")),
                Some('"') => return Ok(()),
                Some('$') => {
                    let value = self.checked_variable()?;
                    self.out.quoted(&value);
                }
                Some(c) if c == self.escape => {
                    let escape = self.escape;
                    match self.chars.next_if(|next| matches!(next, '"' | '$') || *next == escape) {
                        Some(next) => {
                            if self.raw {
                                self.push(c);
                            }
                            self.push(next);
                        }
                        None => self.push(c),
                    }
                }
                Some(c) => self.push(c),
            }
        }
    }

    /// Expands a variable, and checks the length of the result.
    fn checked_variable(&mut self) -> Result<String, Error> {
        skep_budget::checkpoint();
        let value = self.variable()?;
        if self.out.text.len() + value.len() > self.limit { Err(Error::TooLong) } else { Ok(value) }
    }

    /// Expands the variable after a dollar sign.
    fn variable(&mut self) -> Result<String, Error> {
        if self.chars.next_if_eq(&'{').is_none() {
            let name = self.name();
            return Ok(if name.is_empty() { "$".to_owned() } else { (self.lookup)(&name).unwrap_or_default() });
        }
        match self.chars.peek() {
            None => return Err(Error::MissingBrace),
            Some('{' | '}' | ':') => return Err(Error::BadSubstitution),
            Some(_) => {}
        }
        let name = self.name();
        let value = (self.lookup)(&name);
        match self.chars.next() {
            None => Err(Error::MissingBrace),
            Some('}') => Ok(value.unwrap_or_default()),
            Some(':') => {
                let modifier = self.chars.next().ok_or(Error::MissingBrace)?;
                self.or_default(&name, value, modifier, true)
            }
            Some(modifier @ ('+' | '-' | '?')) => self.or_default(&name, value, modifier, false),
            Some(end @ ('#' | '%')) => {
                let longest = self.chars.next_if_eq(&end).is_some();
                let pattern = self.nested('}', true)?;
                let trim = if end == '#' { Trim::Prefix } else { Trim::Suffix };
                pattern::trim(&value.unwrap_or_default(), &pattern, trim, longest)
            }
            Some('/') => {
                let all = self.chars.next_if_eq(&'/').is_some();
                let pattern = self.nested('/', true)?;
                let replacement = self.nested('}', true)?;
                let value = value.unwrap_or_default();
                pattern::replace(&value, &pattern, &replacement, all)
            }
            Some(other) => Err(Error::Modifier(other.to_string())),
        }
    }

    /// Expands `${name-word}`, `${name+word}` and `${name?word}`. `colon`: an empty variable counts as not set.
    fn or_default(&mut self, name: &str, value: Option<String>, modifier: char, colon: bool) -> Result<String, Error> {
        if !matches!(modifier, '+' | '-' | '?') {
            return Err(Error::Modifier(format!(":{modifier}")));
        }
        let word = self.nested('}', false)?;
        let set = value.is_some();
        let value = value.filter(|value| !colon || !value.is_empty());
        match (modifier, value) {
            ('+', Some(_)) | ('-', None) => Ok(word),
            ('+', None) => Ok(String::new()),
            (_, Some(value)) => Ok(value),
            (_, None) => {
                let why = if set { "is not allowed to be empty" } else { "is not allowed to be unset" };
                let message = if word.is_empty() { why.to_owned() } else { word };
                Err(Error::Required { name: name.to_owned(), message })
            }
        }
    }

    /// Expands a part of a substitution up to `stop`.
    fn nested(&mut self, stop: char, raw: bool) -> Result<String, Error> {
        if self.depth == MAX_DEPTH {
            return Err(Error::TooDeep);
        }
        self.depth += 1;
        let outer = std::mem::take(&mut self.out);
        let outer_raw = std::mem::replace(&mut self.raw, raw);
        let read = self.run(Some(stop));
        self.raw = outer_raw;
        let inner = std::mem::replace(&mut self.out, outer);
        self.depth -= 1;
        read.map(|()| inner.text)
    }

    /// Reads the name of a variable: letters, a number, or a special character of the shell.
    fn name(&mut self) -> String {
        let mut name = String::new();
        match self.chars.peek() {
            Some(c) if c.is_ascii_digit() => {
                while let Some(c) = self.chars.next_if(char::is_ascii_digit) {
                    name.push(c);
                }
            }
            Some('@' | '*' | '#' | '?' | '-' | '$' | '!') => name.extend(self.chars.next()),
            _ => {
                while let Some(c) = self.chars.next_if(|character| character.is_alphanumeric() || *character == '_') {
                    name.push(c);
                }
            }
        }
        name
    }
}
