//! `skep volume ls`.

use anyhow::Result;
use serde_json::{Value, json};
use skep_client::{Client, Filters};
use skep_common::labels;
use skep_model::conditions::SubjectKind;
use skep_model::volume::{SwarmVolume, Volume, VolumeState};

use super::backup;
use crate::ui::backups::volumes_of_swarm;
use crate::ui::human;
use crate::ui::output::{ListArgs, warning};
use crate::ui::style::Tone;
use crate::ui::table::{HealthColumn, Table};

/// A volume as its node describes it, as the managers know it, or both.
struct VolumeRow<'a> {
    name: String,
    local: Option<&'a Volume>,
    known: Option<&'a SwarmVolume>,
}

impl VolumeRow<'_> {
    fn node(&self) -> Option<&str> {
        let labelled = || self.local?.labels.as_ref()?.get(labels::NODE.name).map(String::as_str);
        self.known.map(|known| known.node.as_str()).or_else(labelled)
    }

    fn standby(&self) -> Option<String> {
        let standby = self.known?.standby.as_ref()?;
        Some(match &standby.content_at {
            _ if standby.node.is_empty() => "none".to_owned(),
            _ if standby.current => format!("{}: under 5 s old", standby.node),
            Some(time) => format!("{}: {}", standby.node, human::ago(time)),
            None => format!("{}: not complete", standby.node),
        })
    }

    fn last_backup(&self) -> Option<String> {
        // The node does not know of a backup of the swarm that has not reached it.
        let has_failed = self.known.is_some_and(|known| known.last_backup_failed);
        match self.local.and_then(|volume| volume.status.as_ref()).filter(|_| !has_failed) {
            Some(status) => Some(backup::summary(&status.backup)),
            None => self
                .known
                .filter(|known| known.has_backup_plan || known.last_backup.is_some() || known.last_backup_failed)
                .map(|known| backup::age(known.last_backup.as_deref(), known.last_backup_failed)),
        }
    }
}

/// Lists volumes. Scripts get Docker's rows and columns, unless they ask for more; a terminal gets those of the swarm.
pub(super) async fn run(client: &Client, args: &ListArgs, all: bool) -> Result<()> {
    let filters = Filters::parse(&args.filters)?;
    let list = client.volumes().list(&if all { filters.with("scope", "swarm") } else { filters }).await?;
    let is_table = !args.quiet && args.format.is_none();
    let shows_swarm = is_table && (all || args.is_for_terminal());
    let asks_for_field = |format: &String| SWARM_FIELDS.iter().any(|field| format.contains(field));
    let known = match shows_swarm || args.format.as_ref().is_some_and(asks_for_field) {
        true => volumes_of_swarm(client).await,
        false => Some(Vec::new()),
    };
    if all && known.is_none() {
        warning("the managers are unreachable: the list lacks states, sizes, users, and missing volumes");
    }
    let known = known.unwrap_or_default();
    let mut rows = rows(&list.volumes, &known, shows_swarm && args.filters.is_empty());
    if shows_swarm && !all && args.filters.is_empty() {
        rows.retain(|row| row.known.is_none_or(|known| known.copy_of.is_none()));
    }
    let shows_swarm = shows_swarm && !known.is_empty();
    // Docker has no such column, so it is shown only if it has a value.
    let has_backups = rows.iter().any(|row| row.last_backup().is_some());
    let health = if shows_swarm { HealthColumn::read(client, args).await } else { None };
    let mut table = Table::new(&rows);
    table.column("Driver", "DRIVER", |row| row.local.map_or("local", |volume| &volume.driver)).low_priority();
    table.column("Name", "VOLUME NAME", |row| &row.name).key().essential().shortens_to(32);
    table.column("Mountpoint", "MOUNTPOINT", |row| row.local.map(|volume| &volume.mountpoint)).hidden();
    table.column("Scope", "SCOPE", |row| row.local.map(|volume| &volume.scope)).hidden();
    table.labels(|row| row.local?.labels.as_ref());
    // `--format json` keeps its fields.
    if args.format.as_deref() != Some("json") {
        table.column("Node", "NODE", VolumeRow::node).shown_if(shows_swarm).shortens_to(12);
        let state = table.column("State", "STATE", |row| row.known.map(|known| state_of(known, health.as_ref())));
        state.shown_if(shows_swarm).essential().tone(state_tone);
        let size = |row: &VolumeRow<'_>| Some(human::decimal_size(row.known?.size? as f64));
        table.column("Size", "SIZE", size).shown_if(shows_swarm);
        let users = |row: &VolumeRow<'_>| row.known.map(|known| known.services.join(", "));
        table.column("Users", "USED BY", users).shown_if(shows_swarm).shortens_to(16);
        table.column("Standby", "STANDBY", VolumeRow::standby).shown_if(rows.iter().any(|row| row.standby().is_some()));
    }
    let backup = table.column("Backup", "LAST BACKUP", VolumeRow::last_backup);
    backup.shown_if(has_backups || shows_swarm).tone(backup::summary_tone);
    table.print(args)
}

