//! Suggests alternatives for commands that exist only in Docker, in earlier versions, or on Linux. Pure.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use skep_client::DEFAULT_HOST;
use skep_common::Hinted;

/// Commands of Docker, and their alternatives.
const ALTERNATIVES: [(&[&str], &str); 2] = [
    (&["buildx"], "use `skep build`, or `docker buildx build`"),
    (&["compose"], "use `skep stack deploy --compose-file FILE NAME`"),
];

/// Commands of earlier versions, each with its group and its replacement.
const REPLACED: [(&str, &str, &str); 5] = [
    ("swarm", "backup", "skep backup create --repository TARGET"),
    ("swarm", "backups", "skep backup create|ls|enable|disable"),
    ("volume", "backup", "skep backup create|enable|disable VOLUME"),
    ("volume", "backups", "skep backup ls VOLUME"),
    ("volume", "restore", "skep backup restore VOLUME"),
];

/// Commands that other tools have at the top level, and what does their job here.
const STACK_COMMANDS: [(&[&str], &str); 3] = [
    (&["deploy", "up"], "to deploy compose.yaml, run `skep stack deploy NAME`"),
    (&["rollback"], "run `skep stack rollback NAME`, or for one service `skep service rollback NAME`"),
    (&["down"], "to remove a stack, run `skep stack rm NAME`"),
];

/// Groups whose commands Skep implements completely.
const GROUPS: [&str; 9] = ["config", "lab", "network", "node", "secret", "service", "stack", "swarm", "task"];

/// Whether this is a command for the machine of a node, and the binary is only a client.
pub(crate) fn needs_linux(command: &str) -> bool {
    !cfg!(target_os = "linux") && ["daemon", "doctor", "lab", "migrate"].contains(&command)
}

/// Returns an error with a hint if the user entered a missing command. `words`: the arguments of the command line.
pub(crate) fn hint(error: &clap::Error, words: &[String]) -> Option<Hinted> {
    let ErrorKind::InvalidSubcommand = error.kind() else { return None };
    let Some(ContextValue::String(command)) = error.get(ContextKind::InvalidSubcommand) else { return None };
    let group = words.iter().take_while(|word| *word != command).last();
    let replaced =
        REPLACED.iter().find(|(parent, old, _)| group.is_some_and(|group| group == parent) && old == command);
    if let Some((parent, _, new)) = replaced {
        return Some(Hinted::new(
            format!("the command \"skep {parent} {command}\" was replaced"),
            format!("use `{new}`"),
        ));
    }
    if group.is_some_and(|group| GROUPS.contains(&group.as_str())) {
        return None;
    }
    if needs_linux(command) {
        let hint = format!("run it on a node: ssh root@SERVER skep {command}");
        return Some(Hinted::new(format!("the command {command:?} exists only on Linux"), hint));
    }
    let message = format!("Skep does not have the command {command:?}");
    if let Some((_, hint)) = STACK_COMMANDS.iter().find(|(commands, _)| commands.contains(&command.as_str())) {
        return Some(Hinted::new(message, *hint));
    }
    let (_, alternative) = ALTERNATIVES.iter().find(|(commands, _)| commands.contains(&command.as_str()))?;
    let hint = format!("{alternative}; with DOCKER_HOST={DEFAULT_HOST}, `docker` uses this node");
    Some(Hinted::new(message, hint))
}
