//! Draws a log.

use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::Stylize;
use ratatui::text::{Line, Span, Text};
use skep_client::nodes::NodeExt;
use skep_client::services::ServiceSpecExt;

use super::{foreign, marked, shortened};
use crate::logs::{LogPane, LogStatus};
use crate::observed::Inventory;
use crate::rows::{Mark, absent_nodes, task_name};
use skep_client::lines::LogEntry;

/// The names of the nodes that have a part of the log, and do not answer.
fn missing_nodes<'a>(pane: &LogPane, inventory: &'a Inventory) -> Vec<&'a str> {
    let own = || inventory.tasks.iter().filter(|task| [&task.id, &task.service_id].contains(&&pane.object_id));
    absent_nodes(inventory).filter(|node| own().any(|task| task.node_id == node.id())).map(NodeExt::hostname).collect()
}

pub(super) fn title(pane: &LogPane, inventory: &Inventory) -> Line<'static> {
    let missing = missing_nodes(pane, inventory);
    let status = match &pane.status {
        LogStatus::Live | LogStatus::Ended if !missing.is_empty() => {
            marked(Mark::Warning, &format!("no lines from {}", missing.join(", ")))
        }
        LogStatus::Opening => marked(Mark::Neutral, "opening"),
        LogStatus::Live if pane.below > 0 => marked(Mark::Neutral, &format!("newer lines: {}", pane.below)),
        LogStatus::Live => marked(Mark::Good, "live"),
        LogStatus::Ended => marked(Mark::Neutral, "ended"),
        LogStatus::Failed(failure) => marked(Mark::Bad, &failure.to_string()),
    };
    let name = ["Log of ".bold(), foreign(&pane.title).bold(), " (UTC)   ".dim()];
    Line::from_iter(name.into_iter().chain(status).chain([Span::raw("   ")]))
}

pub(super) fn lines(frame: &mut Frame<'_>, pane: &LogPane, inventory: &Inventory, area: Rect) {
    let entries = pane.visible(area.height.into());
    if entries.is_empty() && matches!(pane.status, LogStatus::Live | LogStatus::Ended) {
        let text = match pane.filter.is_empty() {
            false => "No line matches the filter.",
            true if missing_nodes(pane, inventory).is_empty() => "The log is empty.",
            true => "A node with this log is unreachable.",
        };
        return frame.render_widget(text.dim(), area);
    }
    let names: Vec<_> = entries.iter().map(|entry| origin(&entry.task, inventory)).collect();
    let width = names.iter().map(|name| name.chars().count()).max().unwrap_or(0);
    let line = |(entry, name): (&&LogEntry, &String)| {
        let time = entry.time.get(11..19).unwrap_or_default();
        let prefix = if width == 0 { format!("{time}  ") } else { format!("{time}  {name:<width$}  ") };
        let text: String = entry.text.chars().skip(pane.indent).collect();
        shortened(Line::from(vec![foreign(&prefix).dim(), Span::raw(text)]), area.width)
    };
    frame.render_widget(Text::from_iter(entries.iter().zip(&names).map(line)), area);
}

/// The name of a task, or the start of its id if it is not known.
fn origin(task_id: &str, inventory: &Inventory) -> String {
    let name = || {
        let task = inventory.tasks.iter().find(|task| task.id == task_id)?;
        let service = inventory.services.iter().find(|service| service.id == task.service_id)?;
        let node = inventory.nodes.iter().find(|node| node.id() == task.node_id);
        Some(task_name(task, service.spec.name(), node.map_or("", NodeExt::hostname)))
    };
    name().unwrap_or_else(|| task_id.chars().take(8).collect())
}