/// The fields for which a manager is asked.
const SWARM_FIELDS: [&str; 5] = [".Standby", ".Node", ".State", ".Size", ".Users"];

/// Joins both lists. `with_others`: volumes that only the managers know get a row, too.
fn rows<'a>(listed: &'a [Volume], known: &'a [SwarmVolume], with_others: bool) -> Vec<VolumeRow<'a>> {
    let is_same = |volume: &Volume, known: &SwarmVolume| match volume.name.split_once('/') {
        // A node can have a new volume beside its copy from before a move.
        _ if known.state == VolumeState::Retained => false,
        Some((node, name)) => name == known.name && (node == known.node || node == known.node_id),
        None => known.is_here && volume.name == known.name,
    };
    let row = |volume: &'a Volume| VolumeRow {
        name: volume.name.clone(),
        local: Some(volume),
        known: known.iter().find(|known| is_same(volume, known)),
    };
    let mut rows: Vec<VolumeRow<'a>> = listed.iter().map(row).collect();
    let others = known.iter().filter(|known| with_others && !listed.iter().any(|volume| is_same(volume, known)));
    rows.extend(others.map(|known| {
        // These are the names that `volume rm` takes.
        let has_no_files = known.state == VolumeState::Missing || known.name.contains(':');
        let name = if (known.is_here && known.state != VolumeState::Retained) || has_no_files {
            known.name.clone()
        } else {
            format!("{}/{}", known.node, known.name)
        };
        VolumeRow { name, local: None, known: Some(known) }
    }));
    rows
}

/// The state of a volume. One that is ready has its worst condition instead.
fn state_of(volume: &SwarmVolume, health: Option<&HealthColumn>) -> Value {
    if volume.state == VolumeState::Retained {
        // The API has an older name for this state.
        return Value::from("retained");
    }
    let health = health.filter(|_| volume.state == VolumeState::Ready);
    let worst = health.and_then(|health| HealthColumn::worst(health.conditions(SubjectKind::Volume, &volume.name)));
    worst.map_or_else(|| json!(volume.state), Value::from)
}

fn state_tone(state: &str) -> Tone {
    match state {
        "missing" => Tone::Bad,
        "ready" | "local" => Tone::Good,
        _ => Tone::Warning,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_of_nodes_and_of_the_swarm_are_joined() {
        let listed = ["data", "n2/data"].map(|name| Volume { name: name.into(), ..Volume::default() });
        let known = [
            ("data", "n1", VolumeState::Copy),
            ("data", "n2", VolumeState::Ready),
            ("db", "n3", VolumeState::Ready),
            ("lost", "n4", VolumeState::Missing),
        ];
        let known = known.map(|(name, node, state)| SwarmVolume {
            name: name.into(),
            node: node.into(),
            is_here: node == "n1",
            state,
            ..SwarmVolume::default()
        });
        let shown = |with_others| -> Vec<String> {
            let rows = rows(&listed, &known, with_others);
            rows.iter().map(|row| format!("{} {}", row.name, row.node().unwrap_or_default())).collect()
        };
        assert_eq!(shown(false), ["data n1", "n2/data n2"]);
        assert_eq!(shown(true), ["data n1", "n2/data n2", "n3/db n3", "lost n4"]);
    }
}
