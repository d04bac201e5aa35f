//! `skep top` without a container: interactive on a terminal, and otherwise the table of `skep stats`.

use std::ffi::OsString;
use std::io::IsTerminal;

use anyhow::{Context, Result};
use skep_client::Client;

use super::usage;

pub(super) async fn run(client: &Client, view: &usage::View, node_flags: &[OsString]) -> Result<()> {
    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    let has_screen = std::io::stdin().is_terminal() && std::io::stdout().is_terminal() && !is_dumb;
    let Some((tab, sort)) = view.interactive().filter(|_| has_screen) else {
        return usage::show(client, view).await;
    };
    let binary = std::env::current_exe().context("failed to find the path of the skep executable")?;
    let node_flags = node_flags.to_vec();
    let config = skep_top::Config { tab, sort, colors: console::colors_enabled(), binary, node_flags };
    Ok(Box::pin(skep_top::run(client, &config)).await?)
}
