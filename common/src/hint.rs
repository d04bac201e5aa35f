//! Hints: what the user of a command can do about an error, apart from what has failed.
//!
//! An error may pass through several processes as a text. There, the hint is the last line, which the Engine API
//! returns and `skep` prints unchanged.

use std::error::Error;

/// Separates a message from its hint.
pub(crate) const SEPARATOR: &str = "\nHint: ";

/// An error message with a hint: a command to run, or something to change first. Values that a field can have belong to
/// the message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}{SEPARATOR}{hint}")]
pub struct Hinted {
    /// What has failed, on which object.
    pub message: String,
    /// What to do next.
    pub hint: String,
}

impl Hinted {
    /// An error with a hint.
    pub fn new(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { message: message.into(), hint: hint.into() }
    }
}

impl From<Hinted> for String {
    fn from(error: Hinted) -> Self {
        error.to_string()
    }
}

/// Formats an error and its causes on one line, and their hints on lines of their own. Causes whose text is already
/// included are left out.
pub fn error_chain(error: &dyn Error) -> String {
    let (mut messages, mut hints) = (String::new(), String::new());
    let mut next = Some(error);
    while let Some(error) = next {
        let text = error.to_string();
        let (message, hint) = text.split_once(SEPARATOR).unwrap_or((&text, ""));
        if messages.is_empty() {
            messages.push_str(message);
        } else if !messages.contains(message) {
            messages.push_str(&format!(": {message}"));
        }
        if !hint.is_empty() && !hints.contains(hint) {
            hints.push_str(&format!("{SEPARATOR}{hint}"));
        }
        next = error.source();
    }
    messages + &hints
}

/// Makes the hints in the text of an error a part of its sentence, for places that show a hint of their own.
///
/// ```
/// let error = skep_common::Hinted::new("port 80 is in use", "publish another port");
/// assert_eq!(skep_common::inline_hints(&error.to_string()), "port 80 is in use; publish another port");
/// ```
pub fn inline_hints(text: &str) -> String {
    text.replace(SEPARATOR, "; ")
}

/// Leaves out the middle of a text with more than `max` characters. Errors repeat what a client has sent, and end with
/// the reason.
///
/// ```
/// assert_eq!(skep_common::shortened("abcd", 4), "abcd");
/// assert_eq!(skep_common::shortened("äbcdé", 4), "äb…dé");
/// ```
pub fn shortened(text: &str, max: usize) -> String {
    let length = text.chars().count();
    if length <= max {
        return text.to_owned();
    }
    text.chars().take(max / 2).chain(['…']).chain(text.chars().skip(length - max / 2)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Failed(&'static str, #[source] Box<dyn Error>);

    #[test]
    fn hints_follow_the_messages_of_all_causes() {
        let in_use = || Box::new(Hinted::new("port 80 is in use", "publish another port"));
        let chain = |text, cause| error_chain(&Failed(text, cause));
        assert_eq!(chain("web", in_use()), "web: port 80 is in use\nHint: publish another port");
        assert_eq!(chain("web: port 80 is in use", in_use()), "web: port 80 is in use\nHint: publish another port");
        let hinted_first = chain("web\nHint: try again", Box::new(Failed("port 80", in_use())));
        assert_eq!(hinted_first, "web: port 80: port 80 is in use\nHint: try again\nHint: publish another port");
    }
}
