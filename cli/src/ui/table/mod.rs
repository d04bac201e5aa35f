//! Prints lists as tables, as JSON or with a template.
//!
//! Each [`Column`] is a field that `--format` offers, with the function that reads it from an object.

mod health;
mod layout;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use itertools::Itertools as _;
use serde::Serialize;
use serde_json::{Value, json};
use skep_common::template::Template;

use crate::ui::output::{self, ListArgs, line};
use crate::ui::style::Tone;
use layout::StyledTable;

pub(crate) use health::HealthColumn;
pub(crate) use layout::{narrow, plain};

/// Which columns remain if the terminal is too narrow for all. Among equals, those on the left remain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Essential,
    /// Shown if there is room after other columns were shortened.
    #[default]
    Normal,
    Low,
}

/// A field of the objects, and how a table shows it.
#[derive(Debug, Default)]
pub(crate) struct Column {
    field: &'static str,
    header: &'static str,
    /// One text or boolean for each object.
    cells: Vec<Value>,
    is_hidden: bool,
    is_key: bool,
    priority: Priority,
    min_width: Option<usize>,
    usual_width: Option<usize>,
    keeps_end: bool,
    tone: Option<fn(&str) -> Tone>,
}

impl Column {
    /// Makes this the field that `--quiet` prints. Without such a column, it prints the first one.
    pub(crate) fn key(&mut self) -> &mut Self {
        self.is_key = true;
        self
    }

    /// Offers the field only to `--format`.
    pub(crate) fn hidden(&mut self) -> &mut Self {
        self.shown_if(false)
    }

    /// Sets whether the default table has the column.
    pub(crate) fn shown_if(&mut self, is_shown: bool) -> &mut Self {
        self.is_hidden = !is_shown;
        self
    }

    /// Shows the column on every terminal, unless it is empty.
    pub(crate) fn essential(&mut self) -> &mut Self {
        self.priority = Priority::Essential;
        self
    }

    /// Shows the column on a terminal only if no other one has to be shortened for it.
    pub(crate) fn low_priority(&mut self) -> &mut Self {
        self.priority = Priority::Low;
        self
    }

    /// Allows a narrow terminal to cut the cells to this width.
    pub(crate) fn shortens_to(&mut self, width: usize) -> &mut Self {
        self.min_width = Some(width);
        self
    }

    /// Cuts the middle of a cell instead of its end, for names that differ there: those of images and tasks.
    pub(crate) fn keeps_end(&mut self) -> &mut Self {
        self.keeps_end = true;
        self
    }

    /// Lets a terminal choose its columns as if the cells had at most this width. They then get the room that is left.
    pub(crate) fn grows_from(&mut self, width: usize) -> &mut Self {
        self.usual_width = Some(width);
        self
    }

    /// Colours each cell according to its text, for example with [`Tone::of_state`].
    pub(crate) fn tone(&mut self, tone: fn(&str) -> Tone) -> &mut Self {
        self.tone = Some(tone);
        self
    }

    fn text(&self, row: usize) -> String {
        let cell = &self.cells[row];
        cell.as_str().map_or_else(|| cell.to_string(), one_line)
    }
}

/// A text for a cell. With line ends and tabs, it could forge rows and columns.
pub(crate) fn one_line(text: &str) -> String {
    skep_common::text::line(text, usize::MAX)
}

/// A printable list.
pub(crate) struct Table<'a, T> {
    objects: &'a [T],
    columns: Vec<Column>,
    /// The labels of each object, if such objects have labels.
    labels: Option<Vec<BTreeMap<&'a str, &'a str>>>,
}

impl<'a, T> Table<'a, T> {
    /// A list with one row for each object, and no columns yet.
    pub(crate) fn new(objects: &'a [T]) -> Self {
        Self { objects, columns: Vec::new(), labels: None }
    }

