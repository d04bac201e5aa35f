//! Validates the mounts, secrets and configs of a container. Each needs a different path, which the runtime does not
//! use itself.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use skep_common::container::{MAX_FILES, is_mount_target, is_subpath, normalize};
use skep_proto::v1::{ConfigReference, ContainerSpec, FileTarget, Mount, MountType, ObjectKind, SecretReference};
use skep_state::State;

use super::error::{Error, invalid};

const MOUNTS: &str = "TaskTemplate.ContainerSpec.Mounts";
/// Base directories for relative targets of secrets and configs.
const SECRETS: &str = "/run/secrets";
const CONFIGS: &str = "/";
/// Maximum size of all secrets and configs of a container. Workers keep them in memory, and receive them in each new
/// session.
const MAX_FILES_SIZE: usize = 16 << 20;
/// Maximum length of a path in the kernel.
const MAX_PATH: usize = 4095;

/// Validates mounts, secrets and configs, and replaces names of secrets and configs by ids.
pub(super) fn check(state: &State, container: &mut ContainerSpec) -> Result<(), Error> {
    let mut paths = UsedPaths::default();
    for mount in &container.mounts {
        paths.add(MOUNTS, &mount.target, "/")?;
        check_mount(mount)?;
    }
    if container.secrets.len() + container.configs.len() > MAX_FILES {
        let why = format!("a container can have at most {MAX_FILES} secrets and configs");
        return Err(invalid("TaskTemplate.ContainerSpec.Secrets", why));
    }
    for secret in &mut container.secrets {
        resolve(state, secret, &mut paths)?;
    }
    for config in &mut container.configs {
        resolve(state, config, &mut paths)?;
    }
    check_bytes(state, container)
}

fn check_bytes(state: &State, container: &ContainerSpec) -> Result<(), Error> {
    let secrets =
        container.secrets.iter().filter_map(|secret| Some(state.secret(secret.secret_id())?.spec().data.len()));
    let configs =
        container.configs.iter().filter_map(|config| Some(state.config(config.config_id())?.spec().data.len()));
    let bytes: usize = secrets.chain(configs).sum();
    if bytes > MAX_FILES_SIZE {
        let why = format!(
            "its secrets and configs have {bytes} bytes together, the maximum is {MAX_FILES_SIZE}: put large files into the \
             image or a bind mount"
        );
        return Err(invalid("TaskTemplate.ContainerSpec.Configs", why));
    }
    Ok(())
}

fn check_mount(mount: &Mount) -> Result<(), Error> {
    let (source, target) = (mount.source.as_str(), mount.target.as_str());
    if (mount.r#type() != MountType::Volume && source.contains("{{")) || target.contains("{{") {
        let why = format!("{target}: only names of volumes can have placeholders; write the path itself");
        return Err(invalid(MOUNTS, why));
    }
    let right = match mount.r#type() {
        MountType::Bind => source.starts_with('/') && !source.contains('\0') && source.len() <= MAX_PATH,
        MountType::Tmpfs => source.is_empty(),
        MountType::Volume => is_volume_name(source),
        MountType::Image => !source.is_empty() && source.len() <= MAX_PATH,
    };
    if !right {
        let why = match mount.r#type() {
            MountType::Bind if source.is_empty() => format!("the bind mount at {target} needs a source"),
            MountType::Bind => format!("`{source}` can't be mounted at {target}: the source must be an absolute path"),
            MountType::Tmpfs => format!("the tmpfs at {target} can't have a source"),
            MountType::Volume => format!(
                "`{source}` is not a valid volume name: use 2 to 255 letters, digits and `_.-`, and begin with a \
                 letter or digit"
            ),
            MountType::Image => format!("the mount at {target} needs the name of an image as its source"),
        };
        return Err(invalid(format!("{MOUNTS}.Source"), why));
    }
    let mut subpaths =
        mount.volume.iter().map(|options| options.subpath.as_str()).chain([mount.image_subpath.as_str()]);
    if let Some(subpath) = subpaths.find(|path| !is_subpath(path)) {
        return Err(invalid(
            MOUNTS,
            format!("the subpath `{subpath}` of {target} has to be relative, and can't contain `..`"),
        ));
    }
    if mount.tmpfs_size_bytes < 0 {
        let why = format!("the size of the tmpfs at {target} can't be negative");
        return Err(invalid(format!("{MOUNTS}.TmpfsOptions.SizeBytes"), why));
    }
    if mount.tmpfs_mode > 0o7777 {
        let why = format!("invalid file mode {:o}: use 0 to 7777", mount.tmpfs_mode);
        return Err(invalid(format!("{MOUNTS}.TmpfsOptions.Mode"), why));
    }
    if mount.r#type() != MountType::Tmpfs && (mount.tmpfs_size_bytes != 0 || mount.tmpfs_mode != 0) {
        let why = format!("{target} is not a tmpfs: remove size and mode, or use type=tmpfs");
        return Err(invalid(format!("{MOUNTS}.TmpfsOptions"), why));
    }
    match mount.propagation.as_str() {
        "" | "private" | "rprivate" | "slave" | "rslave" | "shared" | "rshared"
            if mount.r#type() == MountType::Bind || mount.propagation.is_empty() =>
        {
            Ok(())
        }
        propagation if mount.r#type() == MountType::Bind => {
            let why =
                format!("invalid propagation `{propagation}`: use private, slave or shared, with or without an r");
            Err(invalid(format!("{MOUNTS}.BindOptions.Propagation"), why))
        }
        _ => {
            let why = format!("{target} is not a bind mount: remove the propagation");
            Err(invalid(format!("{MOUNTS}.BindOptions.Propagation"), why))
        }
    }
}

