//! Prints lists as tables, as JSON or with a template.
//!
//! A row is a struct that derives `Serialize`. Its fields are what `--format` offers, and [`Column`]s refer to them by their
//! serialized names.

mod layout;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use serde::{Serialize, Serializer};
use serde_json::Value;
use skep_common::template::Template;

use crate::ui::output::{self, ListArgs, line, raw};
use crate::ui::style::Tone;

pub(crate) use layout::{narrow, plain};

/// Which columns remain if the terminal is too narrow for all. Among equals, those on the left remain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// Always shown.
    Essential,
    /// Shown if there is room after other columns were shortened. The default.
    Normal,
    /// Shown only if no column has to be shortened for it.
    Low,
}

/// A field of the rows, and how a table shows it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Column {
    field: &'static str,
    header: &'static str,
    is_shown: bool,
    is_key: bool,
    priority: Priority,
    min_width: Option<usize>,
    tone: fn(&str) -> Tone,
}

impl Column {
    /// A column of the default table.
    pub(crate) const fn new(field: &'static str, header: &'static str) -> Self {
        let priority = Priority::Normal;
        Self { field, header, is_shown: true, is_key: false, priority, min_width: None, tone: |_| Tone::Plain }
    }

    /// Makes this the field that `--quiet` prints. Without such a column, it prints the first one.
    pub(crate) const fn key(self) -> Self {
        Self { is_key: true, ..self }
    }

    /// Offers the field only to `--format`.
    pub(crate) const fn hidden(self) -> Self {
        self.shown_if(false)
    }

    /// Sets whether the default table has the column.
    pub(crate) const fn shown_if(self, is_shown: bool) -> Self {
        Self { is_shown, ..self }
    }

    /// Sets the priority on a narrow terminal.
    pub(crate) const fn priority(self, priority: Priority) -> Self {
        Self { priority, ..self }
    }

    /// Allows a narrow terminal to cut the cells to this width.
    pub(crate) const fn shortens_to(self, width: usize) -> Self {
        Self { min_width: Some(width), ..self }
    }

    /// Colours each cell according to its text, for example with [`Tone::of_state`].
    pub(crate) const fn tone(self, tone: fn(&str) -> Tone) -> Self {
        Self { tone, ..self }
    }
}

/// The labels of a row. As a field they are one text: `a=1,b=2`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Labels(BTreeMap<String, String>);

impl<K: Into<String>, V: Into<String>> FromIterator<(K, V)> for Labels {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(labels: I) -> Self {
        Self(labels.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
    }
}

impl Serialize for Labels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let pairs: Vec<String> = self.0.iter().map(|(name, value)| format!("{name}={value}")).collect();
        serializer.serialize_str(&pairs.join(","))
    }
}

/// A printable list.
pub(crate) struct Table<'a, R> {
    columns: &'a [Column],
    rows: &'a [R],
    labels: Option<fn(&R) -> &Labels>,
}

impl<'a, R: Serialize> Table<'a, R> {
    /// A list with its columns, in the order of the default table.
    pub(crate) fn new(columns: &'a [Column], rows: &'a [R]) -> Self {
        Self { columns, rows, labels: None }
    }

    /// Offers `{{.Label "name"}}` to templates.
    pub(crate) fn labels(self, labels: fn(&R) -> &Labels) -> Self {
        Self { labels: Some(labels), ..self }
    }

    /// Prints the list as the flags ask for.
    pub(crate) fn print(&self, args: &ListArgs) -> Result<()> {
        match args.format.as_deref() {
            None if args.quiet => {
                let key = self.columns.iter().find(|column| column.is_key).or(self.columns.first());
                self.rows.iter().try_for_each(|row| line(cells(row, key)?.concat()))
            }
            None if !args.no_trunc => raw(self.render(output::terminal_width())?.as_bytes()),
            None => raw(self.render(None)?.as_bytes()),
            Some(format) => raw(self.format(format)?.as_bytes()),
        }
    }

    /// Prints a list whose command has only the flag `--format`.
    pub(crate) fn print_as(&self, format: Option<&str>) -> Result<()> {
        self.print(&ListArgs { format: format.map(str::to_owned), ..ListArgs::default() })
    }

    /// The default table. With a width, no line is longer than that.
    pub(crate) fn render(&self, width: Option<usize>) -> Result<String> {
        let (columns, rows) = self.default_cells()?;
        Ok(layout::styled(&columns, rows, width))
    }

    fn default_cells(&self) -> Result<(Vec<Column>, Vec<Vec<String>>)> {
        let columns: Vec<Column> = self.columns.iter().filter(|column| column.is_shown).copied().collect();
        let rows = self.rows.iter().map(|row| cells(row, &columns)).collect::<Result<_>>()?;
        Ok((columns, rows))
    }

    /// The output for `--format`, which is the same on a terminal and in a pipe.
    fn format(&self, format: &str) -> Result<String> {
        if matches!(format, "" | "table") {
            let (columns, rows) = self.default_cells()?;
            return Ok(layout::plain(columns.iter().map(|column| column.header.to_owned()).collect(), rows));
        }
        if format == "json" {
            // A `Value` sorts the fields by name, as Docker does.
            return self.rows.iter().map(|row| Ok(format!("{}\n", serde_json::to_value(row)?))).collect();
        }
        let columns = format.strip_prefix("table ");
        let template = self.template(columns.unwrap_or(format))?;
        let lines = self.rows.iter().map(|row| -> Result<String> {
            let label = |name: &str| self.labels.and_then(|labels| labels(row).0.get(name).cloned());
            Ok(template.render_with(&serde_json::to_value(row)?, &|_, name| Ok(label(name).unwrap_or_default()))?)
        });
        if columns.is_none() {
            return lines.map(|line| Ok(line? + "\n")).collect();
        }
        let header = template.printed_fields().iter().map(|field| self.header(field)).collect();
        let rows = lines.map(|line| Ok(line?.split('\t').map(str::to_owned).collect()));
        Ok(layout::plain(header, rows.collect::<Result<_>>()?))
    }

    /// Parses a template, and refuses fields that the rows do not have. This also works if the list is empty.
    fn template(&self, text: &str) -> Result<Template> {
        let template = output::template(text, if self.labels.is_some() { &[".Label"] } else { &[] })?;
        let known: Vec<&str> = self.columns.iter().map(|column| column.field).collect();
        let is_known = |field: &&str| known.iter().any(|name| name.eq_ignore_ascii_case(field));
        if let Some(field) = template.used_fields().into_iter().find(|field| !is_known(field)) {
            bail!("template: there is no field {field:?} in this list; it has {}", known.join(", "));
        }
        Ok(template)
    }

    fn header(&self, field: &str) -> String {
        let known = self.columns.iter().find(|column| column.field == field);
        known.map_or_else(|| field.to_uppercase(), |column| column.header.to_owned())
    }
}

/// The texts of a row in the given columns.
fn cells<'a>(row: &impl Serialize, columns: impl IntoIterator<Item = &'a Column>) -> Result<Vec<String>> {
    let row = serde_json::to_value(row)?;
    let cell = |column: &Column| {
        let value = row.get(column.field).with_context(|| format!("the rows have no field {:?}", column.field))?;
        Ok(match value {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        })
    };
    columns.into_iter().map(cell).collect()
}
