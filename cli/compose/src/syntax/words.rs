//! Splits a command line into words. No shell runs, so nothing is expanded.

use crate::error::Problem;

/// The words of a command line, up to the first operator of a shell.
pub(crate) struct CommandWords {
    pub(crate) words: Vec<String>,
    /// The operator of a shell, such as `;` or `>`, at which the line has ended. Compose drops the rest.
    pub(crate) ended_at: Option<char>,
}

/// Splits a line. Quotation marks and backslashes are removed; `$(…)` and `` `…` `` stay as they are, in one word.
pub(crate) fn split(line: &str) -> Result<CommandWords, Problem> {
    const MALFORMED: Problem =
        Problem::Expected("a list of words: a quotation mark, parenthesis or backslash does not match");
    let (mut words, mut word, mut ended_at) = (Vec::new(), None::<String>, None);
    // The character that ends the quoted part of the word.
    let mut closing = None;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        let kept = match (character, closing) {
            ('\\', _) if closing != Some('\'') => Some(match characters.next().ok_or(MALFORMED)? {
                'n' => '\n',
                't' => '\t',
                other => other,
            }),
            (_, Some(end)) if character == end => closing.take().filter(|end| matches!(end, ')' | '`')),
            (_, Some(_)) => Some(character),
            (' ' | '\t' | '\r' | '\n', None) => {
                words.extend(word.take());
                continue;
            }
            ('"' | '\'' | '`', None) => {
                closing = Some(character);
                closing.filter(|quote| *quote == '`')
            }
            ('(', None) if word.as_ref().is_some_and(|word| word.ends_with('$')) => {
                closing = Some(')');
                Some(character)
            }
            ('(' | ')', None) => return Err(MALFORMED),
            (';' | '&' | '|' | '<' | '>', None) => {
                // In `2>file`, the number belongs to the operator.
                word.take_if(|word| character == '>' && word.parse::<u64>().is_ok());
                ended_at = Some(character);
                break;
            }
            (_, None) => Some(character),
        };
        word.get_or_insert_default().extend(kept);
    }
    words.extend(word);
    if closing.is_some() { Err(MALFORMED) } else { Ok(CommandWords { words, ended_at }) }
}
