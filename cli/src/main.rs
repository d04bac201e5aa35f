//! `skep`: the command line. It sends requests to a node's Engine API and prints the responses; `skep daemon` runs a node.
//! Each module implements one group of commands.
#![forbid(unsafe_code)]
#![allow(rustdoc::broken_intra_doc_links, rustdoc::invalid_html_tags, reason = "doc comments are the help texts")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "output belongs to the command line")]

mod client;
mod commands;
mod flags;
mod streams;
mod ui;
mod user_config;
mod value;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::builder::ValueRange;
use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use skep_client::{Certificates, Client, NodeAddress};

/// Exit code for an invalid command line, the same as Docker's.
const USAGE_ERROR: u8 = 125;

/// A swarm of containers in one binary
#[derive(Parser)]
#[command(name = "skep", version = skep_daemon::version().to_string(), disable_help_subcommand = true, max_term_width = 120)]
struct Cli {
    #[command(flatten)]
    node: NodeArgs,
    #[command(subcommand)]
    command: Command,
}

/// Flags that select the node.
#[derive(Debug, clap::Args)]
struct NodeArgs {
    /// Node to connect to: unix:///path, tcp://host:port or ssh://user@host [env: SKEP_HOST, DOCKER_HOST]
    #[arg(short = 'H', long, value_name = "HOST", conflicts_with = "context")]
    host: Option<String>,
    /// Name of the context to use [env: DOCKER_CONTEXT]
    #[arg(short, long)]
    context: Option<String>,
    /// Use TLS and verify the node [env: DOCKER_TLS_VERIFY]
    #[arg(long)]
    tlsverify: bool,
    /// Trust certificates signed only by this CA [default: ca.pem in DOCKER_CERT_PATH or ~/.docker]
    #[arg(long, value_name = "FILE")]
    tlscacert: Option<PathBuf>,
    /// Path to TLS certificate file [default: cert.pem there]
    #[arg(long, value_name = "FILE")]
    tlscert: Option<PathBuf>,
    /// Path to TLS key file [default: key.pem there]
    #[arg(long, value_name = "FILE")]
    tlskey: Option<PathBuf>,
}

