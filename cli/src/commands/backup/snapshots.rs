//! Prints snapshots.

use anyhow::Result;
use skep_model::volume::Snapshot;

use crate::ui::human;
use crate::ui::table::Table;

/// Digits of a snapshot's id that are shown.
const SHORT: usize = 8;

pub(super) fn print_snapshots(snapshots: &[Snapshot], format: Option<&str>) -> Result<()> {
    let mut table = Table::new(snapshots);
    table.column("Snapshot", "SNAPSHOT", |snapshot| short(&snapshot.id)).essential();
    table.column("Created", "CREATED", |snapshot| human::ago(&snapshot.time)).essential();
    table.column("Time", "TIME", |snapshot| &snapshot.time).low_priority();
    table.column("Node", "NODE", |snapshot| &snapshot.host).shortens_to(16);
    table.print_as(format)
}

pub(super) fn short(snapshot: &str) -> &str {
    snapshot.get(..SHORT).unwrap_or(snapshot)
}
