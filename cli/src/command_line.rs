//! The top level of the command line: its commands and flags, and the answer to an invalid one.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::builder::ValueRange;
use clap::error::ErrorKind;
use clap::{ColorChoice, CommandFactory, FromArgMatches, Parser, Subcommand};
use skep_model::binary::BinaryVersion;

use crate::commands;
#[cfg(target_os = "linux")]
use crate::flags::daemon::DaemonFlags;
use crate::node_flags::NodeArgs;
use crate::ui::{help, missing, output, style};

/// Exit code for an invalid command line, the same as Docker's.
const USAGE_ERROR: u8 = 125;

/// Run containers on a cluster of Linux servers, from one binary
#[derive(Parser)]
#[command(name = "skep", disable_help_subcommand = true, max_term_width = 120)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    /// When to use colours. "auto" uses them on a terminal, unless NO_COLOR is set
    #[arg(long, global = true, value_name = "WHEN", default_value = "auto", display_order = 998)]
    pub(crate) color: ColorChoice,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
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
    /// Manage host names and their HTTPS certificates
    #[command(subcommand)]
    Route(commands::route::Command),
    /// Show the health of the cluster, or of one object
    Status(commands::status::Args),
    /// Manage notifications about problems and failed deployments
    #[command(subcommand)]
    Notify(commands::notify::Command),
    /// Open the dashboard in a browser
    Ui(commands::dashboard::Args),
    /// Manage access tokens for people and CI pipelines
    #[command(subcommand)]
    Token(commands::access::token::Command),
    /// Allow the tokens of a stack to use shared networks, ports and host names
    #[command(subcommand)]
    Grant(commands::access::grant::Command),
    /// Limit the resources that a stack can use
    #[command(subcommand)]
    Quota(commands::access::quota::Command),
    /// Show the audit log: who changed what, and which requests were denied
    Audit(commands::access::audit::AuditFlags),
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
    Build(Box<crate::builder::Args>),
    /// Manage the containers of this node
    #[command(subcommand)]
    Container(commands::container::Command),
    /// Create, run and change containers
    #[command(flatten)]
    Lifecycle(commands::container::lifecycle::Command),
    /// Manage volumes
    #[command(subcommand)]
    Volume(commands::volume::Command),
    /// Back up the swarm and its volumes
    #[command(subcommand)]
    Backup(commands::backup::Command),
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
    /// Show the versions of the client and the daemon
    Version(commands::system::FormatArgs),
    /// Stream events from the node, and on a manager also from the swarm
    Events(commands::system::EventsArgs),
    /// Migrate a swarm with its images, volumes and containers from Docker
    #[cfg(target_os = "linux")]
    Migrate(Box<commands::migrate::Args>),
    /// Run the Skep daemon, which makes this machine a node
    #[cfg(target_os = "linux")]
    Daemon(DaemonFlags),
    /// Check whether this machine meets the requirements for a node
    #[cfg(target_os = "linux")]
    Doctor(commands::doctor::Args),
    /// Run test clusters with several nodes on this machine
    #[cfg(target_os = "linux")]
    #[command(subcommand)]
    Lab(commands::lab::Args),
    /// Upgrade Skep on all nodes, one node at a time
    Upgrade(commands::upgrade::Args),
    /// Print the completion script for a shell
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
    #[cfg(target_os = "linux")]
    #[command(hide = true)]
    Halt(DaemonFlags),
    /// List containers
    Ps(commands::container::LsArgs),
    #[command(flatten)]
    ImageShort(commands::image::Short),
    /// Remove one or more images
    Rmi(commands::image::RmArgs),
    /// Display detailed information on objects of any kind
    Inspect(commands::system::InspectArgs),
    /// List images
    Images(commands::image::LsArgs),
    /// Fetch the logs of a container
    Logs(commands::container::LogsArgs),
    /// Load images from an archive
    Load(commands::image::LoadArgs),
    /// Download an image from a registry
    Pull(commands::image::registry::PullArgs),
    /// Upload an image to a registry
    Push(commands::image::registry::PushArgs),
    /// Log in to a registry
    Login(commands::image::registry::LoginArgs),
    /// Log out from a registry
    Logout {
        /// Registry server. Omit it for Docker Hub
        #[arg(default_value = "docker.io")]
        server: String,
    },
    /// Search Docker Hub for images
    Search(commands::image::registry::SearchArgs),
    /// Supervise one container; used by the daemon
    #[cfg(target_os = "linux")]
    #[command(hide = true)]
    Shim,
    /// Encrypt what nodes send to each other; used by the daemon
    #[cfg(target_os = "linux")]
    #[command(hide = true)]
    Tunnel {
        /// Directory of the tunnel
        directory: PathBuf,
    },
}

/// The definition that the parser, the help, the manual pages and completion share.
pub(crate) fn definition(version: &BinaryVersion) -> clap::Command {
    let command = Cli::command().version(version_text(version));
    help::attach(hide_empty_defaults(allow_hyphen_values(command)))
}