impl NodeArgs {
    /// The node's address, from the flags, the environment or the current context.
    fn address(self) -> Result<NodeAddress> {
        let set = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let host =
            self.host.or_else(|| if self.context.is_some() { None } else { commands::context::host_of_environment() });
        let Some(host) = host else { return commands::context::address(self.context.as_deref()) };
        let certificates = if self.tlsverify || set("DOCKER_TLS_VERIFY").is_some() {
            let directory = set("DOCKER_CERT_PATH").map_or_else(user_config::directory, |path| Ok(path.into()))?;
            let default = Certificates::in_directory(&directory);
            Some(Certificates {
                authority: self.tlscacert.unwrap_or(default.authority),
                certificate: self.tlscert.unwrap_or(default.certificate),
                key: self.tlskey.unwrap_or(default.key),
            })
        } else {
            None
        };
        Ok(NodeAddress::parse(&host, certificates)?)
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Manage the swarm
    #[command(subcommand)]
    Swarm(commands::swarm::Command),
    /// Manage swarm nodes
    #[command(subcommand)]
    Node(commands::node::Command),
    /// Manage swarm services
    #[command(subcommand)]
    Service(Box<commands::service::Command>),
    /// Deploy Compose files as stacks
    #[command(subcommand)]
    Stack(commands::stack::Command),
    /// Show what is not healthy in the cluster, or the state of one object
    Status {
        /// List all problems, instead of those that fit in ten lines
        #[arg(short, long)]
        all: bool,
        /// Node, service, stack, task or network
        name: Option<String>,
    },
    /// Show the tasks of the swarm
    #[command(subcommand)]
    Task(commands::task::Command),
    /// Manage networks
    #[command(subcommand)]
    Network(commands::network::Command),
    /// Manage images
    #[command(subcommand)]
    Image(commands::image::Command),
    /// Build an image from a Dockerfile
    Build(Box<commands::build::Args>),
    /// Manage the containers of this node
    #[command(subcommand)]
    Container(commands::container::Command),
    /// Create, run and change containers
    #[command(flatten)]
    Lifecycle(commands::container::lifecycle::Command),
    /// Manage volumes
    #[command(subcommand)]
    Volume(commands::volume::Command),
    /// Manage swarm secrets
    #[command(subcommand)]
    Secret(commands::secret::Command),
    /// Manage swarm configs
    #[command(subcommand)]
    Config(commands::secret::Command),
    #[command(subcommand)]
    Context(commands::context::Command),
    #[command(subcommand)]
    System(commands::system::Command),
    /// Display system-wide information
    Info(commands::system::FormatArgs),
    /// Show the version of client and daemon
    Version(commands::system::FormatArgs),
    /// Get real time events from the node and, on a manager, from the swarm
    Events(commands::system::EventsArgs),
    /// Take over the swarm, images, volumes and containers of Docker's engine on this machine
    Migrate(Box<commands::migrate::Args>),
    /// Run a node
    Daemon(commands::daemon::Args),
    /// Check whether this machine can be a node
    Doctor(commands::doctor::Args),
    /// Run test clusters with several nodes on this machine
    #[command(subcommand)]
    Lab(commands::lab::Args),
    /// Replace the program of all nodes, one after the other
    Upgrade(commands::upgrade::Args),
    /// Write the completion script for a shell
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory; used for packages
    #[command(hide = true)]
    Manual {
        /// An existing directory
        directory: PathBuf,
    },
    /// End the containers and networks that a stopped daemon has left; used when Skep is removed
    #[command(hide = true)]
    Halt(commands::daemon::Args),
    /// List containers
    #[command(hide = true)]
    Ps(commands::container::LsArgs),
    #[command(flatten)]
    ImageShort(commands::image::Short),
    /// Remove one or more images
    #[command(hide = true)]
    Rmi(commands::image::RmArgs),
    /// Display detailed information on objects of any kind
    Inspect(commands::system::InspectArgs),
    /// List images
    #[command(hide = true)]
    Images(commands::image::LsArgs),
    /// Fetch the logs of a container
    #[command(hide = true)]
    Logs(commands::container::LogsArgs),
    /// Load images from an archive
    #[command(hide = true)]
    Load(commands::image::LoadArgs),
    /// Download an image from a registry
    Pull(commands::image::registry::PullArgs),
    /// Upload an image to a registry
    Push(commands::image::registry::PushArgs),
    /// Log in to a registry
    Login(commands::image::registry::LoginArgs),
    /// Log out from a registry
    Logout {
        /// Registry; without one, Docker Hub
        #[arg(default_value = "docker.io")]
        server: String,
    },
    /// Search Docker Hub for images
    Search(commands::image::registry::SearchArgs),
    /// Supervise one container; used by the daemon
    #[command(hide = true)]
    Shim,
    /// Encrypt what nodes send to each other; used by the daemon
    #[command(hide = true)]
    Tunnel {
        /// Directory of the tunnel
        directory: std::path::PathBuf,
    },
}

fn main() -> ExitCode {
    // Handle `shim` first: this process must stay single-threaded and small.
    let mut arguments = std::env::args_os();
    if arguments.nth(1).is_some_and(|verb| verb == "shim") {
        return exit_code(skep_runtime::shim_main(arguments));
    }
    // The resolver and the port proxy must be single-threaded, too, and their start delays a container.
    if let [_, verb, directory] = &std::env::args_os().collect::<Vec<_>>()[..]
        && let Some(role) = skep_resolver::Role::ALL.into_iter().find(|role| verb == role.command())
    {
        // A daemon asks with `--help` whether another version of the program has this process.
        if directory == "--help" {
            return ExitCode::SUCCESS;
        }
        return skep_resolver::run(role, directory.as_ref()).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    // Commands that enter namespaces also need a single-threaded process.
    let arguments: Vec<String> = std::env::args_os().skip(1).map(|a| a.to_string_lossy().into_owned()).collect();
    if let Some(done) = commands::lab::helper(&arguments) {
        return match done {
            Ok(code) => ExitCode::from(code),
            Err(error) => {
                ui::output::note(format!("Error: {}", ui::output::error_text(&error)));
                ExitCode::FAILURE
            }
        };
    }
    let cli = match command_line(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => {
            let code = if error.use_stderr() { USAGE_ERROR } else { 0 };
            match ui::missing::hint(&error, &arguments) {
                Some(error) => ui::output::note(format!("Error: {error}")),
                None if error.kind() == ErrorKind::ValueValidation => {
                    let text = error.to_string().replace("invalid digit found in string", "give a whole number");
                    ui::output::note(text.trim_end());
                }
                None => drop(error.print()),
            }
            return ExitCode::from(code);
        }
    };
    match run(cli) {
        Ok(code) => code,
        Err(error) if broken_pipe(&error) => ExitCode::from(141),
        Err(error) => {
            ui::output::note(format!("Error: {}", ui::output::error_text(&error)));
            ExitCode::from(ui::progress::Outcome::of(&error) as u8)
        }
    }
}

fn exit_code(code: i32) -> ExitCode {
    ExitCode::from(u8::try_from(code).unwrap_or(1))
}

/// Whether standard output was closed by its reader, e.g. `head`. This is not reported as an error.
fn broken_pipe(error: &anyhow::Error) -> bool {
    let io = |e: &(dyn std::error::Error + 'static)| {
        e.downcast_ref::<std::io::Error>().is_some_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe)
    };
    error.to_string() == "standard output" && error.chain().any(io)
}

fn run(cli: Cli) -> Result<ExitCode> {
    match cli.command {
        Command::Daemon(args) => commands::daemon::run(args),
        Command::Lab(args) => commands::lab::run(args),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "skep", &mut script);
            ui::output::raw(&script)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Manual { directory } => {
            clap_mangen::generate_to(Cli::command(), &directory)
                .with_context(|| format!("the manual pages can't be written to {}", directory.display()))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Doctor(args) => commands::doctor::run(args),
        Command::Halt(args) => commands::daemon::halt(args).map(|()| ExitCode::SUCCESS),
        Command::Context(command) => commands::context::run(command).map(|()| ExitCode::SUCCESS),
        Command::Shim => Ok(ExitCode::FAILURE),
        Command::Tunnel { directory } => skep_tunnel::run(&directory).map(|()| ExitCode::SUCCESS),
        command => {
            let client = Client::new(cli.node.address()?).on_warning(ui::output::warning);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(run_on_node(&client, command))
        }
    }
}

/// Runs a command that needs a node.
async fn run_on_node(client: &Client, command: Command) -> Result<ExitCode> {
    match command {
        Command::Swarm(command) => commands::swarm::run(client, command).await?,
        Command::Node(command) => commands::node::run(client, command).await?,
        Command::Service(command) => return commands::service::run(client, *command).await,
        Command::Status { all, name } => commands::status::run(client, name.as_deref(), all).await?,
        Command::Stack(command) => commands::stack::run(client, command).await?,
        Command::Migrate(args) => commands::migrate::run(client, *args).await?,
        Command::Task(command) => commands::task::run(client, command).await?,
        Command::Network(command) => commands::network::run(client, command).await?,
        Command::Image(command) => commands::image::run(client, command).await?,
        Command::Build(args) => commands::build::run(client, *args).await?,
        Command::Container(command) => return commands::container::run(client, command).await,
        Command::Lifecycle(command) => return commands::container::lifecycle::run(client, command).await,
        Command::Volume(command) => commands::volume::run(client, command).await?,
        Command::Secret(command) => commands::secret::run(client, "secret", command).await?,
        Command::Config(command) => commands::secret::run(client, "config", command).await?,
        Command::System(command) => return commands::system::run(client, command).await,
        Command::Upgrade(args) => commands::upgrade::run(client, args).await?,
        Command::Info(args) => commands::system::info(client, args).await?,
        Command::Version(args) => commands::system::version(client, args).await?,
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
        Command::Daemon(_) | Command::Doctor(_) | Command::Halt(_) | Command::Lab(_) | Command::Context(_) => {}
        Command::Completion { .. } | Command::Manual { .. } => {}
        Command::Shim | Command::Tunnel { .. } => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Parses the command line.
fn command_line<T: Into<OsString> + Clone>(args: impl IntoIterator<Item = T>) -> Result<Cli, clap::Error> {
    let mut command = allow_hyphen_values(Cli::command());
    let matches = command.try_get_matches_from_mut(args)?;
    Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Allows option values to start with a hyphen, so that `--replicas -1` fails with "invalid value" and not with "unexpected
/// argument".
fn allow_hyphen_values(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| {
        let one = arg.get_num_args().is_none_or(|values| values == ValueRange::SINGLE);
        let is_option = arg.get_action().takes_values() && !arg.is_positional();
        if one && is_option { arg.allow_hyphen_values(true) } else { arg }
    });
    let names: Vec<String> = command.get_subcommands().map(|command| command.get_name().to_owned()).collect();
    names.into_iter().fold(command, |command, name| command.mut_subcommand(name, allow_hyphen_values))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_value_may_start_with_a_hyphen() {
        for (line, said) in [
            ("skep service create --replicas -1 whoami", "invalid value '-1' for '--replicas"),
            ("skep service create --nothing -1 whoami", "unexpected argument '--nothing'"),
            ("skep service create -1 whoami", "unexpected argument '-1'"),
        ] {
            let error = command_line(line.split(' ')).map(|_| ()).map_err(|error| error.to_string());
            assert!(error.as_ref().is_err_and(|error| error.contains(said)), "{line}: {error:?}");
        }
        for line in ["skep service create --env -a=-b --publish -1:80 whoami -c x", "skep service logs --tail -1 web"] {
            assert!(command_line(line.split(' ')).is_ok(), "{line}");
        }
    }

    #[test]
    fn commands_that_skep_lacks_are_answered_with_an_alternative() {
        for (line, part) in [
            ("skep compose up", Some("skep stack deploy")),
            ("skep sevrice ls", None),
            ("skep lab start n1", None),
            ("skep service ls --nothing", None),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let hint = command_line(&words).err().and_then(|error| ui::missing::hint(&error, &words));
            assert_eq!(hint.is_some(), part.is_some(), "{line}: {hint:?}");
            assert!(
                part.is_none_or(|part| hint.as_ref().is_some_and(|hint| hint.hint.contains(part))),
                "{line}: {hint:?}"
            );
        }
    }

    #[test]
    fn arguments_after_the_image_belong_to_the_container() {
        for line in
            ["whoami --name x --replicas 3", "whoami --host 0.0.0.0", "whoami -d", "whoami -- sh", "whoami sh -c --env"]
        {
            let words = format!("skep service create --name own {line}");
            let parsed = command_line(words.split(' ')).map(|cli| format!("{:?}", cli.command)).unwrap_or_default();
            let args: Vec<&str> = line.split(' ').collect();
            assert!(parsed.contains(&format!("image_and_args: {args:?}")), "{line}: {parsed}");
            assert!(parsed.contains("name: \"own\""), "{line}: {parsed}");
        }
    }

    #[test]
    fn the_command_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
