//! `skep doctor`: checks whether this machine can be a node.

use std::process::ExitCode;

use anyhow::{Result, bail};
use skep_doctor::{Finding, Severity};

use crate::binary::Binary;
use crate::flags::daemon::DaemonFlags;
use crate::ui::output::line;
use crate::ui::style::Tone;

/// Flags of `doctor`. Those of the daemon decide which ports, addresses and directories are checked.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    #[command(flatten)]
    daemon: DaemonFlags,
    /// Format output: 'json' prints one object per line
    #[arg(long)]
    format: Option<String>,
}

/// Prints the findings. Fails if one of them prevents the node from working.
pub(crate) fn run(binary: &dyn Binary, args: Args) -> Result<ExitCode> {
    let findings = binary.examine_machine(args.daemon)?;
    match args.format.as_deref() {
        None | Some("") => findings.iter().try_for_each(|finding| line(describe(finding)))?,
        Some("json") => findings.iter().try_for_each(|finding| line(serde_json::to_string(finding)?))?,
        Some(other) => bail!("unknown format {other:?}: use json"),
    }
    let fails = findings.iter().any(|finding| finding.severity == Severity::Error);
    Ok(if fails { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// The finding in one line, and what to do in another one.
fn describe(finding: &Finding) -> String {
    let (severity, tone) = match finding.severity {
        Severity::Ok => ("ok", Tone::Good),
        Severity::Note => ("note", Tone::Plain),
        Severity::Warning => ("warning", Tone::Warning),
        Severity::Error => ("error", Tone::Bad),
    };
    let text = format!("{} {:10} {}", tone.paint(format_args!("{severity:8}")), finding.check, finding.message);
    if finding.advice.is_empty() { text } else { format!("{text}\n{:20}{}", "", finding.advice) }
}
