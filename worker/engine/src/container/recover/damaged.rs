//! Recovers users' containers whose record and its copy are both damaged. Their addresses, ports and restart policy are
//! unknown, so they are stopped. They stay listed, so that users can save their files and logs, and their volumes stay
//! in use.

use std::path::Path;
use std::time::{Duration, SystemTime};

use skep_proto::time::{timestamp_ns, unix_ns};
use skep_proto::v1::{ContainerSpec, LocalContainer, LocalNetworkMode, Mount, MountType};
use skep_runtime::Record;

use crate::container::Containers;
use crate::container::spec::{IMAGE_LABEL, label};
use crate::volumes;

/// How long such a container may take to stop.
const GRACE: Duration = Duration::from_secs(10);

impl Containers {
    /// Stops the containers with damaged records, and registers them with the data that the runtime has.
    pub(crate) async fn restore_lost(&self) {
        let lost = std::mem::take(&mut *self.0.lost.lock());
        for id in lost {
            match self.0.runtime.stop(&id, GRACE).await {
                Ok(_) | Err(skep_runtime::Error::NotFound(_)) => {}
                Err(error) => {
                    tracing::error!(container.id = id, %error, "failed to stop a container whose metadata was lost")
                }
            }
            let made = self.0.runtime.inspect(&id).await.ok();
            let record = rebuilt(&id, made, |path| self.0.volumes.at(path));
            let mounts = record.spec.as_ref().map_or(&[][..], |spec| &spec.mounts);
            self.0.volumes.register_use(&id, volumes::names_of(mounts));
            match self.register(record) {
                Ok(entry) => tracing::error!(
                    container.id = id,
                    container.name = entry.record().name,
                    "stopped the container because its metadata was damaged; copy out its files, and create it again"
                ),
                Err(error) => tracing::error!(
                    container.id = id, %error,
                    "failed to recover a container whose metadata was damaged"
                ),
            }
        }
    }
}

/// Rebuilds a record from the runtime's data. `volume` finds the volume of a directory. Pure.
fn rebuilt(id: &str, made: Option<Record>, volume: impl Fn(&Path) -> Option<String>) -> LocalContainer {
    let network_mode = LocalNetworkMode::None.into();
    let Some(made) = made else {
        return LocalContainer {
            id: id.to_owned(),
            created_ns: unix_ns(SystemTime::now()),
            spec: Some(ContainerSpec::default()),
            network_mode,
            ..LocalContainer::default()
        };
    };
    let image = label(&made.labels, IMAGE_LABEL).unwrap_or_default().to_owned();
    let mount = |mount: &skep_runtime::Mount| match mount {
        skep_runtime::Mount::Bind { source, target, read_only, .. } => Some(Mount {
            r#type: MountType::Volume.into(),
            source: volume(source)?,
            target: target.to_string_lossy().into_owned(),
            read_only: *read_only,
            ..Mount::default()
        }),
        skep_runtime::Mount::Tmpfs { .. } => None,
    };
    LocalContainer {
        id: id.to_owned(),
        created_ns: timestamp_ns(made.created_at),
        image_id: image.clone(),
        spec: Some(ContainerSpec {
            image,
            mounts: made.spec.filesystem.mounts.iter().filter_map(mount).collect(),
            ..ContainerSpec::default()
        }),
        command: made.spec.process.args,
        network_mode,
        ..LocalContainer::default()
    }
}
