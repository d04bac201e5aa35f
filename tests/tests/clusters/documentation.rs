//! Follows the README's example and the tutorial in a lab, as a reader would.
//!
//! A code block is a file if the text before it ends with "`NAME`:". A `console` block has commands such as
//! `n1$ skep status`, each followed by lines that its output must contain. In these lines, `…` stands for any text.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use regex_lite::Regex;
use skep_lab::Stage;
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, eventually};
use tempfile::TempDir;

/// The network of the machines in the documents, and in a lab.
const DOCUMENTED_NETWORK: &str = "192.0.2.";
const LAB_NETWORK: &str = "192.168.77.";
/// Stands for the join token that an earlier command has printed.
const TOKEN: &str = "SWMTKN-1-…";
/// Commands that are repeated until their output fits, because a reader types more slowly. A failed attempt changes
/// nothing.
const REPEATABLE: [&str; 3] = ["skep status", "curl http", "skep volume rm"];

/// One thing that a document tells its reader to do.
enum Step<'a> {
    Write { file: &'a str, content: &'a str },
    Run(Command<'a>),
}

struct Command<'a> {
    machine: &'a str,
    line: &'a str,
    expected: Vec<&'a str>,
}

fn steps(document: &str) -> Result<Vec<Step<'_>>> {
    let mut steps = Vec::new();
    let parts: Vec<&str> = document.split("```").collect();
    for [text, block] in parts.as_chunks::<2>().0 {
        let (language, content) = block.split_once('\n').context("a code block of one line")?;
        if language == "console" {
            steps.extend(commands(content)?.into_iter().map(Step::Run));
        } else if let Some((_, file)) = text.trim_end().strip_suffix("`:").and_then(|text| text.rsplit_once('`')) {
            steps.push(Step::Write { file, content });
        }
    }
    Ok(steps)
}

fn commands(block: &str) -> Result<Vec<Command<'_>>> {
    let mut commands = Vec::new();
    for line in block.lines().filter(|line| !line.is_empty()) {
        match line.split_once("$ ").filter(|(prompt, _)| prompt.chars().all(char::is_alphanumeric)) {
            Some((prompt, line)) => {
                let machine = if prompt == "laptop" { OUTSIDE } else { prompt };
                commands.push(Command { machine, line, expected: Vec::new() });
            }
            None => commands.last_mut().context("output without a command")?.expected.push(line),
        }
    }
    Ok(commands)
}

/// Matches a line of output that looks like the documented one, with any ids.
fn pattern(documented: &str) -> Result<Regex> {
    let escaped = regex_lite::escape(&documented.replace(DOCUMENTED_NETWORK, LAB_NETWORK)).replace('…', ".*");
    let id = "[0-9a-z]{25}";
    Ok(Regex::new(&format!("(?m)^{}$", Regex::new(id)?.replace_all(&escaped, id)))?)
}

/// The machines and the working directory of a reader.
struct Reader {
    cluster: Cluster,
    directory: TempDir,
    token: String,
}

impl Reader {
    /// Runs a command and checks its output. It must fail exactly if the document shows an error.
    fn run(&mut self, Command { machine, line, expected }: &Command<'_>) -> Result<()> {
        let line = line.replace(DOCUMENTED_NETWORK, LAB_NETWORK).replace(TOKEN, &self.token);
        let mut shell = self.cluster.lab.exec(machine, "timeout")?;
        shell.args(["60", "sh", "-c", &line]).current_dir(&self.directory).stdin(Stdio::null());
        shell.env("HOME", self.directory.path()).env("no_proxy", "*").env_remove("DOCKER_CONTEXT").env_remove("TITLE");
        let output = shell.output()?;
        let text = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes)).join("\n");
        let shows_error = expected.iter().any(|line| line.starts_with("Error:"));
        ensure!(output.status.success() != shows_error, "{}:\n{text}", output.status);
        for line in expected {
            ensure!(pattern(line)?.is_match(&text), "the output lacks {line:?}:\n{text}");
        }
        if let Some(token) = text.split_whitespace().find(|word| word.starts_with("SWMTKN-")) {
            token.clone_into(&mut self.token);
        }
        Ok(())
    }
}

/// Carries out all steps of a document on new machines.
fn follow(name: &str, document: &str, nodes: usize) -> Result<()> {
    let steps = steps(document)?;
    let has_request = steps.iter().any(|step| matches!(step, Step::Run(command) if command.line.starts_with("curl")));
    ensure!(has_request, "no command of the document calls the application");
    let cluster = Cluster::staged(name, nodes, 1, Stage::Daemons)?;
    // Readers get this image from Docker Hub.
    cluster.load_shell("n1")?;
    let mut reader = Reader { cluster, directory: tempfile::tempdir()?, token: String::new() };
    for step in steps {
        match step {
            Step::Write { file, content } => std::fs::write(reader.directory.path().join(file), content)?,
            Step::Run(command) if REPEATABLE.iter().any(|start| command.line.starts_with(start)) => {
                eventually(command.line, || reader.run(&command))?;
            }
            Step::Run(command) => reader.run(&command).with_context(|| command.line.to_owned())?,
        }
    }
    reader.cluster.down()
}

#[test]
fn the_example_of_the_readme_works() -> Result<()> {
    follow("readme", include_str!("../../../README.md"), 1)
}

#[test]
fn the_tutorial_works() -> Result<()> {
    follow("tutorial", include_str!("../../../docs/tutorial.md"), 3)
}
