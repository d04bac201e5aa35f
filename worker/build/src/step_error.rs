//! Why the work of a step fails. [`crate::Error`] adds the step's line.

use std::io;

use skep_patterns::InvalidPattern;

/// Why an instruction can't be carried out. The texts are BuildKit's where it has one.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum StepError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Store(#[from] skep_image::Error),
    #[error(transparent)]
    Pattern(#[from] InvalidPattern),
    #[error(transparent)]
    Budget(#[from] skep_budget::Overrun),
    #[error("the build step was aborted: {0}")]
    Aborted(tokio::task::JoinError),
    #[error("failed to mount the image layers: {0}")]
    Mount(io::Error),
    #[error("internal error: {0} ran without the build stage's file system")]
    NeedsFiles(&'static str),
    #[error("invalid containerPort: {0}: use a port from 1 to 65535 or a range, with /tcp, /udp or /sctp")]
    Port(String),
    #[error("invalid chmod parameter: '{0}'. it should be octal string and between 0 and 07777, or like u=rwX,go=rX")]
    Mode(String),
    #[error("When using {0} with more than one source file, the destination must be a directory and end with a /")]
    SeveralSources(&'static str),
    #[error("no source files were specified: no file matches {0}")]
    NoMatch(String),
    #[error("{0:?}: not found")]
    NoSource(String),
    #[error("RUN --network=host: network.host is not allowed; build with --allow network.host, or with --network host")]
    HostNetwork,
    #[error("secret {0}: not found")]
    NoSecret(String),
    #[error("secret {0} is no text, so it can't be a variable")]
    BinarySecret(String),
    #[error("no SSH key {0:?} forwarded from the client")]
    NoSshKey(String),
    #[error("failed to write the script {name}: {error}")]
    Script { name: String, error: io::Error },
    #[error("the name of the script {0} has a slash: use a word such as EOF")]
    ScriptName(String),
    #[error("--keep-git-dir is not supported: clone the repository")]
    KeepGitDir,
    #[error("cannot determine filename from url: {0}")]
    NoFileName(String),
    #[error("{url}: {error}")]
    Download { url: String, error: io::Error },
    #[error("{url}: digest mismatch {actual}: {expected}")]
    Checksum { url: String, actual: String, expected: String },
}
