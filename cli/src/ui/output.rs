//! Prints lists as tables, templates or JSON, and objects as JSON or with a template. Each list consists of rows with named
//! fields, which tables, `--format` and `--quiet` share.

use std::io::Write;

use anyhow::{Context, Result, bail};
use serde::Serialize;
use serde_json::Value;

use crate::ui::style::Tone;
use crate::ui::template::Template;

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

/// A printable list.
pub(crate) struct List {
    /// All fields of a row, with their table headers.
    pub(crate) headers: &'static [(&'static str, &'static str)],
    /// The fields of the default table.
    pub(crate) table: &'static [&'static str],
    /// The rows; each is an object with string values.
    pub(crate) rows: Vec<Value>,
}

/// Flags that all lists share.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct ListArgs {
    /// Provide filter values, name=value, repeatable: name=web, id=abc, label=tier or label=tier=front
    #[arg(short, long = "filter", value_name = "FILTER")]
    pub(crate) filters: Vec<String>,
    /// Format output: table, json, 'table {{.ID}}\\t{{.Name}}', or a template: '{{.Name}}'
    #[arg(long)]
    pub(crate) format: Option<String>,
    /// Only display IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Don't truncate output
    #[arg(long)]
    pub(crate) no_trunc: bool,
}

/// The columns of the terminal; `None` if standard output goes elsewhere, or the terminal does not tell its size.
pub(crate) fn terminal_width() -> Option<usize> {
    console::Term::stdout().size_checked().map(|(_, columns)| usize::from(columns))
}

/// Prints a text and a newline.
pub(crate) fn line(text: impl AsRef<str>) -> Result<()> {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_ref().as_bytes()).and_then(|()| out.write_all(b"\n")).context("standard output")
}

/// Prints bytes unchanged.
pub(crate) fn raw(bytes: &[u8]) -> Result<()> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).context("standard output")
}

