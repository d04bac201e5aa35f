//! The command line of `skep`. It sends requests to a node's Engine API and prints the responses.
//!
//! This crate does not depend on the daemon: `cli/main/` has `main`, and passes a [`Binary`] to [`run`].
#![forbid(unsafe_code)]
#![allow(rustdoc::broken_intra_doc_links, rustdoc::invalid_html_tags, reason = "doc comments are the help texts")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "output belongs to the command line")]

mod binary;
mod builder;
mod command_line;
mod commands;
mod completion;
mod contexts;
mod credentials;
mod flags;
mod installer;
mod node_flags;
mod platform;
#[cfg(all(test, target_os = "linux"))]
mod reference;
mod ui;
mod user_config;

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use skep_client::Client;

pub use binary::Binary;
use command_line::{Cli, Command};
#[cfg(target_os = "linux")]
pub use flags::daemon::{DaemonFlags, LogFormatFlag};

/// Runs the command in the arguments of this process. Call it before threads are started.
pub fn run(binary: &dyn Binary) -> ExitCode {
    let version = binary.version();
    completion::answer_shell(&version);
    let cli = match command_line::parse(&version, std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => return command_line::explain(&error, &arguments()),
    };
    ui::style::init(cli.color);
    match run_command(binary, cli) {
        Ok(code) => code,
        Err(error) if broken_pipe(&error) => ExitCode::from(141),
        Err(error) => {
            ui::output::note(format!("Error: {}", ui::output::error_text(&error)));
            ExitCode::from(ui::progress::Outcome::of(&error) as u8)
        }
    }
}

/// The definition of all commands and flags. A test parses the examples in the documentation with it.
pub fn command_definition() -> clap::Command {
    command_line::definition(&skep_model::binary::BinaryVersion::default())
}

fn arguments() -> Vec<String> {
    std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned()).collect()
}

/// Runs a helper process of a lab. `None`: the arguments name none. Call it before threads are started.
#[cfg(target_os = "linux")]
pub fn run_lab_helper() -> Option<ExitCode> {
    Some(match commands::lab::helper(&arguments())? {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            ui::output::note(format!("Error: {}", ui::output::error_text(&error)));
            ExitCode::FAILURE
        }
    })
}

/// Whether standard output was closed by its reader, e.g. `head`. This is not reported as an error.
fn broken_pipe(error: &anyhow::Error) -> bool {
    let io = |error: &(dyn std::error::Error + 'static)| {
        error.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
    };
    error.is::<ui::output::StandardOutput>() && error.chain().any(io)
}

