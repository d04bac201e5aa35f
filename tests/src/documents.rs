//! Follows a document as a reader would.
//!
//! A `console` block has commands such as `n1$ skep status`, each followed by lines that its output must contain. In
//! these lines, `…` stands for any text. Another code block is a file if the text before it ends with "`NAME`:". It is
//! written on the machine of the command before it.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use regex_lite::Regex;

use crate::retry;

/// Stands for the join token that an earlier command has printed.
const TOKEN: &str = "SWMTKN-1-…";
/// Commands that are repeated until their output fits, because a reader types more slowly. A failed attempt changes
/// nothing.
const REPEATABLE: [&str; 3] = ["skep status", "curl http", "skep volume rm"];
/// How often such a command is tried within its time limit.
const ATTEMPTS: u32 = 240;

/// One thing that a document tells its reader to do.
pub struct Step<'a> {
    /// The word before the `$`.
    pub machine: &'a str,
    /// What a shell has to run.
    pub line: String,
    expected: Vec<&'a str>,
}

/// The steps of a document. Fails if none of them calls the application, because such a document proves nothing.
pub fn steps(document: &str) -> Result<Vec<Step<'_>>> {
    let mut machine = document.lines().find_map(command).context("the document has no command")?.0;
    let mut steps: Vec<Step<'_>> = Vec::new();
    let parts: Vec<&str> = document.split("```").collect();
    for [text, block] in parts.as_chunks::<2>().0 {
        let (language, content) = block.split_once('\n').context("a code block of one line")?;
        if language == "console" {
            for line in content.lines().filter(|line| !line.is_empty()) {
                match command(line) {
                    Some((prompt, line)) => {
                        machine = prompt;
                        steps.push(Step { machine, line: line.to_owned(), expected: Vec::new() });
                    }
                    None => steps.last_mut().context("output without a command")?.expected.push(line),
                }
            }
        } else if let Some((_, file)) = text.trim_end().strip_suffix("`:").and_then(|text| text.rsplit_once('`')) {
            let line = format!("cat > {file} <<'END_OF_FILE'\n{content}END_OF_FILE");
            steps.push(Step { machine, line, expected: Vec::new() });
        }
    }
    ensure!(steps.iter().any(|step| step.line.starts_with("curl")), "no command of the document calls the application");
    Ok(steps)
}

fn command(line: &str) -> Option<(&str, &str)> {
    line.split_once("$ ").filter(|(prompt, _)| !prompt.is_empty() && prompt.chars().all(char::is_alphanumeric))
}

/// Matches a line of output that looks like the documented one, with any ids.
fn pattern(documented: &str) -> Result<Regex> {
    let escaped = regex_lite::escape(documented).replace('…', ".*");
    let id = "[0-9a-z]{25}";
    Ok(Regex::new(&format!("(?m)^{}$", Regex::new(id)?.replace_all(&escaped, id)))?)
}

/// Types the steps of one document.
pub struct Reader<Shell> {
    shell: Shell,
    limit: Duration,
    token: String,
}

impl<Shell: Fn(&str) -> Result<Command>> Reader<Shell> {
    /// `shell` returns a command for a machine, which gets the line as its last argument. A step is repeated for at
    /// most `limit`.
    pub fn new(limit: Duration, shell: Shell) -> Self {
        Self { shell, limit, token: String::new() }
    }

    /// Runs a step, and returns its checked output. It must fail exactly if the document shows an error.
    pub fn run(&mut self, step: &Step<'_>) -> Result<String> {
        if REPEATABLE.iter().any(|start| step.line.starts_with(start)) {
            retry(self.limit, self.limit / ATTEMPTS, &step.line, || self.attempt(step))
        } else {
            self.attempt(step).with_context(|| step.line.clone())
        }
    }

    fn attempt(&mut self, Step { machine, line, expected }: &Step<'_>) -> Result<String> {
        let output = (self.shell)(machine)?.arg(line.replace(TOKEN, &self.token)).stdin(Stdio::null()).output()?;
        let text = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes)).join("\n");
        let shows_error = expected.iter().any(|line| line.starts_with("Error:"));
        ensure!(output.status.success() != shows_error, "{}:\n{text}", output.status);
        for line in expected {
            ensure!(pattern(line)?.is_match(&text), "the output lacks {line:?}:\n{text}");
        }
        if let Some(token) = text.split_whitespace().find(|word| word.starts_with("SWMTKN-")) {
            token.clone_into(&mut self.token);
        }
        Ok(text)
    }
}
