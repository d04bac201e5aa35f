//! Parses Dockerfiles into stages and instructions, and expands variables.
//!
//! Follows the Dockerfile reference, and BuildKit where the reference is incomplete. Pure.

mod flags;
mod instruction;
mod lines;
mod lint;
mod mount;
mod parse;
mod pattern;
mod syntax;
pub mod words;

pub use instruction::{Arg, CommandLine, Copy, Instruction, Pairs, Run, RunNetwork};
pub use lines::Heredoc;
pub use lint::{Warning, lint};
pub use mount::{Kind as MountKind, Mount, Sharing};
pub use parse::healthcheck;
use syntax::ArgumentRule;
pub use syntax::SyntaxError;

/// A Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dockerfile {
    /// Escape character and line continuation: a backslash, or a backtick if the `escape` directive selects it.
    pub escape: char,
    /// `ARG` instructions before the first `FROM`.
    pub args: Vec<Arg>,
    /// The stages; at least one.
    pub stages: Vec<Stage>,
}

/// A build stage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    /// The base: an image, an earlier stage or `scratch`. Can contain variables.
    pub base: String,
    /// `AS name`, in lower case.
    pub name: Option<String>,
    /// `--platform`. Can contain variables.
    pub platform: Option<String>,
    /// Text of the `FROM` instruction.
    pub source: String,
    /// Its instructions.
    pub steps: Vec<Step>,
}

/// An instruction with its position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Number of its first line, from 1.
    pub line: usize,
    /// Text of the instruction, with continued lines joined.
    pub source: String,
    /// The parsed instruction. Can contain variables.
    pub instruction: Instruction,
}

/// The Dockerfile is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("dockerfile parse error on line {line}: {why}")]
pub struct Error {
    /// Number of the line, from 1.
    pub line: usize,
    /// The reason.
    pub why: SyntaxError,
}

/// Maximum size of a Dockerfile in bytes. The same limit as in clients of BuildKit.
pub const MAX_BYTES: usize = 16 << 20;

impl Dockerfile {
    /// Parses a Dockerfile.
    ///
    /// # Errors
    /// The first invalid line.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let (escape, lines) = lines::read(text).map_err(|(line, why)| Error { line, why })?;
        let mut file = Self { escape, args: Vec::new(), stages: Vec::new() };
        for line in lines {
            skep_budget::checkpoint();
            let at = |why| Error { line: line.number, why };
            match parse::line(&line, file.escape).map_err(at)? {
                parse::Parsed::From(stage) => file.stages.push(stage),
                parse::Parsed::Other(instruction) => match (file.stages.last_mut(), instruction) {
                    (Some(stage), instruction) => {
                        stage.steps.push(Step { line: line.number, source: source(&line), instruction });
                    }
                    (None, Instruction::Arg(args)) => file.args.extend(args),
                    (None, _) => return Err(at(SyntaxError::BeforeFirstStage)),
                },
            }
        }
        if file.stages.is_empty() {
            let why = if file.args.is_empty() { SyntaxError::Empty } else { SyntaxError::NoStages };
            return Err(Error { line: 1, why });
        }
        Ok(file)
    }

    /// Parses a single instruction, except `FROM`. Used for `ONBUILD` and for changes in a commit.
    ///
    /// # Errors
    /// Why the text is invalid.
    pub fn parse_step(text: &str) -> Result<Step, SyntaxError> {
        let (_, lines) = lines::read(text).map_err(|(_, why)| why)?;
        let [line] = &lines[..] else { return Err(SyntaxError::NotOneInstruction(text.to_owned())) };
        match parse::line(line, '\\')? {
            parse::Parsed::Other(instruction) => Ok(Step { line: 0, source: source(line), instruction }),
            parse::Parsed::From(_) => Err(SyntaxError::arguments("FROM", ArgumentRule::OnlyInFiles)),
        }
    }
}

/// The original text of an instruction with its here-documents.
fn source(line: &lines::Line) -> String {
    lines::with_heredocs(line.text.trim_end(), &line.heredocs)
}

#[cfg(test)]
mod tests;
