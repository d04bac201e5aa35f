//! The processes that a daemon or a lab starts from this binary, before the command line is parsed.

use std::process::ExitCode;

/// Runs the helper process that the arguments name. `None`: they name none.
pub(crate) fn run() -> Option<ExitCode> {
    // Handle `shim` first: this process must stay single-threaded and small.
    let mut words = std::env::args_os();
    if words.nth(1).is_some_and(|verb| verb == "shim") {
        return Some(ExitCode::from(u8::try_from(skep_runtime::shim_main(words)).unwrap_or(1)));
    }
    // The resolver and the port proxy must be single-threaded, too, and their start delays a container.
    if let [_, verb, directory] = &std::env::args_os().collect::<Vec<_>>()[..]
        && let Some(role) = skep_resolver::Role::ALL.into_iter().find(|role| verb == role.command())
    {
        // A daemon asks with `--help` whether another version of Skep has this process.
        if directory == "--help" {
            return Some(ExitCode::SUCCESS);
        }
        return Some(skep_resolver::run(role, directory.as_ref()).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS));
    }
    // The router changes its user before it starts threads.
    if let [_, verb, directory] = &std::env::args_os().collect::<Vec<_>>()[..]
        && verb == skep_router::COMMAND
        && std::path::Path::new(directory).is_absolute()
    {
        return Some(skep_router::run(directory.as_ref()).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS));
    }
    // Commands that enter namespaces also need a single-threaded process.
    skep_cli::run_lab_helper()
}