fn run_command(binary: &dyn Binary, cli: Cli) -> Result<ExitCode> {
    match cli.command {
        #[cfg(target_os = "linux")]
        Command::Daemon(args) => binary.run_daemon(args),
        #[cfg(target_os = "linux")]
        Command::Lab(args) => commands::lab::run(args),
        Command::Completion { shell } => completion::print_script(shell).map(|()| ExitCode::SUCCESS),
        Command::Manual { directory } => {
            clap_mangen::generate_to(command_line::definition(&binary.version()), &directory)
                .with_context(|| format!("the manual pages can't be written to {}", directory.display()))?;
            Ok(ExitCode::SUCCESS)
        }
        #[cfg(target_os = "linux")]
        Command::Doctor(args) => commands::doctor::run(binary, args),
        #[cfg(target_os = "linux")]
        Command::Halt(args) => commands::halt::run(binary, args).map(|()| ExitCode::SUCCESS),
        Command::Context(command) => commands::context::run(command).map(|()| ExitCode::SUCCESS),
        #[cfg(target_os = "linux")]
        Command::Shim => Ok(ExitCode::FAILURE),
        #[cfg(target_os = "linux")]
        Command::Tunnel { directory } => skep_tunnel::run(&directory).map(|()| ExitCode::SUCCESS),
        // It needs no node, so a current context that this binary can't use is no error.
        Command::Swarm(commands::swarm::Command::Init(ref args)) if let Some(server) = &args.server => {
            ensure!(!cli.node.is_given(), "--host and --context can't be combined with ssh://SERVER");
            runtime()?.block_on(commands::swarm::init_server(server, args)).map(|()| ExitCode::SUCCESS)
        }
        command => {
            // A client that comes over ssh means this machine, whichever context the user has selected here.
            let is_relay = matches!(command, Command::System(commands::system::Command::DialStdio));
            let node = if is_relay { cli.node.or_default_host() } else { cli.node };
            let node_flags = node.clone().flags();
            let client = Client::new(node.address()?).on_warning(ui::output::warning);
            runtime()?.block_on(run_on_node(binary, &client, command, &node_flags))
        }
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Runs a command that needs a node. With `node_flags`, a child process reaches the same node.
async fn run_on_node(
    binary: &dyn Binary,
    client: &Client,
    command: Command,
    node_flags: &[OsString],
) -> Result<ExitCode> {
    match command {
        Command::Swarm(command) => commands::swarm::run(client, command).await?,
        Command::Node(command) => commands::node::run(client, command).await?,
        Command::Service(command) => return commands::service::run(client, *command).await,
        Command::Status(args) => return commands::status::run(client, args).await,
        Command::Ui(args) => commands::dashboard::run(client, args).await?,
        Command::Route(command) => commands::route::run(client, command).await?,
        Command::Stack(command) => commands::stack::run(client, command).await?,
        #[cfg(target_os = "linux")]
        Command::Migrate(args) => commands::migrate::run(binary, client, *args).await?,
        Command::Notify(command) => commands::notify::run(client, command).await?,
        Command::Token(command) => commands::access::token::run(client, command).await?,
        Command::Grant(command) => commands::access::grant::run(client, command).await?,
        Command::Quota(command) => commands::access::quota::run(client, command).await?,
        Command::Audit(flags) => commands::access::audit::run(client, flags).await?,
        Command::Task(command) => commands::task::run(client, command).await?,
        Command::Network(command) => commands::network::run(client, command).await?,
        Command::Image(command) => commands::image::run(client, command).await?,
        Command::Build(args) => drop(builder::run(client, *args).await?),
        Command::Container(command) => return commands::container::run(client, command, node_flags).await,
        Command::Lifecycle(command) => return commands::container::lifecycle::run(client, command, node_flags).await,
        Command::Backup(command) => commands::backup::run(client, command).await?,
        Command::Volume(command) => commands::volume::run(client, command).await?,
        Command::Secret(command) => commands::secret::run(client, client.secrets(), command).await?,
        Command::Config(command) => commands::secret::run(client, client.configs(), command).await?,
        Command::System(command) => commands::system::run(client, command).await?,
        Command::Upgrade(args) => commands::upgrade::run(client, args).await?,
        Command::Info(args) => commands::system::info(client, args).await?,
        Command::Version(args) => commands::system::version(client, &binary.version(), args).await?,
        Command::Events(args) => commands::system::events(client, args).await?,
        Command::Ps(args) => commands::container::ls(client, args).await?,
        Command::ImageShort(command) => commands::image::short(client, command).await?,
        Command::Rmi(args) => commands::image::rm(client, &args).await?,
        Command::Inspect(args) => commands::system::inspect(client, args).await?,
        Command::Images(args) => commands::image::ls(client, args).await?,
        Command::Logs(args) => commands::container::logs(client, args).await?,
        Command::Load(args) => commands::image::load(client, args).await?,
        Command::Pull(args) => commands::image::registry::pull(client, args).await?,
        Command::Push(args) => commands::image::registry::push(client, args).await?,
        Command::Login(args) => commands::image::registry::login(client, args).await?,
        Command::Logout { server } => commands::image::registry::logout(&server)?,
        Command::Search(args) => commands::image::registry::search(client, args).await?,
        Command::Context(_) | Command::Completion { .. } | Command::Manual { .. } => {}
        #[cfg(target_os = "linux")]
        Command::Daemon(_) | Command::Doctor(_) | Command::Halt(_) | Command::Lab(_) => {}
        #[cfg(target_os = "linux")]
        Command::Shim | Command::Tunnel { .. } => {}
    }
    Ok(ExitCode::SUCCESS)
}
