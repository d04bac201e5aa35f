//! Completion in shells. The script only calls `skep` again, which then asks the node for the names of its objects.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Args as _, Command, FromArgMatches as _};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate, Shell};
use skep_client::nodes::NodeExt as _;
use skep_client::services::ServiceSpecExt as _;
use skep_client::{Client, Filters};
use skep_compose::NAMESPACE_LABEL;
use skep_model::binary::BinaryVersion;

use crate::command_line;
use crate::node_flags::NodeArgs;
use crate::ui::output;

/// The script sets this variable to the name of its shell.
const VARIABLE: &str = "SKEP_COMPLETE";

/// The shell does not react until the answer is there. After this time, it gets no names.
const DEADLINE: Duration = Duration::from_secs(1);

/// Zsh runs an installed script as the function `_skep` at the first completion, which has to be answered, too.
const ZSH_AUTOLOAD: &str = "if [[ $funcstack[1] == _skep ]]; then _clap_dynamic_completer_skep \"$@\"; fi\n";

/// What an argument names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Service,
    /// `SERVICE=REPLICAS`
    Scale,
    Node,
    Stack,
    Volume,
    /// `VOLUME:PATH`
    VolumeMount,
}

/// If a shell has started this process to complete a word, prints the candidates and exits. Call before threads are
/// started.
pub(crate) fn answer_shell(version: &BinaryVersion) {
    CompleteEnv::with_factory(|| with_names(command_line::definition(version), "")).var(VARIABLE).complete();
}

/// Prints the script for a shell.
pub(crate) fn print_script(shell: Shell) -> Result<()> {
    let shells = Shells::builtins();
    let completer = shells
        .completer(&shell.to_string())
        .with_context(|| format!("shell completion is not available for {shell}"))?;
    let mut script = Vec::new();
    completer.write_registration(VARIABLE, "skep", "skep", "skep", &mut script)?;
    if shell == Shell::Zsh {
        script.extend(ZSH_AUTOLOAD.as_bytes());
    }
    output::raw(&script)
}

/// What an argument of a command below `skep NOUN` names.
fn kinds(noun: &str, argument: &str) -> &'static [Kind] {
    match (noun, argument) {
        // The nodes of a lab are not those of the current context.
        ("lab", _) => &[],
        ("status", "name") => &[Kind::Service, Kind::Node, Kind::Stack],
        ("service", "scales") => &[Kind::Scale],
        ("service", "target") | ("exec" | "logs", "container") | (_, "service" | "services") => &[Kind::Service],
        ("volume", "volume" | "volumes" | "from") => &[Kind::Volume],
        ("run" | "create" | "container", "volume") => &[Kind::VolumeMount],
        (_, "node" | "nodes") => &[Kind::Node],
        (_, "stack" | "stacks") => &[Kind::Stack],
        _ => &[],
    }
}

fn with_names(command: Command, noun: &str) -> Command {
    let command = command.mut_args(|argument| match kinds(noun, argument.get_id().as_str()) {
        [] => argument,
        kinds => argument.add(ArgValueCandidates::new(move || candidates(kinds).unwrap_or_default())),
    });
    command.mut_subcommands(|command| {
        let noun = if noun.is_empty() { command.get_name() } else { noun }.to_owned();
        with_names(command, &noun)
    })
}

/// Asks the node that the incomplete command line selects.
fn candidates(kinds: &[Kind]) -> Result<Vec<CompletionCandidate>> {
    let flags = NodeArgs::augment_args(Command::new("skep")).allow_external_subcommands(true).ignore_errors(true);
    let words = std::env::args_os().skip_while(|word| word != "--").skip(1);
    let client = Client::new(NodeArgs::from_arg_matches(&flags.try_get_matches_from(words)?)?.address()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let all = futures::future::try_join_all(kinds.iter().map(|kind| names(&client, *kind)));
    let found = runtime.block_on(async { tokio::time::timeout(DEADLINE, all).await });
    // Dropping the runtime would wait for a name server that does not answer.
    runtime.shutdown_background();
    // A node chooses its own host name, and the shell inserts it without quotes.
    let is_plain =
        |name: &String| name.chars().all(|character| character.is_ascii_alphanumeric() || "_.-=:".contains(character));
    let names: BTreeSet<String> = found??.into_iter().flatten().filter(is_plain).collect();
    Ok(names.into_iter().map(CompletionCandidate::new).collect())
}

async fn names(client: &Client, kind: Kind) -> Result<Vec<String>> {
    let all = Filters::default();
    let (services, volumes) = (client.services().list(&all), client.volumes().list(&all));
    Ok(match kind {
        Kind::Service => services.await?.iter().map(|service| service.spec.name().to_owned()).collect(),
        Kind::Scale => services.await?.iter().map(|service| format!("{}=", service.spec.name())).collect(),
        Kind::Stack => {
            services.await?.into_iter().filter_map(|service| service.spec.labels?.remove(NAMESPACE_LABEL)).collect()
        }
        Kind::Volume => volumes.await?.volumes.into_iter().map(|volume| volume.name).collect(),
        Kind::VolumeMount => volumes.await?.volumes.into_iter().map(|volume| volume.name + ":").collect(),
        Kind::Node => client.nodes().list(&all).await?.iter().map(|node| node.hostname().to_owned()).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_that_name_volumes_have_candidates() {
        let skep = with_names(command_line::definition(&BinaryVersion::default()), "");
        for (path, id) in [("run", "volume"), ("container create", "volume"), ("volume rm", "volumes")] {
            let command = path.split(' ').try_fold(&skep, Command::find_subcommand);
            let argument = command.and_then(|command| command.get_arguments().find(|argument| argument.get_id() == id));
            assert!(argument.is_some_and(|argument| argument.get::<ArgValueCandidates>().is_some()), "{path}");
        }
    }
}
