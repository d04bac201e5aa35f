//! Draws a list. A narrow screen has fewer columns, and a wide one has a graph for each metric.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{HighlightSpacing, Row, Table, TableState};
use skep_client::units::{binary_size, decimal_size};

use super::graph::sparkline;
use super::{foreign, marked, put, shortened};
use crate::app::App;
use crate::observed::NodeRole;
use crate::rows::{ListRow, SortKey, Tab};

/// The header, and the detail of the selected row.
pub(super) const OTHER_LINES: usize = 2;
const SELECTION: &str = "› ";
/// The width of [`SELECTION`], and of the space between two columns.
const GAP: u16 = 2;
const MIN_NAME: u16 = 14;
const MIN_GRAPH: u16 = 6;
const MAX_GRAPH: u16 = 30;
/// The least percent of a CPU, and the least bytes per second, that fill a graph.
const MIN_CPU_SCALE: f32 = 10.0;
const MIN_NETWORK_SCALE: f32 = 10_000.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Name,
    State,
    Count,
    Node,
    Cpu,
    CpuGraph,
    Memory,
    MemoryGraph,
    Network,
    NetworkGraph,
    Requests,
    Errors,
    Disk,
}

impl Field {
    fn is_graph(self) -> bool {
        matches!(self, Self::CpuGraph | Self::MemoryGraph | Self::NetworkGraph)
    }

    fn is_metric(self) -> bool {
        matches!(
            self,
            Self::Count | Self::Cpu | Self::Memory | Self::Network | Self::Requests | Self::Errors | Self::Disk
        )
    }

    fn header(self, app: &App) -> Line<'static> {
        let (text, sort) = match self {
            Self::Name => ("NAME", Some(SortKey::Name)),
            Self::State => ("STATE", None),
            Self::Count => ("TASKS", None),
            Self::Node => ("NODE", None),
            Self::Cpu => ("CPU", Some(SortKey::Cpu)),
            Self::Memory => ("MEMORY", Some(SortKey::Memory)),
            Self::Network => ("NET/S", Some(SortKey::Network)),
            Self::Requests => ("REQ/S", None),
            Self::Errors => ("5XX/S", None),
            Self::Disk => ("DISK", None),
            Self::CpuGraph | Self::MemoryGraph | Self::NetworkGraph => ("10 MIN", None),
        };
        Line::from(if sort == Some(app.sort) { format!("↓{text}").bold() } else { text.dim() })
    }

    fn cell(self, row: &ListRow, width: u16) -> Line<'static> {
        let metric =
            |value: Option<f64>, text: fn(f64) -> String| value.map_or("–".dim(), |number| text(number).into());
        let rate = |rate: f64| format!("{rate:.*}", usize::from(rate < 99.0));
        let graph = |series, min_scale| sparkline(series, width.into(), min_scale).dim();
        // The top is above the highest value, or constant memory would fill the whole graph.
        let peak_memory = row.trends.memory.values().fold(0.0, f32::max);
        let (cpu_scale, memory_scale) = row.capacity.unwrap_or((MIN_CPU_SCALE, 1.5 * peak_memory));
        Line::from(match self {
            Self::Name => foreign(&row.name),
            Self::State => return marked(row.mark, &row.state),
            Self::Count => Span::raw(row.count.clone()),
            Self::Node => foreign(&row.node),
            Self::Cpu => metric(row.cpu, |cpu| format!("{cpu:.*}%", usize::from(cpu < 999.0))),
            Self::Memory => metric(row.memory, binary_size),
            Self::Network => metric(row.network, |bytes| decimal_size(bytes.round())),
            Self::Requests => metric(row.requests, rate),
            Self::Errors if row.errors > Some(0.0) => metric(row.errors, rate).red().bold(),
            Self::Errors => metric(row.errors, rate),
            Self::Disk => metric(row.disk, |percent| format!("{percent:.0}%")),
            Self::CpuGraph => graph(&row.trends.cpu, cpu_scale),
            Self::MemoryGraph => graph(&row.trends.memory, memory_scale),
            Self::NetworkGraph => graph(&row.trends.network, MIN_NETWORK_SCALE),
        })
    }

    /// Numbers have fixed widths, so that columns do not move with each answer. 0: no row has a value.
    fn width(self, rows: &[ListRow]) -> u16 {
        let longest = |text: fn(&ListRow) -> &str, max: usize| {
            rows.iter().map(|row| Span::raw(text(row)).width()).max().unwrap_or(0).min(max) as u16
        };
        match self {
            Self::Name => longest(|row| &row.name, 48).max(MIN_NAME),
            Self::State => longest(|row| &row.state, 19).max(7) + 2,
            Self::Count => longest(|row| &row.count, 13).max(5),
            Self::Node if rows.iter().all(|row| row.node.is_empty()) => 0,
            Self::Node => longest(|row| &row.node, 20).max(4),
            Self::Cpu | Self::Network => 6,
            Self::Memory => 8,
            Self::Requests | Self::Errors => 5 * u16::from(rows.iter().any(|row| row.requests.is_some())),
            Self::Disk => 4 * u16::from(rows.iter().any(|row| row.disk.is_some())),
            Self::CpuGraph | Self::MemoryGraph | Self::NetworkGraph => MIN_GRAPH,
        }
    }
}

