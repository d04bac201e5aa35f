//! Runs one command in a new task of a service, as an operation.

use futures::TryStreamExt as _;
use maud::{Markup, html};
use skep_client::lines::LineDecoder;
use skep_client::{Client, Messages, frames};
use skep_model::docker::ExecConfig;
use skep_model::service::OneOffStatus;
use tokio::io::AsyncReadExt as _;

use crate::error::{Error, Result, change, required};
use crate::form::{FormField, Question, continue_at, word};
use crate::operations::{OperationReport, Operations};
use crate::view::link::Place;

const READ_BYTES: usize = 16 << 10;
const MAX_TITLE_CHARS: usize = 80;

pub(super) fn ask(service: &str) -> Question {
    let help = "It runs without a shell and without input. For pipes and variables, use sh -c '…'.";
    let body = html! {
        p { "The command gets a new task with the image, variables, secrets and volumes of the service, and no traffic." }
        (FormField::new("command", "Command").example("./manage.py migrate").help(help).required().input("text"))
    };
    let command = html! { "skep service run " (word(service)) " " var data-field="command" data-verbatim {} };
    Question { title: format!("Run a command in {service}"), body, command, verb: "Run" }
}

pub(super) async fn run(client: &Client, operations: &Operations, service: &str, line: &str) -> Result<Markup> {
    let words = shlex::split(line).ok_or_else(|| Error::field("command", "A quotation mark is not closed."))?;
    if words.is_empty() {
        return Err(Error::field("command", "Enter a command."));
    }
    if let Some(character) = shell_syntax(line) {
        let text = format!("The character {character} needs quotes around it, or a shell: sh -c {}", word(line));
        return Err(Error::field("command", text));
    }
    let (task, client) = (change(client.services().run(service)).await?, client.clone());
    let title = skep_common::shortened(line, MAX_TITLE_CHARS);
    let id = operations.start(title, Place::Service(service).url(), |report| work(client, task, words, report))?;
    Ok(continue_at(&Place::Operation(&id).url()))
}

/// The first character that a shell would interpret, and that would reach the program as a part of an argument.
fn shell_syntax(line: &str) -> Option<char> {
    let (mut quote, mut characters) = (None, line.chars());
    while let Some(character) = characters.next() {
        match (quote, character) {
            (None, '\'' | '"') => quote = Some(character),
            (Some('\''), '\'') | (Some('"'), '"') => quote = None,
            (None | Some('"'), '\\') => _ = characters.next(),
            (None | Some('"'), '$' | '`') | (None, ';' | '&' | '|' | '<' | '>' | '#' | '*') => return Some(character),
            _ => {}
        }
    }
    None
}

/// The task lasts as long as its stream.
async fn work(
    client: Client,
    mut task: Messages<OneOffStatus>,
    words: Vec<String>,
    report: OperationReport,
) -> Result<String> {
    let container = loop {
        let status = next(&mut task).await?;
        if !status.container.is_empty() {
            break status.container;
        }
        report.progress(if status.waiting.is_empty() { "Starting a task".to_owned() } else { status.waiting });
    };
    report.progress("Running".to_owned());
    let lost = async {
        loop {
            if let Err(error) = next(&mut task).await {
                break error;
            }
        }
    };
    let exit_code = tokio::select! {
        biased;
        ended = execute(&client, &container, words, &report) => ended?,
        error = lost => return Err(error),
    };
    match exit_code {
        Some(0) => Ok("The command exited with code 0.".to_owned()),
        Some(code) => Err(Error::Refused(format!("the command exited with code {code}"))),
        None => Err(Error::Refused("the command was stopped because the connection to it was lost".to_owned())),
    }
}

async fn next(task: &mut Messages<OneOffStatus>) -> Result<OneOffStatus> {
    let status = task.try_next().await?.ok_or_else(|| Error::Refused("the manager stopped".to_owned()))?;
    if status.error.is_empty() { Ok(status) } else { Err(Error::Refused(status.error)) }
}

/// Returns the exit code.
async fn execute(
    client: &Client,
    container: &str,
    words: Vec<String>,
    report: &OperationReport,
) -> Result<Option<i64>> {
    let config =
        ExecConfig { cmd: Some(words), attach_stdout: Some(true), attach_stderr: Some(true), ..ExecConfig::default() };
    let process = required(client.execs().create(container, &config)).await?;
    let connection = required(client.execs().start(&process, false)).await?;
    let pieces = futures::stream::try_unfold(connection, async |mut connection| {
        let mut piece = bytes::BytesMut::with_capacity(READ_BYTES);
        let count = connection.read_buf(&mut piece).await.map_err(skep_client::Error::Closed)?;
        Ok((count > 0).then(|| (piece.freeze(), connection)))
    });
    let (mut output, mut decoder) = (frames(pieces, false), LineDecoder::of_process());
    while let Some(frame) = output.try_next().await? {
        report.print(decoder.decode(&frame.bytes));
    }
    report.print(decoder.finish());
    let state = required(client.execs().get(&process)).await?;
    Ok(state.exit_code.filter(|_| state.running != Some(true)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_syntax_outside_of_quotes_is_found() {
        for (line, expected) in [
            ("echo one; echo two", Some(';')),
            ("echo a >out", Some('>')),
            ("echo fix #123", Some('#')),
            (r#"echo "$HOME""#, Some('$')),
            (r#"sh -c 'echo "$HOME" | wc' "a;\"" \;"#, None),
        ] {
            assert_eq!(shell_syntax(line), expected, "{line}");
        }
    }
}
