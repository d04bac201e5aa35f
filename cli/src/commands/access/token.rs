//! `skep token`: creates, lists and revokes tokens.

use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand, ValueEnum};
use skep_client::Client;
use skep_model::access::{TokenRequest, TokenRights, TokenRole};

use crate::flags::parse;
use crate::ui::output::{line, note};
use crate::ui::table::Table;
use crate::ui::{batch, human};

/// Manage access tokens for people and CI pipelines
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create an access token. It is printed only once
    Create(TokenFlags),
    /// List tokens
    #[command(visible_alias = "list")]
    Ls {
        /// Format the output: "json", or a Go template
        #[arg(long)]
        format: Option<String>,
    },
    /// Revoke tokens, and close their open streams, such as logs and exec sessions
    #[command(visible_alias = "rm")]
    Revoke {
        /// Names of tokens
        #[arg(required = true, value_name = "NAME")]
        tokens: Vec<String>,
    },
    /// Show who you are logged in as, and your permissions
    Whoami,
}

#[derive(Debug, Args)]
pub(crate) struct TokenFlags {
    /// Name of the token, as shown in lists and in the audit log
    name: String,
    /// What the token may do
    #[arg(long)]
    role: RoleFlag,
    /// Limit the token to these stacks, repeatable (default: all stacks)
    #[arg(long = "stack", value_name = "STACK", value_delimiter = ',')]
    stacks: Vec<String>,
    /// Also allow reading logs
    #[arg(long)]
    logs: bool,
    /// Also allow exec, cp, attach and port-forward
    #[arg(long)]
    exec: bool,
    /// Time until the token expires, such as 12h or 365d (default: 90d)
    #[arg(long, value_name = "DURATION", value_parser = parse::long_duration)]
    expires: Option<Duration>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum RoleFlag {
    /// See objects, without the values of variables and the content of files
    View,
    /// Also deploy, without access to the nodes
    Deploy,
    /// Everything; with --stack: deploy, logs, exec, and the tokens and audit entries of those stacks
    Admin,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Create(flags) => create(client, flags).await,
        Command::Ls { format } => ls(client, format.as_deref()).await,
        Command::Revoke { tokens } => batch::change(&tokens, |name| client.access().revoke_token(name)).await,
        Command::Whoami => {
            let caller = client.access().whoami().await?;
            line(format!("Name:    {}", caller.name))?;
            line(format!("Rights:  {}", rights(&caller.rights)))?;
            line(format!("Stacks:  {}", stacks(&caller.rights)))?;
            caller.expires_at.map_or(Ok(()), |at| line(format!("Expires: {}", human::date(&at))))
        }
    }
}

async fn create(client: &Client, flags: TokenFlags) -> Result<()> {
    let role = match flags.role {
        RoleFlag::View => TokenRole::View,
        RoleFlag::Deploy => TokenRole::Deploy,
        RoleFlag::Admin => TokenRole::Admin,
    };
    let rights = TokenRights {
        role,
        all_stacks: flags.stacks.is_empty(),
        stacks: flags.stacks,
        logs: flags.logs,
        exec: flags.exec,
    };
    let request = TokenRequest { name: flags.name, rights, lifetime: flags.expires.map(|time| time.as_secs()) };
    let created = client.access().create_token(&request).await?;
    line(&created.token)?;
    note(format!(
        "The token is not shown again. Use it as SKEP_TOKEN. It expires at {}.",
        human::date(&created.expires_at)
    ));
    if role == TokenRole::Deploy || (role == TokenRole::Admin || flags.exec) && !request.rights.all_stacks {
        note(
            "Its stacks have quotas, and their containers need a grant to reach the nodes: see \"skep quota\" and \"skep grant\".",
        );
    }
    Ok(())
}

async fn ls(client: &Client, format: Option<&str>) -> Result<()> {
    let tokens = client.access().tokens().await?;
    let mut table = Table::new(&tokens);
    table.column("Name", "NAME", |token| &token.name).essential();
    table.column("Rights", "RIGHTS", |token| rights(&token.rights)).essential();
    table.column("Stacks", "STACKS", |token| stacks(&token.rights)).essential();
    table.column("Expires", "EXPIRES", |token| {
        if token.expired { "expired".to_owned() } else { human::date(&token.expires_at) }
    });
    table.column("Created", "CREATED", |token| human::ago(&token.created_at)).low_priority();
    table.column("CreatedBy", "BY", |token| &token.created_by).low_priority();
    table.print_as(format)
}

fn rights(rights: &TokenRights) -> String {
    format!("{}{}{}", rights.role, if rights.logs { ",logs" } else { "" }, if rights.exec { ",exec" } else { "" })
}

fn stacks(rights: &TokenRights) -> String {
    if rights.all_stacks { "(all)".to_owned() } else { rights.stacks.join(",") }
}
