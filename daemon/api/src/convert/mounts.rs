//! Mounts in create requests of containers: `--volume`, `--tmpfs` and `--mount`. Pure.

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

/// Parses a bind, `source:target[:options]`. A source without a slash is the name of a volume.
fn bind_in(bind: &str, driver: &str) -> Result<v1::Mount, Error> {
    const FIELD: &str = "HostConfig.Binds";
    let mut parts = bind.split(':');
    let (source, target, options) = match (parts.next(), parts.next(), parts.next(), parts.next()) {
        // An anonymous volume.
        (Some(target), None, ..) => ("", target, ""),
        (Some(source), Some(target), options, None) => (source, target, options.unwrap_or_default()),
        _ => return Err(Error::value(FIELD, format!("invalid mount {bind:?}: write source:target[:ro]"))),
    };
    if !target.starts_with('/') {
        return Err(Error::value(FIELD, format!("invalid mount path {target:?}: it must be absolute")));
    }
    let mut mount = v1::Mount { source: source.to_owned(), target: target.to_owned(), ..v1::Mount::default() };
    let mut volume = v1::VolumeOptions::default();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" => mount.read_only = true,
            "nocopy" => volume.no_copy = true,
            "private" | "rprivate" | "slave" | "rslave" | "shared" | "rshared" => {
                option.clone_into(&mut mount.propagation)
            }
            "z" | "Z" => option.clone_into(&mut mount.relabel),
            // Consistency modes are for Docker Desktop.
            "rw" | "consistent" | "cached" | "delegated" => {}
            _ => return Err(Error::Refused(format!("invalid mode: {options}"))),
        }
    }
    let has = |wanted: &str| options.split(',').any(|option| option == wanted);
    if has("ro") && has("rw") {
        return Err(Error::Refused(format!("invalid mode: {options}")));
    }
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
    one.trim_end_matches('/') == other.trim_end_matches('/')
}
