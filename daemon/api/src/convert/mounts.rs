//! Mounts in create requests of containers: `--volume`, `--tmpfs` and `--mount`. Pure.

use std::path::Path;

use bollard_stubs::models;
use skep_common::container::{TmpfsOption, tmpfs_option};
use skep_proto::v1;

use super::{Error, container_spec};

/// All mounts of a request.
pub(super) fn mounts_in(
    body: &mut models::ContainerCreateBody,
    host: &mut models::HostConfig,
) -> Result<Vec<v1::Mount>, Error> {
    let (binds, driver) = (host.binds.take().unwrap_or_default(), host.volume_driver.take().unwrap_or_default());
    let mut mounts: Vec<v1::Mount> = binds.iter().map(|bind| bind_in(bind, &driver)).collect::<Result<_, _>>()?;
    for mount in host.mounts.take().unwrap_or_default() {
        if mount.bind_options.as_ref().is_some_and(|options| options.non_recursive == Some(true)) {
            return Err(Error::unsupported("HostConfig.Mounts.BindOptions.NonRecursive", true));
        }
        mounts.push(container_spec::mount_in(mount)?);
    }
    for (target, options) in host.tmpfs.take().unwrap_or_default() {
        mounts.push(tmpfs_in(target, &options)?);
    }
    for target in body.volumes.take().unwrap_or_default() {
        if !mounts.iter().any(|mount| same_path(&mount.target, &target)) {
            mounts.push(v1::Mount { r#type: v1::MountType::Volume.into(), target, ..v1::Mount::default() });
        }
    }
    Ok(mounts)
}

/// The options after the last colon of `--volume` and `--volumes-from`.
struct BindMode<'a> {
    read_only: bool,
    no_copy: bool,
    propagation: &'a str,
    relabel: &'a str,
}

impl<'a> BindMode<'a> {
    /// Accepts at most one option of each kind.
    fn parse(options: &'a str) -> Result<Self, Error> {
        let [mut access, mut copy, mut propagation, mut relabel, mut consistency] = [""; 5];
        for option in options.split(',').filter(|_| !options.is_empty()) {
            let kind = match option {
                "ro" | "rw" => &mut access,
                "nocopy" => &mut copy,
                "private" | "rprivate" | "slave" | "rslave" | "shared" | "rshared" => &mut propagation,
                "z" | "Z" => &mut relabel,
                // They are for Docker Desktop.
                "consistent" | "cached" | "delegated" => &mut consistency,
                _ => return Err(invalid_mode(options)),
            };
            if !std::mem::replace(kind, option).is_empty() {
                return Err(invalid_mode(options));
            }
        }
        Ok(Self { read_only: access == "ro", no_copy: !copy.is_empty(), propagation, relabel })
    }
}

fn invalid_mode(options: &str) -> Error {
    Error::Refused(format!("invalid mode: {options}"))
}

/// Parses `--volumes-from container[:options]`. Returns the container, and whether its mounts become read-only.
pub(crate) fn volumes_from_in(text: &str) -> Result<(&str, bool), Error> {
    let (container, options) = text.split_once(':').unwrap_or((text, ""));
    match BindMode::parse(options)? {
        BindMode { read_only, no_copy: false, propagation: "", .. } => Ok((container, read_only)),
        _ => Err(invalid_mode(options)),
    }
}

/// Parses a bind, `source:target[:options]`. A source without a slash is the name of a volume.
fn bind_in(bind: &str, driver: &str) -> Result<v1::Mount, Error> {
    const FIELD: &str = "HostConfig.Binds";
    let mut parts = bind.split(':');
    let (source, target, options) = match (parts.next(), parts.next(), parts.next(), parts.next()) {
        // An anonymous volume.
        (Some(target), None, ..) => ("", target, ""),
        (Some(source), Some(target), options, None) if !source.is_empty() => {
            (source, target, options.unwrap_or_default())
        }
        _ => return Err(Error::value(FIELD, format!("invalid mount {bind:?}: write source:target[:ro]"))),
    };
    if !target.starts_with('/') {
        return Err(Error::value(FIELD, format!("invalid mount path {target:?}: it must be absolute")));
    }
    let BindMode { read_only, no_copy, propagation, relabel } = BindMode::parse(options)?;
    let (propagation, relabel) = (propagation.to_owned(), relabel.to_owned());
    let misplaced = if source.starts_with('/') {
        no_copy.then_some("nocopy is for volumes")
    } else {
        (!propagation.is_empty()).then_some("a propagation is for directories of the node")
    };
    if let Some(why) = misplaced {
        return Err(Error::Refused(format!("invalid volume specification: '{bind}': {why}")));
    }
    let (source, target) = (source.to_owned(), target.to_owned());
    let mount = v1::Mount { source: source.clone(), target, read_only, propagation, relabel, ..v1::Mount::default() };
    let mut volume = v1::VolumeOptions { no_copy, ..v1::VolumeOptions::default() };
    if source.starts_with('/') {
        // Unlike `--mount`, `--volume` creates a missing host directory.
        return Ok(v1::Mount { r#type: v1::MountType::Bind.into(), create_source: true, ..mount });
    }
    if !driver.is_empty() {
        volume.driver = Some(v1::Driver { name: driver.to_owned(), ..v1::Driver::default() });
    }
    let volume = (volume != v1::VolumeOptions::default()).then_some(volume);
    Ok(v1::Mount { r#type: v1::MountType::Volume.into(), volume, ..mount })
}

fn tmpfs_in(target: String, options: &str) -> Result<v1::Mount, Error> {
    let invalid = |option: &str| Error::value("HostConfig.Tmpfs", format!("invalid option {option:?} for {target}"));
    let mut mount = v1::Mount { r#type: v1::MountType::Tmpfs.into(), ..v1::Mount::default() };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match tmpfs_option(option).ok_or_else(|| invalid(option))? {
            TmpfsOption::Parameter("size", size) if !size.ends_with('%') => {
                let bytes = skep_common::units::size(size).and_then(|bytes| i64::try_from(bytes).ok());
                mount.tmpfs_size_bytes = bytes.ok_or_else(|| invalid(option))?;
            }
            TmpfsOption::Parameter("mode", mode) => {
                mount.tmpfs_mode = u32::from_str_radix(mode, 8).map_err(|_| invalid(option))?;
            }
            TmpfsOption::ReadOnly(on) => mount.read_only = on,
            TmpfsOption::Exec(on) => mount.tmpfs_exec = on,
            TmpfsOption::Parameter(..) | TmpfsOption::Suid(_) | TmpfsOption::Dev(_) | TmpfsOption::AccessTime(_) => {
                mount.tmpfs_options.push(option.to_owned());
            }
            TmpfsOption::Ignored => {}
        }
    }
    Ok(v1::Mount { target, ..mount })
}

/// Whether two mounts have the same path in a container.
pub(crate) fn same_path(one: &str, other: &str) -> bool {
    Path::new(one) == Path::new(other)
}