/// What `skep --version` prints after the name.
fn version_text(version: &BinaryVersion) -> String {
    if cfg!(target_os = "linux") { version.to_string() } else { format!("{} (client)", version.version) }
}

/// Parses the command line.
pub(crate) fn parse<T: Into<OsString> + Clone>(
    version: &BinaryVersion,
    args: impl IntoIterator<Item = T>,
) -> Result<Cli, clap::Error> {
    let mut command = definition(version);
    let matches = command.try_get_matches_from_mut(args)?;
    Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Prints the help, the version, or why the command line is invalid.
pub(crate) fn explain(error: &clap::Error, arguments: &[String]) -> ExitCode {
    style::init(requested_color(arguments));
    match missing::hint(error, arguments) {
        Some(error) => output::note(format!("Error: {error}")),
        None if error.kind() == ErrorKind::ValueValidation => {
            let text =
                error.render().ansi().to_string().replace("invalid digit found in string", "give a whole number");
            anstream::eprint!("{text}");
        }
        None => drop(error.print()),
    }
    ExitCode::from(if error.use_stderr() { USAGE_ERROR } else { 0 })
}

/// The value of `--color` in a command line for which the parser returns no values.
fn requested_color(arguments: &[String]) -> ColorChoice {
    let words = arguments.iter().flat_map(|argument| argument.splitn(2, '='));
    let value = words.skip_while(|word| *word != "--color").nth(1);
    value.and_then(|value| value.parse().ok()).unwrap_or_default()
}

/// Allows option values to start with a hyphen, so that `--replicas -1` fails with "invalid value" and not with
/// "unexpected argument".
fn allow_hyphen_values(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| {
        let one = arg.get_num_args().is_none_or(|values| values == ValueRange::SINGLE);
        let is_option = arg.get_action().takes_values() && !arg.is_positional();
        if one && is_option { arg.allow_hyphen_values(true) } else { arg }
    });
    command.mut_subcommands(allow_hyphen_values)
}

/// Keeps `[default: ""]` out of the help.
fn hide_empty_defaults(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| {
        let is_empty = matches!(arg.get_default_values(), [value] if value.is_empty());
        if is_empty { arg.hide_default_value(true) } else { arg }
    });
    command.mut_subcommands(hide_empty_defaults)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse<T: Into<OsString> + Clone>(args: impl IntoIterator<Item = T>) -> Result<Cli, clap::Error> {
        super::parse(&BinaryVersion::default(), args)
    }

    #[test]
    fn an_option_value_may_start_with_a_hyphen() {
        for (line, said) in [
            ("skep service create --replicas -1 whoami", "invalid value '-1' for '--replicas"),
            ("skep service create --nothing -1 whoami", "unexpected argument '--nothing'"),
            ("skep service create -1 whoami", "unexpected argument '-1'"),
        ] {
            let error = parse(line.split(' ')).map(|_| ()).map_err(|error| error.to_string());
            assert!(error.as_ref().is_err_and(|error| error.contains(said)), "{line}: {error:?}");
        }
        for line in ["skep service create --env -a=-b --publish -1:80 whoami -c x", "skep service logs --tail -1 web"] {
            assert!(parse(line.split(' ')).is_ok(), "{line}");
        }
    }

    #[test]
    fn commands_that_skep_lacks_are_answered_with_an_alternative() {
        for (line, part) in [
            ("skep compose up", Some("skep stack deploy")),
            ("skep swarm backups now", Some("skep backup")),
            ("skep volume restore data", Some("skep backup restore")),
            ("skep deploy shop", Some("skep stack deploy")),
            ("skep rollback shop", Some("skep stack rollback")),
            ("skep sevrice ls", None),
            ("skep lab start n1", (!cfg!(target_os = "linux")).then_some("on a node")),
            ("skep service ls --nothing", None),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let hint = parse(&words).err().and_then(|error| missing::hint(&error, &words));
            assert_eq!(hint.is_some(), part.is_some(), "{line}: {hint:?}");
            assert!(
                part.is_none_or(|part| hint.as_ref().is_some_and(|hint| hint.hint.contains(part))),
                "{line}: {hint:?}"
            );
        }
    }

    #[test]
    fn arguments_after_the_image_belong_to_the_container() {
        for line in [
            "whoami --name x --replicas 3",
            "whoami --host 0.0.0.0",
            "whoami -d",
            "whoami --color never",
            "whoami -- sh",
            "whoami sh -c --env",
        ] {
            let words = format!("skep service create --name own {line}");
            let parsed = parse(words.split(' ')).map(|cli| format!("{:?}", cli.command)).unwrap_or_default();
            let args: Vec<&str> = line.split(' ').collect();
            assert!(parsed.contains(&format!("image_and_args: {args:?}")), "{line}: {parsed}");
            assert!(parsed.contains("name: \"own\""), "{line}: {parsed}");
        }
    }

    #[test]
    fn the_command_definition_is_valid() {
        definition(&BinaryVersion::default()).debug_assert();
    }
}
