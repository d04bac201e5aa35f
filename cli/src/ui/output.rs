//! Writes to standard output and standard error: lines, messages, and objects as JSON or with a template.

use std::io::{IsTerminal, Write};

use anyhow::{Context, Result, bail};
use serde::Serialize;
use serde_json::Value;
use skep_common::template::Template;

use crate::ui::human;
use crate::ui::style::{self, Tone};

/// Fields that the API may leave out when they are empty.
const OPTIONAL: &str = "\
    AppArmorProfile Architecture AssignedGenericResources Author BuildTime CDISpecDirs CPUSet CPUShares Comment \
    Components Config ConfigFrom ConfigOnly Containerd ContainerdCommit Containers CpuCfsPeriod CpuCfsQuota \
    CreatedAt Debug DefaultAddressPools DefaultRuntime Description Descriptor DiscoveredDevices DriverStatus \
    EnableIPv4 Endpoint ExecIDs Experimental ExperimentalBuild FirewallBackend GenericResources GoVersion \
    GraphDriver HostConfig HostnamePath HostsPath HttpProxy HttpsProxy Identity IndexServerAddress InitBinary \
    InitCommit Isolation JobIteration JobStatus Labels LogPath ManagerStatus Manifests Metadata MountLabel \
    Mounts NRI Name NetworksAttachments NoProxy NodeID OSVersion OsVersion Parent Peers Platform Plugins \
    PreviousSpec ProcessLabel ProductLicense RegistryConfig RepoDigests RepoTags ResolvConfPath RuncCommit \
    Runtimes SecurityOptions ServiceStatus Services SizeRootFs SizeRw Slot Status Storage UpdateStatus Variant Warnings";

/// Flags that all lists share.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct ListArgs {
    /// Filter the output, repeatable (e.g. name=web, id=abc, label=tier or label=tier=front)
    #[arg(short, long = "filter", value_name = "FILTER")]
    pub(crate) filters: Vec<String>,
    /// Format output: table, json, 'table {{.ID}}\t{{.Name}}', or a template: '{{.Name}}'
    #[arg(long)]
    pub(crate) format: Option<String>,
    /// Only display IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Don't truncate output
    #[arg(long)]
    pub(crate) no_trunc: bool,
}

impl ListArgs {
    /// An id as the list shows it.
    pub(crate) fn id<'a>(&self, id: &'a str) -> &'a str {
        if self.no_trunc { id } else { human::short_id(id) }
    }

    /// Whether the default table goes to a terminal. Any other output is for scripts, and has exactly Docker's cells.
    pub(crate) fn is_for_terminal(&self) -> bool {
        self.format.is_none() && terminal_width().is_some()
    }

    /// The characters of a long text that its cell gets, if Docker shows `usual`. On a terminal, the layout cuts it.
    pub(crate) fn max_chars(&self, usual: usize) -> usize {
        if self.no_trunc || self.is_for_terminal() { usize::MAX } else { usual }
    }
}

/// The columns of the terminal; `None` if standard output goes elsewhere, or the terminal does not tell its size.
pub(crate) fn terminal_width() -> Option<usize> {
    console::Term::stdout().size_checked().map(|(_, columns)| usize::from(columns))
}

/// The context of an error in writing to standard output.
#[derive(Debug, thiserror::Error)]
#[error("standard output")]
pub(crate) struct StandardOutput;

/// Prints a text and a newline. See [`text`].
pub(crate) fn line(text: impl AsRef<str>) -> Result<()> {
    self::text(&format!("{}\n", text.as_ref()))
}

/// Prints a text. Containers, labels and daemons choose parts of it, so control characters are replaced.
pub(crate) fn text(text: &str) -> Result<()> {
    raw(style::printable(text).as_bytes())
}

/// Prints the result of the user's template. Scripts get it unchanged, because they may ask for separators such as NUL.
pub(crate) fn formatted(text: &str) -> Result<()> {
    if std::io::stdout().is_terminal() { self::text(text) } else { raw(text.as_bytes()) }
}

