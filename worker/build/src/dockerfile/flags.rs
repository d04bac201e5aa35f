//! Parses flags of instructions: `--name=value`. Pure.

use super::syntax::SyntaxError;

use super::words;

/// Flags of an instruction. Each method removes the flag that it reads, so the remaining ones are unknown.
#[derive(Debug, Default)]
pub(super) struct Flags(Vec<(String, Option<String>)>);

impl Flags {
    /// Splits the arguments of an instruction into flags and the rest.
    pub(super) fn split(text: &str, escape: char) -> (Self, &str) {
        let (mut flags, mut rest) = (Vec::new(), text.trim_start());
        while rest.starts_with("--") {
            let (word, after) = words::first_word(rest, escape);
            rest = after.trim_start();
            // `--` ends the flags.
            let Some(flag) = word.strip_prefix("--").filter(|flag| !flag.is_empty()) else { break };
            let (name, value) = flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value)));
            // Remove quotes, but keep variables.
            flags.push((name.to_owned(), value.map(|value| unquote(value, escape))));
        }
        (Self(flags), rest)
    }

    /// All values of a flag that can be repeated.
    pub(super) fn list(&mut self, name: &str) -> Result<Vec<String>, SyntaxError> {
        let found = self.0.extract_if(.., |(other, _)| *other == *name);
        found.map(|(_, value)| value.ok_or_else(|| SyntaxError::FlagWithoutValue(name.to_owned()))).collect()
    }

    /// The value of a flag that can't be repeated.
    pub(super) fn text(&mut self, name: &str) -> Result<Option<String>, SyntaxError> {
        let mut values = self.list(name)?;
        if values.len() > 1 {
            return Err(SyntaxError::DuplicateFlag(name.to_owned()));
        }
        Ok(values.pop().filter(|value| !value.is_empty()))
    }

    /// The value of a boolean flag. Without a value, it is true.
    pub(super) fn truth(&mut self, name: &str) -> Result<Option<bool>, SyntaxError> {
        for (other, value) in &mut self.0 {
            if other == name {
                value.get_or_insert_with(|| "true".to_owned());
            }
        }
        match self.text(name)?.map(|value| value.to_ascii_lowercase()).as_deref() {
            None => Ok(None),
            Some("true") => Ok(Some(true)),
            Some("false") => Ok(Some(false)),
            Some(other) => Err(SyntaxError::FlagNotBoolean { flag: name.to_owned(), value: other.to_owned() }),
        }
    }

    /// Fails if there are unknown flags.
    pub(super) fn end(self) -> Result<(), SyntaxError> {
        match self.0.first() {
            None => Ok(()),
            Some((name, _)) => Err(SyntaxError::UnknownFlag(name.to_owned())),
        }
    }
}

fn unquote(value: &str, escape: char) -> String {
    if !value.contains(['\'', '"', escape]) {
        return value.to_owned();
    }
    let keep = |name: &str| Some(format!("${{{name}}}"));
    words::expand(value, escape, &keep).unwrap_or_else(|_| value.to_owned())
}
