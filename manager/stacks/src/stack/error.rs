//! Why a request for a stack is refused.

use skep_admission::validate;
use skep_common::Hinted;
use skep_proto::v1::StackObject;

/// Maximum length of the name of a stack, which is a part of the names of its services.
const MAX_NAME: usize = 63;

/// Why a request for a stack is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// One object of the stack is not valid.
    #[error("{object}: {why}")]
    Object {
        /// The object.
        object: StackObject,
        /// What is wrong with it.
        why: validate::Error,
    },
    /// The request can't be carried out.
    #[error("{0}")]
    Refused(Hinted),
    /// The author of the deployment lacks a right.
    #[error(transparent)]
    Denied(#[from] skep_admission::access::Denial),
    /// No object has the label of the stack.
    #[error("{}", Hinted::new(format!("there is no stack {_0}"), "\"skep stack ls\" lists the stacks"))]
    NotFound(String),
    /// The removal of the stack has just begun. The request can be repeated in a moment.
    #[error("{}", Hinted::new(format!("stack {_0} is being removed"), "try again in a moment"))]
    Removing(String),
}

impl Error {
    pub(super) fn refused(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::Refused(Hinted::new(message, hint))
    }

    /// Whether the request only has to wait for objects that are being removed.
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Removing(_) | Self::Object { why: validate::Error::UsersStopping(_), .. })
    }

    /// The message without its hint, which is for the user who has sent a request.
    pub(super) fn cause(&self) -> String {
        self.to_string().lines().next().unwrap_or_default().to_owned()
    }
}

/// Refuses a name for a new stack that is not valid.
pub(super) fn check_name(name: &str) -> Result<(), Error> {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    if name.len() > MAX_NAME || !name.starts_with(char::is_alphanumeric) || !name.chars().all(is_allowed) {
        let hint = format!("use at most {MAX_NAME} letters, digits, \"-\", \"_\" and \".\"");
        return Err(Error::refused(format!("invalid stack name: {name:?}"), hint));
    }
    Ok(())
}