/// Prints bytes unchanged: archives, the output of containers, and the user's own files.
pub(crate) fn raw(bytes: &[u8]) -> Result<()> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).context(StandardOutput)
}

/// Prints a message on standard error. A label such as `Error:` at the start of a line has a colour.
pub(crate) fn note(text: impl AsRef<str>) {
    let painted = |line: &str| match line.split_once(' ') {
        Some((label @ "Error:", rest)) => format!("{} {rest}", Tone::Error.paint_stderr(label)),
        Some((label @ "Hint:", rest)) => format!("{} {rest}", Tone::Hint.paint_stderr(label)),
        Some((label @ ("Warning:" | "WARNING:"), rest)) => format!("{} {rest}", Tone::Warning.paint_stderr(label)),
        _ => line.to_owned(),
    };
    let text: String = style::printable_stderr(text.as_ref()).split_inclusive('\n').map(painted).collect();
    // Ignored: there is no other place to report an error.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

/// Parses the template of `--format`, in which `\t` and `\n` stand for tab and newline. `methods`: those of the data.
pub(crate) fn template(format: &str, methods: &[&'static str]) -> Result<Template> {
    Ok(Template::parse_with(&format.replace("\\t", "\t").replace("\\n", "\n"), methods)?)
}

/// Prints objects as `inspect` does: as a JSON array, or with a template for each.
pub(crate) fn inspect(values: &[Value], format: Option<&str>) -> Result<()> {
    match format {
        None | Some("") => line(pretty(&values)?),
        Some("json") => values.iter().try_for_each(|value| line(value.to_string())),
        Some(format) => {
            let template = template(format, &[])?;
            for value in values {
                check_fields(&template, value)?;
                formatted(&(template.render(value)? + "\n"))?;
            }
            Ok(())
        }
    }
}

/// Refuses a template whose top-level fields do not exist in the object. Optional and nested fields can't be checked,
/// because the API leaves out empty ones.
pub(crate) fn check_fields(template: &Template, value: &Value) -> Result<()> {
    let Some(members) = value.as_object() else { return Ok(()) };
    let has = |field: &str| members.keys().any(|key| key.eq_ignore_ascii_case(field));
    let may_have = |field: &str| OPTIONAL.split_whitespace().any(|known| known.eq_ignore_ascii_case(field));
    match template.used_fields().into_iter().find(|field| !has(field) && !may_have(field)) {
        None => Ok(()),
        Some(field) => {
            let known: Vec<&str> = members.keys().map(String::as_str).collect();
            bail!("template: there is no field {field:?} here; there are {}", known.join(", "))
        }
    }
}

/// Formats JSON with an indentation of four spaces.
pub(crate) fn pretty(value: &impl Serialize) -> Result<String> {
    let mut out = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    value.serialize(&mut serde_json::Serializer::with_formatter(&mut out, formatter))?;
    Ok(String::from_utf8(out)?)
}

/// The text of an error: its messages on one line, then the hints. It may quote foreign files, so control characters
/// are replaced.
pub(crate) fn error_text(error: &anyhow::Error) -> String {
    skep_common::text::lines(&skep_common::error_chain(error.as_ref()))
}

/// Prints a warning of a node on standard error.
pub(crate) fn warning(text: &str) {
    note(format!("WARNING: {text}"));
}

/// Combines the errors of several objects into one.
pub(crate) fn join_errors(failed: Vec<String>) -> Result<()> {
    if failed.is_empty() { Ok(()) } else { bail!("{}", failed.join("\n")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_with_a_field_that_the_object_cannot_have_is_refused() {
        let value = serde_json::json!({ "ID": "x", "Spec": {} });
        for (template, fits) in
            [("{{.ID}}", true), ("{{.spec.Name}}", true), ("{{.UpdateStatus}}", true), ("{{.Bogus}}", false)]
        {
            let parsed = Template::parse(template).map(|template| check_fields(&template, &value).is_ok());
            assert_eq!(parsed.ok(), Some(fits), "{template}");
        }
    }
}