/// Whether this is a valid name of a volume. It can contain placeholders: `data-{{.Task.Slot}}`.
fn is_volume_name(name: &str) -> bool {
    let plain = name.replace("{{", "").replace("}}", "").replace(' ', "");
    let valid = |character: char| character.is_ascii_alphanumeric() || "_.-".contains(character);
    // An anonymous volume has no name.
    matches!(name.len(), 0 | 2..=255) && plain.chars().all(valid) && !name.starts_with(['.', '-', '_'])
}

/// The paths in use, with the field that uses them.
#[derive(Default)]
struct UsedPaths(BTreeMap<PathBuf, &'static str>);

impl UsedPaths {
    /// Adds a path. Fails if it is not valid or already in use. `base`: the directory for relative paths.
    fn add(&mut self, field: &'static str, target: &str, base: &str) -> Result<(), Error> {
        let absolute = Path::new(base).join(target);
        if field == MOUNTS && !target.starts_with('/') {
            return Err(invalid(field, format!("target `{target}` has to be an absolute path")));
        }
        let normal = normalize(&absolute).filter(|_| absolute.as_os_str().len() <= MAX_PATH && !target.contains('\0'));
        let path = normal.ok_or_else(|| invalid(field, format!("invalid target `{target}`")))?;
        if !is_mount_target(&path) {
            let why = format!("target `{target}` is / or in /proc, which each container has already");
            return Err(invalid(field, format!("{why}: choose another path")));
        }
        if field != MOUNTS && (path == Path::new("/dev") || path.starts_with("/sys") || path.starts_with("/proc")) {
            let why = format!(
                "target `{target}` is /dev, or in /sys or /proc, where no files can be created: choose another path"
            );
            return Err(invalid(field, why));
        }
        match self.0.insert(path, field) {
            None => Ok(()),
            Some(other) if other == field => Err(invalid(field, format!("the target {target} is used twice"))),
            Some(other) => Err(invalid(field, format!("the target {target} is used by one of {other} already"))),
        }
    }
}

/// A reference to a secret or config.
trait Reference {
    const KIND: ObjectKind;
    const FIELD: &'static str;
    const BASE: &'static str;

    /// Id, name and target. Missing values are completed.
    fn parts(&mut self) -> (&mut String, &mut String, &mut Option<FileTarget>);

    /// The id and the name of the object.
    fn find(state: &State, reference: &str) -> Option<(String, String)>;
}

impl Reference for SecretReference {
    const KIND: ObjectKind = ObjectKind::Secret;
    const FIELD: &'static str = "TaskTemplate.ContainerSpec.Secrets";
    const BASE: &'static str = SECRETS;

    fn parts(&mut self) -> (&mut String, &mut String, &mut Option<FileTarget>) {
        (&mut self.secret_id, &mut self.secret_name, &mut self.file)
    }

    fn find(state: &State, reference: &str) -> Option<(String, String)> {
        let secret = state.find_secret(reference).ok()?;
        Some((secret.id.clone(), secret.spec().annotations().name_of_versions().to_owned()))
    }
}

impl Reference for ConfigReference {
    const KIND: ObjectKind = ObjectKind::Config;
    const FIELD: &'static str = "TaskTemplate.ContainerSpec.Configs";
    const BASE: &'static str = CONFIGS;

    fn parts(&mut self) -> (&mut String, &mut String, &mut Option<FileTarget>) {
        (&mut self.config_id, &mut self.config_name, &mut self.file)
    }

    fn find(state: &State, reference: &str) -> Option<(String, String)> {
        let config = state.find_config(reference).ok()?;
        Some((config.id.clone(), config.spec().annotations().name_of_versions().to_owned()))
    }
}

/// Completes a reference. Fails if the object does not exist or its path is in use.
fn resolve<R: Reference>(state: &State, reference: &mut R, paths: &mut UsedPaths) -> Result<(), Error> {
    let (id, name, file) = reference.parts();
    let wanted = if id.is_empty() { &*name } else { &*id };
    let shown = if id.is_empty() || name.is_empty() { wanted.clone() } else { format!("{name} ({id})") };
    let missing = || Error::NotFound { field: R::FIELD.into(), what: format!("{} {shown}", R::KIND.word()) };
    let (found_id, found_name) = R::find(state, wanted).ok_or_else(missing)?;
    let file = file.get_or_insert_default();
    if file.name.is_empty() {
        file.name.clone_from(&found_name);
    }
    check_target(R::FIELD, file)?;
    paths.add(R::FIELD, &file.name, R::BASE)?;
    (*id, *name) = (found_id, found_name);
    Ok(())
}

fn check_target(field: &'static str, file: &FileTarget) -> Result<(), Error> {
    // The path may lead out of the base directory, as in Docker: it is made absolute in the container's own file
    // system.
    if ["", ".", ".."].contains(&file.name.rsplit('/').next().unwrap_or_default()) {
        return Err(invalid(format!("{field}.File.Name"), format!("target `{}` is not the path of a file", file.name)));
    }
    for (part, id) in [("UID", &file.uid), ("GID", &file.gid)] {
        if !id.is_empty() && id.parse::<i32>().map_or(true, |number| number < 0) {
            let why = format!("invalid id `{id}`: use 0 to {}", i32::MAX);
            return Err(invalid(format!("{field}.File.{part}"), why));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_valid_and_unique() {
        let mut paths = UsedPaths::default();
        assert_eq!(paths.add(MOUNTS, "/a/b", "/"), Ok(()));
        assert_eq!(paths.add("s", "x", SECRETS), Ok(()));
        assert_eq!(paths.add("c", "x", CONFIGS), Ok(()));
        for (field, target, base) in [
            (MOUNTS, "/a/./b", "/"),
            (MOUNTS, "relative", "/"),
            (MOUNTS, "/run/secrets/x", "/"),
            ("c", "/run/secrets/x", CONFIGS),
            ("c", "x", "/"),
            ("c", "../../x", SECRETS),
            ("s", "../../../dev", SECRETS),
            (MOUNTS, "/", "/"),
            (MOUNTS, "/proc/1", "/"),
            (MOUNTS, "/x/../proc/self", "/"),
            ("c", "sys", CONFIGS),
            (MOUNTS, "/a\0", "/"),
        ] {
            assert!(paths.add(field, target, base).is_err(), "{target:?}");
        }
        for target in ["/dev/shm/x", "/sys", "/proc/cpuinfo"] {
            assert_eq!(paths.add(MOUNTS, target, "/"), Ok(()), "{target}");
        }
    }

    #[test]
    fn targets_of_files() {
        let target = |name: &str, uid: &str, mode| {
            let file = FileTarget { name: name.into(), uid: uid.into(), gid: String::new(), mode };
            check_target("x", &file)
        };
        for (name, uid, mode) in [("a", "", 0), ("a..b", "0", 0o444), ("/etc/x", "1000", u32::MAX), ("../a", "", 0)] {
            assert_eq!(target(name, uid, mode), Ok(()), "{name}");
        }
        for (name, uid, mode) in [
            ("..", "", 0),
            ("a/..", "", 0),
            ("a/.", "", 0),
            ("/", "", 0),
            ("a/", "", 0),
            ("a", "root", 0),
            ("a", "-1", 0),
        ] {
            assert!(target(name, uid, mode).is_err(), "{name} {uid} {mode:o}");
        }
    }
}
