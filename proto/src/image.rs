//! The digests and names of a container's images.

use crate::v1::{ContainerSpec, ImageName, Mount, MountType, NamedImage};

const DIGEST: &str = "@sha256:";

/// The image without files, which each node makes itself. Registries reserve this name.
pub const SCRATCH: &str = "scratch";

/// The digest in the image's name, or else the one that was resolved when the specification was validated.
pub fn digest(spec: &ContainerSpec) -> Option<&str> {
    match spec.image.find(DIGEST) {
        Some(at) => Some(&spec.image[at + 1..]),
        None => Some(spec.image_digest.as_str()).filter(|digest| !digest.is_empty()),
    }
}

/// Replaces the [`digest`], in the name if that has one.
pub fn set_digest(spec: &mut ContainerSpec, digest: &str) {
    match spec.image.find(DIGEST) {
        Some(at) => spec.image.replace_range(at + 1.., digest),
        None => digest.clone_into(&mut spec.image_digest),
    }
}

/// The image's name with its digest, if there is one.
pub fn pinned(spec: &ContainerSpec) -> String {
    with_digest(&spec.image, &spec.image_digest)
}

/// The name of a mounted image with its digest, if there is one.
pub fn pinned_source(mount: &Mount) -> String {
    with_digest(&mount.source, &mount.image_digest)
}

fn with_digest(name: &str, digest: &str) -> String {
    if digest.is_empty() || name.contains(DIGEST) { name.to_owned() } else { format!("{name}@{digest}") }
}

/// The image of a container and the images that it mounts, each with only the fields that a node needs to get it.
pub fn all(spec: &ContainerSpec) -> Vec<ContainerSpec> {
    let image = |image: &str, digest: &str| ContainerSpec {
        image: image.to_owned(),
        image_digest: digest.to_owned(),
        registry_auth: spec.registry_auth.clone(),
        ..ContainerSpec::default()
    };
    let mounted = spec.mounts.iter().filter(|mount| mount.r#type() == MountType::Image);
    let mounted = mounted.map(|mount| image(&mount.source, &mount.image_digest));
    std::iter::once(image(&spec.image, &spec.image_digest)).chain(mounted).collect()
}

/// A name as `docker images` shows it, with a tag and without a digest. It is the id of an [`ImageName`].
///
/// ```
/// assert_eq!(skep_proto::image::tagged_name("docker.io/library/web@sha256:1"), "web:latest");
/// assert_eq!(skep_proto::image::tagged_name("registry:5000/web:2"), "registry:5000/web:2");
/// ```
pub fn tagged_name(image: &str) -> String {
    let name = image.split_once('@').map_or(image, |(name, _)| name);
    let name = ["docker.io/", "index.docker.io/"].iter().find_map(|hub| name.strip_prefix(hub)).unwrap_or(name);
    let name = name.strip_prefix("library/").filter(|short| !short.contains('/')).unwrap_or(name);
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if has_tag { name.to_owned() } else { format!("{name}:latest") }
}

impl ImageName {
    /// The images that have or had the name, the newest first.
    pub fn images(&self) -> impl Iterator<Item = &NamedImage> {
        self.newest.iter().chain(&self.earlier)
    }

    /// Whether the name means an image that was built or loaded in the swarm, and not that of a registry.
    pub fn is_built(&self) -> bool {
        self.newest.as_ref().is_some_and(|newest| !newest.in_registry)
    }

    /// The id that `docker images` shows for one of these images.
    pub fn id_of(&self, digest: &str) -> Option<&str> {
        self.images().find(|image| image.digest == digest).map(|image| image.id.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_in_the_name_wins() {
        for (image, found, expected, pinned_to) in [
            ("web", "", None, "web"),
            ("web", "sha256:1", Some("sha256:1"), "web@sha256:1"),
            ("web:2@sha256:2", "", Some("sha256:2"), "web:2@sha256:2"),
            ("web@sha256:2", "sha256:1", Some("sha256:2"), "web@sha256:2"),
        ] {
            let spec =
                ContainerSpec { image: image.to_owned(), image_digest: found.to_owned(), ..ContainerSpec::default() };
            assert_eq!((digest(&spec), pinned(&spec).as_str()), (expected, pinned_to), "{image} {found}");
            let mount = Mount {
                r#type: MountType::Image.into(),
                source: spec.image.clone(),
                image_digest: found.to_owned(),
                ..Mount::default()
            };
            assert_eq!(pinned_source(&mount), pinned_to);
            assert_eq!(all(&ContainerSpec { mounts: vec![mount], ..ContainerSpec::default() })[1], spec);
        }
    }
}
