//! `skep volume inspect`: Docker's description of a volume, and on a manager all its copies.

use anyhow::Result;
use serde_json::{Value, json};
use skep_client::Client;
use skep_client::system::ObjectKind;
use skep_model::volume::{SwarmVolume, VolumeCopy, VolumeState};

use crate::ui::backups::{copy_age, volumes_of_swarm};
use crate::ui::batch::Outcomes;

pub(super) async fn run(client: &Client, names: &[String], format: Option<&str>) -> Result<()> {
    let known = volumes_of_swarm(client).await.unwrap_or_default();
    Outcomes::read(names, async |name| describe(client, &known, name).await).await.print(format)
}

async fn describe(client: &Client, known: &[SwarmVolume], name: &str) -> Result<Value> {
    let read = async |name: &str| client.system().inspect(ObjectKind::Volume, name, false).await;
    let is_meant = |volume: &&SwarmVolume| volume.name == name || format!("{}/{}", volume.node, volume.name) == name;
    let Some(followed) = known.iter().filter(is_meant).find(|volume| has_catalogue(volume)) else {
        return Ok(read(name).await?);
    };
    // As with Docker, a plain name means a volume of this node if there is one.
    let mut described = match read(name).await {
        Ok(described) => described,
        Err(_) if followed.needs_recovery || followed.name.contains(':') => json!({ "Name": followed.name }),
        Err(error) if !error.is_not_found() => return Err(error.into()),
        Err(_) => read(&format!("{}/{}", followed.node_id, followed.name)).await?,
    };
    described["Copies"] = followed.copies.iter().map(with_age).collect();
    Ok(described)
}

fn has_catalogue(volume: &SwarmVolume) -> bool {
    !volume.copies.is_empty() || volume.state == VolumeState::Missing
}

fn with_age(copy: &VolumeCopy) -> Value {
    let mut described = json!(copy);
    described["Age"] = copy_age(copy).into();
    described
}