/// Prints a message on standard error. A label such as `Error:` at the start of a line has a colour.
pub(crate) fn note(text: impl AsRef<str>) {
    let painted = |line: &str| match line.split_once(' ') {
        Some((label @ "Error:", rest)) => format!("{} {rest}", Tone::Error.paint_stderr(label)),
        Some((label @ "Hint:", rest)) => format!("{} {rest}", Tone::Hint.paint_stderr(label)),
        Some((label @ ("Warning:" | "WARNING:"), rest)) => format!("{} {rest}", Tone::Warning.paint_stderr(label)),
        _ => line.to_owned(),
    };
    let text: String = text.as_ref().split_inclusive('\n').map(painted).collect();
    // Ignored: there is no other place to report an error.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

impl List {
    /// Prints the list. `quiet` is the field that `--quiet` prints.
    pub(crate) fn print(&self, args: &ListArgs, quiet: &str) -> Result<()> {
        if args.quiet && args.format.is_none() {
            for row in &self.rows {
                line(text(row, quiet))?;
            }
            return Ok(());
        }
        match args.format.as_deref() {
            None | Some("" | "table") => {
                let header = self.table.iter().map(|field| self.header(field)).collect();
                let rows = self.rows.iter().map(|row| self.table.iter().map(|field| text(row, field)).collect());
                raw(table(header, rows.collect()).as_bytes())
            }
            Some("json") => self.rows.iter().try_for_each(|row| line(row.to_string())),
            Some(format) => match format.strip_prefix("table ") {
                Some(columns) => self.columns(columns),
                None => {
                    let template = self.template(format)?;
                    self.rows.iter().try_for_each(|row| line(template.render(row)?))
                }
            },
        }
    }

    /// Parses a template, and refuses fields that the rows do not have. This also works if the list is empty.
    fn template(&self, text: &str) -> Result<Template> {
        let template = Template::parse(text)?;
        let unknown = template.used_fields().into_iter().find(|field| {
            let known = |(name, _): &(&str, &str)| name.eq_ignore_ascii_case(field);
            !self.headers.iter().any(known)
        });
        match unknown {
            None => Ok(template),
            Some(field) => {
                let known: Vec<&str> = self.headers.iter().map(|(name, _)| *name).collect();
                bail!("template: there is no field {field:?} in this list; it has {}", known.join(", "))
            }
        }
    }

    fn columns(&self, columns: &str) -> Result<()> {
        let template = self.template(columns)?;
        let header = template.fields().iter().map(|field| self.header(field)).collect();
        let cells = |row| Ok(template.render(row)?.split('\t').map(str::to_owned).collect());
        let rows = self.rows.iter().map(cells).collect::<Result<Vec<Vec<String>>>>()?;
        raw(table(header, rows).as_bytes())
    }

    fn header(&self, field: &str) -> String {
        let known = self.headers.iter().find(|(name, _)| *name == field);
        known.map_or_else(|| field.to_uppercase(), |(_, header)| (*header).to_owned())
    }
}

fn text(row: &Value, field: &str) -> String {
    row[field].as_str().map_or_else(|| row[field].to_string(), str::to_owned)
}

/// Formats a table like Docker: three spaces between columns, each at least ten characters wide.
pub(crate) fn table(header: Vec<String>, rows: Vec<Vec<String>>) -> String {
    crate::ui::table::plain(header, rows)
}

/// Prints objects as `inspect` does: as a JSON array, or with a template for each.
pub(crate) fn inspect(values: &[Value], format: Option<&str>) -> Result<()> {
    match format {
        None | Some("") => line(pretty(&values)?),
        Some("json") => values.iter().try_for_each(|value| line(value.to_string())),
        Some(format) => {
            let template = Template::parse(format)?;
            for value in values {
                check_fields(&template, value)?;
                line(template.render(value)?)?;
            }
            Ok(())
        }
    }
}

/// Refuses a template whose top-level fields do not exist in the object. Optional and nested fields can't be checked,
/// because the API leaves out empty ones.
pub(crate) fn check_fields(template: &Template, value: &Value) -> Result<()> {
    let Some(members) = value.as_object() else { return Ok(()) };
    let has = |field: &String| members.keys().any(|key| key.eq_ignore_ascii_case(field));
    let may_have = |field: &String| OPTIONAL.split_whitespace().any(|known| known.eq_ignore_ascii_case(field));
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

/// The text of an error: its messages on one line, then the hints. It may quote foreign files, so control characters are replaced.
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
    fn a_template_with_an_unknown_field_is_an_error_that_lists_the_known_ones() {
        let list = List { headers: &[("ID", "ID"), ("Name", "NAME")], table: &["ID"], rows: Vec::new() };
        assert!(list.template("{{.ID}} {{.name | upper}}").is_ok());
        let error = list.template("{{.Bogus}}").map(drop).map_err(|e| e.to_string());
        assert_eq!(error, Err("template: there is no field \"Bogus\" in this list; it has ID, Name".to_owned()));
        let value = serde_json::json!({ "ID": "x", "Spec": {} });
        for (template, fits) in
            [("{{.ID}}", true), ("{{.spec.Name}}", true), ("{{.UpdateStatus}}", true), ("{{.Bogus}}", false)]
        {
            let parsed = Template::parse(template).map(|t| check_fields(&t, &value).is_ok());
            assert_eq!(parsed.ok(), Some(fits), "{template}");
        }
    }

    #[test]
    fn tables_are_formatted_like_docker_s() {
        let row = |cells: &[&str]| cells.iter().map(|c| (*c).to_owned()).collect::<Vec<_>>();
        let out = table(row(&["ID", "NAME", "PORTS"]), vec![row(&["z24u6mnj4rjt", "web", "*:8080->80/tcp"])]);
        assert_eq!(out, "ID             NAME      PORTS\nz24u6mnj4rjt   web       *:8080->80/tcp\n");
    }
}
