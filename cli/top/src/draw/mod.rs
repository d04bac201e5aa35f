//! Draws the state. Colour means state and nothing else, and each state also has a symbol and a word.

mod graph;
mod list;
mod log;
mod status;

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Margin, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::{Line, Span, Text};
use tokio::time::Instant;

use crate::app::{App, Focus};
use crate::observed::NodeRole;
use crate::rows::{Mark, Tab};

/// More than any screen shows on a line.
const MAX_CHARS: usize = 2048;

const HELP: [(&str, &str); 12] = [
    ("1 2 3  Tab", "services, tasks, nodes"),
    ("↑ ↓  k j", "select a row, or scroll a log; also PgUp, PgDn, Home, End"),
    ("Enter", "the tasks of a service or node; the log of a task"),
    ("Esc", "remove the filter, or go back"),
    ("/", "filter rows by name, node or state, and a log by its text"),
    ("o", "order by CPU, memory, network or name"),
    ("l", "the log; ← → move long lines, End follows new ones"),
    ("s", "a shell in the task, or in the first task of the service"),
    ("q  Ctrl-C", "quit"),
    ("", ""),
    ("CPU", "percent of one CPU; a node counts all programs of its machine"),
    ("graphs", "the last 10 minutes; gaps were not measured"),
];

pub(crate) fn frame(frame: &mut Frame<'_>, app: &mut App, now: Instant, has_colors: bool) {
    let area = frame.area().inner(Margin::new(1, 0));
    let notes = status::notes(app, area.width);
    let heights = [1, 1, 1, 1].map(Constraint::Length).into_iter();
    let bottom = [Constraint::Fill(1), Constraint::Length(notes.len() as u16), Constraint::Length(1)];
    let [headline, _, title, _, content, notes_area, footer] = Layout::vertical(heights.chain(bottom)).areas(area);
    put(frame, status::headline(&app.observed, now), headline);
    frame.render_widget(Text::from_iter(notes.into_iter().map(|note| shortened(note, area.width))), notes_area);
    app.fit(usize::from(content.height).saturating_sub(if app.log.is_some() { 0 } else { list::OTHER_LINES }));
    match (app.focus, &app.log) {
        (Focus::Help, _) => {
            put(frame, Line::from("Keys".bold()), title);
            let line = |(keys, text)| Line::from(vec![format!("{keys:<13}").bold(), Span::raw(text)]);
            frame.render_widget(Text::from_iter(HELP.map(line)), content);
        }
        (_, Some(pane)) => {
            put(frame, with_filter(log::title(pane, &app.observed.inventory.value), app), title);
            log::lines(frame, pane, &app.observed.inventory.value, content);
        }
        (_, None) => {
            put(frame, with_filter(tabs(app), app), title);
            list::table(frame, app, content);
        }
    }
    if app.focus == Focus::Filter {
        let prompt = Line::from(format!("/{}", app.active_filter()));
        frame.set_cursor_position((footer.x + (prompt.width() as u16).min(footer.width), footer.y));
        put(frame, prompt, footer);
    } else {
        put(frame, keys(app, footer.width), footer);
    }
    if !has_colors {
        frame.buffer_mut().content.iter_mut().for_each(|cell| cell.fg = Color::Reset);
    }
}

fn tabs(app: &App) -> Line<'static> {
    let tasks = if app.observed.role.value == NodeRole::Manager { "Tasks" } else { "Containers" };
    let mut line = Line::default();
    for (key, tab, name) in [("1 ", Tab::Services, "Services"), ("2 ", Tab::Tasks, tasks), ("3 ", Tab::Nodes, "Nodes")]
    {
        let name = if tab == app.tab { name.bold().underlined() } else { name.dim() };
        line.extend([key.dim(), name, Span::raw("   ")]);
    }
    if let Some(parent) = &app.parent {
        let relation = if parent.tab == Tab::Nodes { "on node " } else { "of service " };
        line.extend([relation.dim(), foreign(&parent.name), Span::raw("   ")]);
    }
    line
}

fn with_filter(mut title: Line<'static>, app: &App) -> Line<'static> {
    if !app.active_filter().is_empty() {
        title.extend(["filter ".dim(), foreign(app.active_filter())]);
    }
    title
}

/// The keys that work now. On a narrow screen, the first ones are left out.
fn keys(app: &App, width: u16) -> Line<'static> {
    let (logs, shell) = (("l", "logs"), ("s", "shell"));
    let mut keys = match (&app.log, app.tab) {
        _ if app.focus == Focus::Help => return Line::from("any key returns".dim()),
        (Some(_), _) => vec![("↑↓←→", "scroll"), ("End", "follow")],
        (None, Tab::Services) => vec![("Enter", "tasks"), logs, shell, ("o", "order")],
        (None, Tab::Tasks) => vec![logs, shell, ("o", "order")],
        (None, Tab::Nodes) => vec![("Enter", "tasks"), ("o", "order")],
    };
    keys.push(("/", "filter"));
    keys.extend((app.log.is_some() || app.parent.is_some()).then_some(("Esc", "back")));
    keys.extend([("?", "help"), ("q", "quit")]);
    let line = |keys: &[(&'static str, &str)]| {
        Line::from_iter(keys.iter().flat_map(|(key, action)| [Span::raw(*key), format!(" {action}   ").dim()]))
    };
    (0..keys.len()).map(|first| line(&keys[first..])).find(|line| line.width() <= width.into()).unwrap_or_default()
}

fn put(frame: &mut Frame<'_>, line: Line<'static>, area: Rect) {
    frame.render_widget(shortened(line, area.width), area);
}

/// Ends a line that is too long with `…`.
fn shortened(line: Line<'static>, width: u16) -> Line<'static> {
    if line.width() <= width.into() {
        return line;
    }
    let (mut short, mut room) = (Line::default(), usize::from(width).saturating_sub(1));
    for grapheme in line.styled_graphemes(Style::new()) {
        let span = Span::styled(grapheme.symbol.to_owned(), grapheme.style);
        let Some(rest) = room.checked_sub(span.width()) else { break };
        room = rest;
        short.push_span(span);
    }
    short.push_span("…");
    short
}

/// A text of another program, without control characters.
fn foreign(text: &str) -> Span<'static> {
    Span::raw(skep_common::text::line(text, MAX_CHARS))
}

/// A state with its symbol. A good state colours only the symbol, so that the others stand out.
fn marked(mark: Mark, state: &str) -> Line<'static> {
    let state = foreign(state);
    Line::from(match mark {
        Mark::Good => vec!["● ".green(), state],
        Mark::Neutral => vec!["○ ".dim(), state],
        Mark::Warning => vec!["▲ ".yellow(), state.yellow()],
        Mark::Bad => vec!["✗ ".red(), state.red()],
    })
}
