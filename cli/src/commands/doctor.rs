//! `skep doctor`: checks whether this machine can be a node.

use std::process::ExitCode;

use anyhow::{Result, bail};
use skep_daemon::{Finding, Severity, doctor};

use crate::commands::daemon;
use crate::ui::output::line;

/// Flags of `doctor`. Those of the daemon decide which ports, addresses and directories are checked.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    #[command(flatten)]
    daemon: daemon::Args,
    /// Format output: 'json' prints one object per line
    #[arg(long)]
    format: Option<String>,
}

/// Prints the findings. Fails if one of them prevents the node from working.
pub(crate) fn run(args: Args) -> Result<ExitCode> {
    let findings = doctor::examine(&daemon::options(args.daemon))?;
    match args.format.as_deref() {
        None | Some("") => findings.iter().try_for_each(|finding| line(describe(finding)))?,
        Some("json") => findings.iter().try_for_each(|finding| line(serde_json::to_string(finding)?))?,
        Some(other) => bail!("unknown format {other:?}: use json"),
    }
    let fails = findings.iter().any(|finding| finding.severity == Severity::Error);
    Ok(if fails { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// The finding in one line, and what to do in another one.
pub(crate) fn describe(finding: &Finding) -> String {
    let severity = match finding.severity {
        Severity::Ok => "ok",
        Severity::Note => "note",
        Severity::Warning => "warning",
        Severity::Error => "error",
    };
    let text = format!("{severity:8} {:10} {}", finding.check, finding.message);
    if finding.advice.is_empty() { text } else { format!("{text}\n{:20}{}", "", finding.advice) }
}
