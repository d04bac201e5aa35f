//! Errors in Compose files.

use std::fmt;
use std::io;
use std::path::Path;

use skep_common::Hinted;

/// Why a project can't be deployed.
#[derive(Debug, thiserror::Error)]
pub struct Error {
    /// The file, or the path of a key such as `services.web.ports`, or both.
    pub place: String,
    /// What is wrong with the file or the key.
    pub problem: Problem,
    /// Further errors of the project, so that the user can correct all of them at once.
    pub more: Vec<Error>,
}

/// What is wrong with a file or a key. No variant contains the value of a variable in `environment`, which is often a
/// secret.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// No file was named, and the directory has none with a default name.
    #[error("there is no compose.yaml here; name a file with --compose-file")]
    NoFile,
    /// A file can't be read.
    #[error("can't be read: {0}")]
    Unreadable(io::Error),
    /// A line of a YAML file or of a file with variables is malformed.
    #[error("line {line}: {reason}")]
    Syntax {
        /// The number of the line, from 1.
        line: usize,
        /// The parser's message.
        reason: String,
    },
    /// A value has the wrong form. The text describes the right one.
    #[error("write {0}")]
    Expected(&'static str),
    /// A value can't be parsed.
    #[error("invalid {kind} {value:?}: write it like {example}")]
    Invalid {
        /// What the value should be, such as `port`.
        kind: &'static str,
        /// The value as the file has it, shortened if it is long.
        value: String,
        /// Valid values, which the message shows as examples.
        example: &'static str,
    },
    /// A value is not one of the words that its key allows. The list has those words.
    #[error("use one of: {}", .0.join(", "))]
    NotOneOf(&'static [&'static str]),
    /// A value does not fit its type, such as a negative number of replicas.
    #[error("{0}")]
    OutOfRange(String),
    /// The specification has no such key. The value is the most similar key that it has.
    #[error("the Compose specification has no such key here{}", .0.map_or(String::new(), |key| format!("; did you mean {key:?}?")))]
    UnknownKey(Option<&'static str>),
    /// The key is valid for Compose, and a swarm can't honour it. The text says what to do instead.
    #[error("not possible in a swarm: {0}")]
    Unsupported(&'static str),
    /// The key contradicts another setting, which the text names.
    #[error("this key conflicts with {0}: remove one of them")]
    Contradicts(&'static str),
    /// The project does not define a network, volume, secret or config.
    #[error("there is no {kind} {name:?}: define it below the key \"{kind}s\"")]
    Undefined {
        /// The kind of object, in the singular.
        kind: &'static str,
        /// The name by which a service refers to it.
        name: String,
    },
    /// The project has no service of this name.
    #[error("there is no service {0:?}")]
    NoService(String),
    /// The service has a profile that is not active.
    #[error("the service {0:?} has a profile that is not active: activate it with --profile")]
    InactiveService(String),
    /// A required variable is not set.
    #[error("the variable {name} needs a value{}{advice}", if advice.is_empty() { "" } else { ": " })]
    VariableRequired {
        /// The name of the variable.
        name: String,
        /// The message in `${NAME:?message}`; may be empty.
        advice: String,
    },
    /// The data of a secret is in files that are stored as they are.
    #[error(
        "the secret's value is in the stack files, where others could read it: remove it from them, and enter it \
        as a secret"
    )]
    ReadableSecret,
    /// Files or services refer to each other without an end.
    #[error("the files or services include or extend each other in a cycle")]
    Circle,
    /// The dependencies of these services have a cycle.
    #[error("these services wait for each other: {}", .0.join(", "))]
    Deadlock(Vec<String>),
    /// A name in a network would stand for two services.
    #[error("the name {0:?} belongs to another service in the same network: choose another one")]
    NameInUse(String),
    /// The source of a bind mount is missing.
    #[error("{}", Hinted::new(format!("{} does not exist", .0), "create it, or write the absolute path that it has on the nodes"))]
    MissingSource(String),
    /// The source of a bind mount does not travel with the stack, and no node can have its path.
    #[error("{}", Hinted::new(
        format!("{} is a Windows path that is not uploaded with the stack, so nodes can't mount it", .0),
        "use a named volume, or an absolute path on the nodes; small files are uploaded if mounted with :ro",
    ))]
    WindowsSource(String),
    /// The project exceeds the limit for its expanded size, in MiB.
    #[error("the project expands to more than {0} MiB; look for files, aliases or variables that repeat each other")]
    TooLarge(usize),
    /// The project exceeds a limit. The values are the maximum, and what it counts in the plural.
    #[error("it has more than {0} {1}")]
    TooMany(usize, &'static str),
    /// The project can't be written as YAML.
    #[error("can't be written: {0}")]
    Unwritable(String),
}

/// The result of reading a project.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl Problem {
    /// The error for this problem at a place.
    pub(crate) fn at(self, place: impl Into<String>) -> Error {
        Error { place: place.into(), problem: self, more: Vec::new() }
    }

    /// The error for this problem with a whole file.
    pub(crate) fn in_file(self, file: &Path) -> Error {
        self.at(file.display().to_string())
    }

    pub(crate) fn invalid(kind: &'static str, value: &str, example: &'static str) -> Self {
        Self::Invalid { kind, value: skep_common::shortened(value, 200), example }
    }
}

impl Error {
    /// This error and the further ones.
    pub fn each(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.more)
    }

    /// The innermost file that the place names. `None`: it has only keys, of the merged files.
    pub fn file(&self) -> Option<&Path> {
        self.place.rsplit(": ").map(Path::new).find(|part| part.has_root())
    }

    /// The path of the key in the place, such as `services.web.ports`. Empty: it has none.
    pub fn keys(&self) -> &str {
        self.place.rsplit(": ").find(|part| !Path::new(part).has_root()).unwrap_or_default()
    }

    /// Fails with all errors, if there are any.
    pub(crate) fn all(errors: Vec<Self>) -> Result<()> {
        let mut errors = errors.into_iter();
        errors.next().map_or(Ok(()), |first| Err(Self { more: errors.collect(), ..first }))
    }

    /// Puts the path of the surrounding keys before the place.
    pub(crate) fn below(self, keys: &str) -> Self {
        self.prefixed(keys, ".")
    }

    /// Puts the name of the file before the place.
    pub(crate) fn in_file(self, file: &Path) -> Self {
        self.prefixed(&file.display().to_string(), ": ")
    }

    fn prefixed(self, prefix: &str, separator: &str) -> Self {
        let separator = if self.place.is_empty() { "" } else { separator };
        Self { place: format!("{prefix}{separator}{}", self.place), ..self }
    }
}

impl From<Problem> for Error {
    /// An error whose place the callers add.
    fn from(problem: Problem) -> Self {
        problem.at("")
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.place.is_empty() {
            write!(f, "{}: ", self.place)?;
        }
        write!(f, "{}", self.problem)?;
        self.more.iter().try_for_each(|error| write!(f, "\n{error}"))
    }
}
