//! Names the anonymous volumes of a stack in its plan. Compose gives such a volume to the next container, and a swarm
//! can't: a database whose volume is missing, or is mounted at the wrong path, would lose its data with each update.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use skep_image::ImageConfig;
use skep_proto::v1::{Mount, MountType, ServiceSpec};

use crate::backends::ImageResolver;

/// The most paths in a note, and the most characters of each. They come from an image.
const MAX_PATHS: usize = 5;
const MAX_PATH_LENGTH: usize = 200;

/// The note for a service, if it has anonymous volumes. `image`: the configuration of its image, if that was read.
pub(super) async fn note(
    resolver: &dyn ImageResolver,
    spec: &ServiceSpec,
    image: Option<ImageConfig>,
) -> Option<String> {
    let container = spec.task().container();
    let image = if image.is_some() { image } else { resolver.config(container).await };
    let paths = paths(&container.mounts, &image.unwrap_or_default().volumes);
    let shown = |path: &PathBuf| skep_common::text::line(&path.to_string_lossy(), MAX_PATH_LENGTH);
    let (name, paths) = (&spec.annotations().name, paths.iter().take(MAX_PATHS).map(shown).collect::<Vec<_>>());
    (!paths.is_empty()).then(|| {
        format!(
            "service {name}: each new task starts with an empty volume at {}; to keep data there, mount a named volume",
            paths.join(", ")
        )
    })
}

/// Where a container has anonymous volumes. `of_image`: the paths of the image's `VOLUME`.
fn paths(mounts: &[Mount], of_image: &BTreeSet<String>) -> BTreeSet<PathBuf> {
    let mut paths: BTreeSet<PathBuf> = of_image.iter().map(|path| Path::new("/").join(path)).collect();
    for mount in mounts {
        if mount.r#type() == MountType::Volume && mount.source.is_empty() {
            paths.insert(mount.target.clone().into());
        } else {
            paths.remove(Path::new(&mount.target));
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_at_the_same_path_replaces_the_volume_of_an_image() {
        let of_image = BTreeSet::from(["/db/data/".to_owned()]);
        for (kind, source, target, expected) in [
            (MountType::Volume, "db", "/db/data", &[][..]),
            (MountType::Tmpfs, "", "/db/data", &[]),
            (MountType::Volume, "db", "/db", &["/db/data"]),
            (MountType::Volume, "", "/cache", &["/cache", "/db/data"]),
        ] {
            let mount = Mount { r#type: kind.into(), source: source.into(), target: target.into(), ..Mount::default() };
            assert_eq!(paths(&[mount], &of_image), expected.iter().map(PathBuf::from).collect(), "{target}");
        }
    }
}