/// The columns that fit into `room`, with their widths.
fn columns(app: &App, room: u16) -> Vec<(Field, u16)> {
    use Field::*;
    let place = if app.tab == Tab::Tasks { Node } else { Count };
    let all = [Name, State, place, Cpu, CpuGraph, Memory, MemoryGraph, Network, NetworkGraph, Requests, Errors, Disk];
    let mut columns: Vec<_> =
        all.into_iter().map(|column| (column, column.width(&app.rows))).filter(|sized| sized.1 > 0).collect();
    let needed = |columns: &[(Field, u16)]| columns.iter().map(|(_, width)| width + GAP).sum::<u16>();
    // The graph of the metric that sorts the list stays longest.
    let [first, second, last] = match app.sort {
        SortKey::Cpu | SortKey::Name => [NetworkGraph, MemoryGraph, CpuGraph],
        SortKey::Memory => [NetworkGraph, CpuGraph, MemoryGraph],
        SortKey::Network => [MemoryGraph, CpuGraph, NetworkGraph],
    };
    let traffic = if app.sort == SortKey::Network { Memory } else { Network };
    // A column that does not fit would lose the first digits of its numbers.
    for field in [first, second, traffic, Name, last, Requests, Disk, place, Network, Errors, Memory, Cpu] {
        let excess = needed(&columns).saturating_sub(room);
        if field == Name {
            columns[0].1 = columns[0].1.saturating_sub(excess).max(MIN_NAME);
        } else if excess > 0 {
            columns.retain(|(other, _)| *other != field);
        }
    }
    let graphs = columns.iter().filter(|(field, _)| field.is_graph()).count() as u16;
    let extra = room.saturating_sub(needed(&columns)) / graphs.max(1);
    for (_, width) in columns.iter_mut().filter(|(field, _)| field.is_graph()) {
        *width = (*width + extra).min(MAX_GRAPH);
    }
    columns
}

pub(super) fn table(frame: &mut Frame<'_>, app: &App, area: Rect) {
    let Some(selected) = app.rows.get(app.selected) else {
        return put(frame, Line::from(empty_text(app).dim()), area);
    };
    let [rows_area, detail] = Layout::vertical([Constraint::Fill(1), Constraint::Length(1)]).areas(area);
    let columns = columns(app, area.width);
    let cells = |cell: &dyn Fn(Field, u16) -> Line<'static>| {
        Row::new(columns.iter().map(|&(field, width)| {
            let line = shortened(cell(field, width), width);
            if field.is_metric() { line.right_aligned() } else { line }
        }))
    };
    let visible = app.rows.iter().skip(app.first).take(rows_area.height.into());
    let rows = visible.map(|row| cells(&|field, width| field.cell(row, width)));
    let table = Table::new(rows, columns.iter().map(|(_, width)| *width))
        .header(cells(&|field, _| field.header(app)))
        .column_spacing(GAP)
        .style(if app.observed.failure().is_some() { Style::new().dim() } else { Style::new() })
        .highlight_symbol(SELECTION)
        .highlight_spacing(HighlightSpacing::Always)
        .row_highlight_style(Style::new().bold());
    let mut state = TableState::new().with_selected(app.selected - app.first);
    frame.render_stateful_widget(table, rows_area, &mut state);
    let position = format!("{}/{}  ", app.selected + 1, app.rows.len());
    put(frame, Line::from(vec![position.dim(), foreign(&selected.detail)]), detail);
}

fn empty_text(app: &App) -> &'static str {
    let observed = &app.observed;
    let is_manager = observed.role.value == NodeRole::Manager;
    let is_read = if is_manager { observed.inventory.at } else { observed.usage.at }.is_some();
    match app.tab {
        _ if !is_read => "Waiting for the node.",
        _ if !app.filter.is_empty() => "Nothing matches the filter. Esc removes it.",
        _ if app.parent.is_some() => "No tasks. Esc goes back.",
        Tab::Services | Tab::Tasks if is_manager => "Nothing runs yet. `skep stack deploy` starts an application.",
        Tab::Services => "No service runs on this node.",
        Tab::Tasks => "No container runs on this node.",
        Tab::Nodes => "No nodes are listed.",
    }
}
