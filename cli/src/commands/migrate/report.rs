//! `skep migrate --check`: what carries over, and what will be different.

use std::collections::BTreeMap;

use anyhow::Result;
use serde::de::IgnoredAny;
use skep_migrate::engine::Engine;
use skep_migrate::swarm::{Note, NoteKind, ObjectCounts};

use super::swarm::DockerSwarm;
use crate::binary::Binary;
use crate::ui::output::line;

/// Settings of Docker's engine.
const SETTINGS: &str = "/etc/docker/daemon.json";
/// Network drivers of Skep.
const DRIVERS: [&str; 3] = ["bridge", "macvlan", "ipvlan"];

/// Prints the report.
pub(super) fn print(binary: &dyn Binary, engine: Option<&Engine>, swarm: Option<&DockerSwarm>) -> Result<()> {
    let mut notes = Vec::new();
    line("CARRIES OVER")?;
    if let Some(swarm) = swarm {
        let ObjectCounts { services, networks, configs, secrets } = swarm.store.counts();
        line(format!("  swarm: {services} services, {networks} networks, {configs} configs, {secrets} secrets"))?;
        line("         with ids, labels, join tokens, and the labels and ids of nodes")?;
        notes.extend(swarm.import.notes.iter().cloned());
        notes.extend(swarm.refused(binary)?.into_iter().map(|refused| Note {
            kind: NoteKind::Missing,
            object: format!("{} {}", refused.kind, refused.name),
            text: refused.reason,
        }));
    }
    if let Some(engine) = engine {
        of_machine(engine, &mut notes)?;
    }
    section("BEHAVES DIFFERENTLY", &notes, NoteKind::Differs)?;
    section("HAS NO COUNTERPART", &notes, NoteKind::Missing)?;
    line("\nNothing was changed.")
}

fn section(title: &str, notes: &[Note], kind: NoteKind) -> Result<()> {
    line(format!("\n{title}"))?;
    let mut found = notes.iter().filter(|note| note.kind == kind).peekable();
    if found.peek().is_none() {
        return line("  nothing");
    }
    found.try_for_each(|note| line(format!("  {}: {}", note.object, note.text.replace('\n', "\n    "))))
}

fn of_machine(engine: &Engine, notes: &mut Vec<Note>) -> Result<()> {
    let mut differs = |object: &str, text: String| {
        notes.push(Note { kind: NoteKind::Differs, object: object.to_owned(), text });
    };
    let containers: Vec<_> = engine.containers()?.into_iter().filter(|container| !container.is_task).collect();
    if !containers.is_empty() {
        let text = "created again with the same settings; what they wrote outside of volumes stays at Docker (`docker commit` keeps it)";
        differs("containers", text.to_owned());
    }
    differs("tasks", "new containers; logs and the history of tasks stay at Docker".to_owned());
    if let Ok(settings) = std::fs::read(SETTINGS)
        && let Ok(settings) = serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(&settings)
        && !settings.is_empty()
    {
        let names: Vec<&str> = settings.keys().map(String::as_str).collect();
        let text = format!("not read by Skep; put these settings into /etc/skep/skep.toml: {}", names.join(", "));
        differs(SETTINGS, text);
    }
    if engine.has_unknown_image_store() {
        differs("images", super::engine::UNKNOWN_IMAGE_STORE.to_owned());
    }
    let mut missing = |object: String, text: String| notes.push(Note { kind: NoteKind::Missing, object, text });
    let volumes = engine.volumes()?;
    for volume in volumes.iter().filter(|volume| !volume.is_local()) {
        missing(format!("volume {}", volume.name), format!("driver {}", volume.driver));
    }
    let networks: Vec<_> = engine.networks()?.into_iter().filter(|network| !network.is_predefined()).collect();
    for network in networks.iter().filter(|network| !DRIVERS.contains(&network.driver.as_str())) {
        missing(format!("network {}", network.name), format!("driver {}", network.driver));
    }
    for plugin in engine.plugins()? {
        missing(format!("plugin {plugin}"), "Skep has no plugins".to_owned());
    }
    let images = super::engine::used_images(engine)?;
    let stored = engine.stored_images()?;
    let damaged = images.iter().filter_map(|image| image.as_ref().err());
    for error in damaged.chain(stored.iter().filter_map(|image| image.as_ref().err())) {
        missing("image".to_owned(), error.to_string());
    }
    let local = volumes.iter().filter(|volume| volume.is_local()).count();
    let readable =
        images.iter().filter(|image| image.is_ok()).count() + stored.iter().filter(|image| image.is_ok()).count();
    line(format!(
        "  this machine: {readable} images, {local} volumes, {} networks, {} containers",
        networks.len(),
        containers.len()
    ))
}