    /// Adds a column on the right. As in Docker's JSON, a number becomes a text, and `None` an empty one.
    pub(crate) fn column<V: Serialize>(
        &mut self,
        field: &'static str,
        header: &'static str,
        read: impl Fn(&'a T) -> V,
    ) -> &mut Column {
        let cells = self.objects.iter().map(|object| match json!(read(object)) {
            Value::Null => "".into(),
            Value::Number(number) => number.to_string().into(),
            cell => cell,
        });
        self.add(field, header, cells.collect())
    }

    /// Offers `{{.Label "name"}}` to templates, and all labels in the field `Labels`: `a=1,b=2`.
    pub(crate) fn labels<L>(&mut self, read: impl Fn(&'a T) -> Option<&'a L>)
    where
        L: 'a,
        &'a L: IntoIterator<Item = (&'a String, &'a String)>,
    {
        let of = |object| read(object).into_iter().flatten().map(|(name, value)| (name.as_str(), value.as_str()));
        let labels: Vec<BTreeMap<_, _>> = self.objects.iter().map(|object| of(object).collect()).collect();
        let texts = labels.iter().map(|labels| labels.iter().map(|(name, value)| format!("{name}={value}")).join(","));
        self.add("Labels", "LABELS", texts.map(Value::from).collect()).hidden();
        self.labels = Some(labels);
    }

    fn add(&mut self, field: &'static str, header: &'static str, cells: Vec<Value>) -> &mut Column {
        let index = self.columns.len();
        self.columns.push(Column { field, header, cells, ..Column::default() });
        &mut self.columns[index]
    }

    /// Prints the list as the flags ask for.
    pub(crate) fn print(&self, args: &ListArgs) -> Result<()> {
        match args.format.as_deref() {
            None if args.quiet => {
                let key = self.columns.iter().find(|column| column.is_key).or(self.columns.first());
                self.texts(key.as_slice()).iter().flatten().try_for_each(line)
            }
            None => self.print_within(output::terminal_width().filter(|_| !args.no_trunc), "use --no-trunc"),
            Some(format) => output::formatted(&self.format(format)?),
        }
    }

    /// Prints a list whose command has only the flag `--format`.
    pub(crate) fn print_as(&self, format: Option<&str>) -> Result<()> {
        match format {
            None => self.print_within(output::terminal_width(), "widen the terminal"),
            Some(format) => output::formatted(&self.format(format)?),
        }
    }

    /// Prints the default table, and names the columns that did not fit. `remedy`: how the user gets all of them.
    fn print_within(&self, width: Option<usize>, remedy: &str) -> Result<()> {
        let StyledTable { text, dropped } = self.styled(width);
        output::text(&text)?;
        if !dropped.is_empty() {
            output::note(Tone::Faint.paint_stderr(format!("Columns not shown: {} ({remedy})", dropped.join(", "))));
        }
        Ok(())
    }

    /// The default table. With a width, no line is longer than that.
    pub(crate) fn render(&self, width: Option<usize>) -> String {
        self.styled(width).text
    }

    fn styled(&self, width: Option<usize>) -> StyledTable {
        let columns = self.shown();
        layout::styled(&columns, self.texts(&columns), width)
    }

    fn shown(&self) -> Vec<&Column> {
        self.columns.iter().filter(|column| !column.is_hidden).collect()
    }

    /// The texts of each row in the given columns.
    fn texts(&self, columns: &[&Column]) -> Vec<Vec<String>> {
        (0..self.objects.len()).map(|row| columns.iter().map(|column| column.text(row)).collect()).collect()
    }

    /// All fields of a row. A `Value` sorts them by name, as Docker does.
    fn fields(&self, row: usize) -> Value {
        self.columns.iter().map(|column| (column.field, column.cells[row].clone())).collect()
    }

    /// The output for `--format`, which is the same on a terminal and in a pipe.
    fn format(&self, format: &str) -> Result<String> {
        if matches!(format, "" | "table") {
            let columns = self.shown();
            let header = columns.iter().map(|column| column.header.to_owned()).collect();
            return Ok(layout::plain(header, self.texts(&columns)));
        }
        let rows = 0..self.objects.len();
        if format == "json" {
            return Ok(rows.map(|row| format!("{}\n", self.fields(row))).collect());
        }
        let columns = format.strip_prefix("table ");
        let template = self.template(columns.unwrap_or(format))?;
        let lines = rows.map(|row| -> Result<String> {
            let label = |name: &str| self.labels.as_ref().and_then(|labels| labels[row].get(name).copied());
            let shown = |text: &str| if columns.is_some() { one_line(text) } else { text.to_owned() };
            let mut fields = self.fields(row);
            for field in fields.as_object_mut().into_iter().flat_map(|fields| fields.values_mut()) {
                if let Value::String(text) = field {
                    *text = shown(text.as_str());
                }
            }
            Ok(template.render_with(&fields, &|_, name| Ok(shown(label(name).unwrap_or_default())))?)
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

/// Prints one line for each item of a list that is no table: JSON, or the result of a template, which may start with
/// `table`.
pub(crate) fn items(items: &[impl Serialize], format: &str) -> Result<()> {
    let values = items.iter().map(serde_json::to_value).collect::<Result<Vec<_>, _>>()?;
    match format.strip_prefix("table ") {
        Some(columns) => output::text(&table_of(&values, columns)?),
        None => output::inspect(&values, Some(format)),
    }
}

/// A table with a row for each object. `columns`: a template with tabs between the cells.
fn table_of(values: &[Value], columns: &str) -> Result<String> {
    let template = output::template(columns, &[])?;
    let header: Vec<String> = template.printed_fields().into_iter().map(str::to_uppercase).collect();
    let mut rows: Vec<Vec<String>> = Vec::new();
    for value in values {
        output::check_fields(&template, value)?;
        rows.push(template.render(value)?.split('\t').map(one_line).collect());
    }
    Ok(plain(header, rows))
}
