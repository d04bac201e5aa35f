//! `skep stack set`: changes variables, secrets and configs of a stack without its files, or lists them.

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_client::Client;
use skep_model::settings::{SettingAction, SettingChange, SettingValue, SettingsRequest, StackSetting};

use super::deploy::{self, RevisionFlags};
use crate::flags::input;
use crate::ui::table::Table;

/// Flags of `set`.
#[derive(Debug, clap::Args)]
pub(crate) struct SetFlags {
    /// Set an environment variable. NAME alone takes the value from your shell
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Remove an environment variable
    #[arg(long, value_name = "NAME")]
    env_rm: Vec<String>,
    /// Reset a variable to its value in the Compose file
    #[arg(long, value_name = "NAME")]
    env_reset: Vec<String>,
    /// Only change the variables of this service, repeatable (default: every service that has the variable)
    #[arg(long = "service", value_name = "SERVICE", value_delimiter = ',')]
    services: Vec<String>,
    /// Replace the content of a secret with a file, or with STDIN if FILE is "-"
    #[arg(long, value_name = "NAME=FILE")]
    secret: Vec<String>,
    /// Reset a secret to the content that the Compose file defines
    #[arg(long, value_name = "NAME")]
    secret_reset: Vec<String>,
    /// Replace the content of a config with a file, or with STDIN if FILE is "-"
    #[arg(long, value_name = "NAME=FILE")]
    config: Vec<String>,
    /// Reset a config to the content that the Compose file defines
    #[arg(long, value_name = "NAME")]
    config_reset: Vec<String>,
    #[command(flatten)]
    revision: RevisionFlags,
    /// Name of the stack
    stack: String,
}

impl SetFlags {
    fn changes(&self) -> Result<Vec<SettingChange>> {
        let mut variables: Vec<(&str, SettingAction)> = Vec::new();
        for pair in &self.env {
            let (name, value) = match pair.split_once('=') {
                Some((name, value)) => (name, value.to_owned()),
                None => {
                    (pair.as_str(), std::env::var(pair).with_context(|| format!("{pair} needs a value: {pair}=VALUE"))?)
                }
            };
            variables.push((name, SettingAction::Set(value)));
        }
        variables.extend(self.env_rm.iter().map(|name| (name.as_str(), SettingAction::Unset)));
        variables.extend(self.env_reset.iter().map(|name| (name.as_str(), SettingAction::Reset)));
        let services = if self.services.is_empty() { &[String::new()][..] } else { &self.services };
        let mut changes = Vec::new();
        for (name, action) in variables {
            changes.extend(services.iter().map(|service| SettingChange {
                setting: StackSetting::Variable { name: name.to_owned(), service: service.clone() },
                action: action.clone(),
            }));
        }
        changes.extend(file_changes(&self.secret, &self.secret_reset, |name| StackSetting::Secret { name })?);
        changes.extend(file_changes(&self.config, &self.config_reset, |name| StackSetting::Config { name })?);
        Ok(changes)
    }
}

fn file_changes(
    pairs: &[String],
    resets: &[String],
    setting: fn(String) -> StackSetting,
) -> Result<Vec<SettingChange>> {
    let mut changes = Vec::new();
    for pair in pairs {
        let (name, file) = pair.split_once('=').with_context(|| format!("{pair} needs a file: {pair}=FILE"))?;
        let content = if file == "-" { input::read_all(std::io::stdin().lock()) } else { input::read(file) };
        // The user may have given the value instead of a file, so the error does not repeat it.
        let content = content.with_context(|| format!("the file for {name} can't be read"))?;
        changes.push(SettingChange {
            setting: setting(name.to_owned()),
            action: SettingAction::Set(STANDARD.encode(content)),
        });
    }
    changes.extend(
        resets.iter().map(|name| SettingChange { setting: setting(name.clone()), action: SettingAction::Reset }),
    );
    Ok(changes)
}

pub(super) async fn set(client: &Client, flags: &SetFlags) -> Result<()> {
    let (stack, changes) = (&flags.stack, flags.changes()?);
    if changes.is_empty() {
        return list(client, stack).await;
    }
    let request = SettingsRequest { changes, options: flags.revision.options() };
    let answer = client.stacks().set(stack, &request).await.map_err(|error| deploy::unanswered(stack, error))?;
    deploy::show(&answer)?;
    anyhow::ensure!(
        answer.risks.is_empty(),
        "nothing was changed: this change puts data at risk; to apply it anyway, use `skep stack deploy`"
    );
    deploy::follow(client, stack, &answer, flags.revision.detach).await
}

async fn list(client: &Client, stack: &str) -> Result<()> {
    let settings = client.stacks().settings(stack).await?.settings;
    let mut table = Table::new(&settings);
    table.column("Kind", "KIND", |one| parts(one).0);
    table.column("Name", "NAME", |one| parts(one).1).essential();
    table.column("Service", "SERVICE", |one| parts(one).2);
    table.column("Source", "SOURCE", |one| if one.is_override { "override" } else { "files" });
    table.column("Value", "VALUE", |one| one.value.as_deref());
    table.print_as(None)
}

/// The kind, the name and the service.
fn parts(one: &SettingValue) -> (&'static str, &str, &str) {
    match &one.setting {
        StackSetting::Variable { name, service } => ("variable", name, service),
        StackSetting::Secret { name } => ("secret", name, ""),
        StackSetting::Config { name } => ("config", name, ""),
    }
}
