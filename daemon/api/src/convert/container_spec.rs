//! Converts the container specification of a task.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bollard_stubs::models;
use skep_common::container::{selinux_option, tmpfs_option};
use skep_proto::v1;

use super::{Error, map_in, some_each, some_list, some_map, some_number, some_text};

pub(super) fn from_model(model: models::TaskSpecContainerSpec) -> Result<v1::ContainerSpec, Error> {
    let image = model.image.unwrap_or_default();
    check_image(&image)?;
    check_isolation(model.isolation)?;
    Ok(v1::ContainerSpec {
        image,
        labels: map_in(model.labels),
        command: model.command.unwrap_or_default(),
        args: model.args.unwrap_or_default(),
        hostname: model.hostname.unwrap_or_default(),
        env: model.env.unwrap_or_default(),
        dir: model.dir.unwrap_or_default(),
        user: model.user.unwrap_or_default(),
        groups: model.groups.unwrap_or_default(),
        tty: model.tty.unwrap_or(false),
        open_stdin: model.open_stdin.unwrap_or(false),
        read_only: model.read_only.unwrap_or(false),
        mounts: model.mounts.unwrap_or_default().into_iter().map(mount_in).collect::<Result<_, _>>()?,
        stop_signal: model.stop_signal.unwrap_or_default(),
        stop_grace_period_ns: model.stop_grace_period,
        hosts: model.hosts.unwrap_or_default(),
        dns: model.dns_config.map(dns_in),
        secrets: model.secrets.unwrap_or_default().into_iter().map(secret_in).collect(),
        configs: model.configs.unwrap_or_default().into_iter().map(config_in).collect(),
        init: model.init,
        capability_add: model.capability_add.unwrap_or_default(),
        capability_drop: model.capability_drop.unwrap_or_default(),
        sysctls: map_in(model.sysctls),
        ulimits: model.ulimits.unwrap_or_default().into_iter().map(ulimit_in).collect(),
        oom_score_adj: model.oom_score_adj.unwrap_or(0),
        healthcheck: model.health_check.map(health_in),
        isolation: String::new(),
        privileges: model.privileges.map(privileges_in).transpose()?,
        // Not set by clients: `service_image` sets these fields.
        image_digest: String::new(),
        registry_auth: String::new(),
        ..v1::ContainerSpec::default()
    })
}

/// Checks that an image is given as a valid reference or a full image id.
pub(super) fn check_image(image: &str) -> Result<(), Error> {
    const FIELD: &str = "TaskTemplate.ContainerSpec.Image";
    if image.is_empty() {
        return Err(Error::value(FIELD, "an image reference has to be given"));
    }
    let digits = image.strip_prefix("sha256:").unwrap_or(image);
    let id = digits.len() == 64 && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    match skep_image::Reference::parse(image) {
        Err(error) if !id => Err(Error::value(FIELD, error.to_string())),
        _ => Ok(()),
    }
}

pub(super) fn to_model(spec: &v1::ContainerSpec) -> models::TaskSpecContainerSpec {
    models::TaskSpecContainerSpec {
        image: Some(spec.image.clone()),
        labels: some_map(&spec.labels),
        command: some_list(&spec.command),
        args: some_list(&spec.args),
        hostname: some_text(&spec.hostname),
        env: some_list(&spec.env),
        dir: some_text(&spec.dir),
        user: some_text(&spec.user),
        groups: some_list(&spec.groups),
        privileges: spec.privileges.as_ref().map(privileges_out),
        tty: spec.tty.then_some(true),
        open_stdin: spec.open_stdin.then_some(true),
        read_only: spec.read_only.then_some(true),
        mounts: some_each(&spec.mounts, mount_out),
        stop_signal: some_text(&spec.stop_signal),
        stop_grace_period: spec.stop_grace_period_ns,
        health_check: spec.healthcheck.as_ref().map(health_out),
        hosts: some_list(&spec.hosts),
        dns_config: spec.dns.as_ref().map(dns_out),
        secrets: some_each(&spec.secrets, secret_out),
        oom_score_adj: some_number(spec.oom_score_adj),
        configs: some_each(&spec.configs, config_out),
        isolation: Some(models::TaskSpecContainerSpecIsolationEnum::DEFAULT),
        init: spec.init,
        sysctls: some_map(&spec.sysctls),
        capability_add: some_list(&spec.capability_add),
        capability_drop: some_list(&spec.capability_drop),
        ulimits: some_each(&spec.ulimits, ulimit_out),
    }
}

/// Accepts only the default isolation. It is not stored: clients read it as `default` and send it back, and that must
/// not count as a change that replaces the tasks.
fn check_isolation(isolation: Option<models::TaskSpecContainerSpecIsolationEnum>) -> Result<(), Error> {
    use models::TaskSpecContainerSpecIsolationEnum as Isolation;
    match isolation {
        None | Some(Isolation::EMPTY | Isolation::DEFAULT) => Ok(()),
        Some(other) => Err(Error::unsupported("TaskTemplate.ContainerSpec.Isolation", other)),
    }
}

// ---- mounts -------------------------------------------------------------------------------------------------

pub(super) fn mount_in(model: models::Mount) -> Result<v1::Mount, Error> {
    const FIELD: &str = "TaskTemplate.ContainerSpec.Mounts.Type";
    let r#type = match model.typ {
        Some(models::MountType::BIND) => v1::MountType::Bind,
        Some(models::MountType::VOLUME) => v1::MountType::Volume,
        Some(models::MountType::TMPFS) => v1::MountType::Tmpfs,
        Some(models::MountType::IMAGE) => v1::MountType::Image,
        Some(other) => return Err(Error::unsupported(FIELD, other)),
        None => return Err(Error::value(FIELD, "give bind, volume, tmpfs or image")),
    };
    let target = model.target.unwrap_or_default();
    if !target.starts_with('/') {
        let message = format!("{target:?} is not an absolute path");
        return Err(Error::value("TaskTemplate.ContainerSpec.Mounts.Target", message));
    }
    let tmpfs = model.tmpfs_options.unwrap_or_default();
    let mode = u32::try_from(tmpfs.mode.unwrap_or(0)).map_err(|_| {
        Error::value("TaskTemplate.ContainerSpec.Mounts.TmpfsOptions.Mode", "give permission bits, e.g. 1777 octal")
    })?;
    let bind = model.bind_options.unwrap_or_default();
    let mut tmpfs_options: Vec<String> = tmpfs.options.iter().flatten().map(|option| option.join("=")).collect();
    if let Some(option) = tmpfs_options.iter().find(|option| tmpfs_option(option).is_none()) {
        let message = format!("invalid option {option:?} for {target}");
        return Err(Error::value("TaskTemplate.ContainerSpec.Mounts.TmpfsOptions.Options", message));
    }
    let tmpfs_exec = tmpfs_options.iter().any(|option| option == "exec");
    tmpfs_options.retain(|option| option != "exec");
    Ok(v1::Mount {
        r#type: r#type.into(),
        source: model.source.unwrap_or_default(),
        target,
        read_only: model.read_only.unwrap_or(false),
        propagation: bind.propagation.map(|propagation| propagation.to_string()).unwrap_or_default(),
        tmpfs_size_bytes: tmpfs.size_bytes.unwrap_or(0),
        tmpfs_mode: mode,
        tmpfs_exec,
        tmpfs_options,
        create_source: bind.create_mountpoint.unwrap_or(false),
        volume: model.volume_options.filter(|options| *options != Default::default()).map(volume_in),
        relabel: String::new(),
        image_subpath: model.image_options.and_then(|options| options.subpath).unwrap_or_default(),
        image_id: String::new(),
        image_digest: String::new(),
    })
}

fn volume_in(model: models::MountVolumeOptions) -> v1::VolumeOptions {
    let driver = model.driver_config.unwrap_or_default();
    let driver = v1::Driver { name: driver.name.unwrap_or_default(), options: map_in(driver.options) };
    v1::VolumeOptions {
        only_of_stack: String::new(),
        no_copy: model.no_copy.unwrap_or(false),
        subpath: model.subpath.unwrap_or_default(),
        labels: map_in(model.labels),
        driver: (driver != v1::Driver::default()).then_some(driver),
    }
}

fn volume_out(options: &v1::VolumeOptions) -> models::MountVolumeOptions {
    models::MountVolumeOptions {
        no_copy: options.no_copy.then_some(true),
        labels: some_map(&options.labels),
        driver_config: options.driver.as_ref().map(|driver| models::MountVolumeOptionsDriverConfig {
            name: some_text(&driver.name),
            options: some_map(&driver.options),
        }),
        subpath: some_text(&options.subpath),
    }
}

pub(super) fn mount_out(mount: &v1::Mount) -> models::Mount {
    let exec = mount.tmpfs_exec.then_some("exec");
    let tmpfs_options = exec.into_iter().chain(mount.tmpfs_options.iter().map(String::as_str));
    let tmpfs_options: Vec<Vec<String>> =
        tmpfs_options.map(|option| option.splitn(2, '=').map(str::to_owned).collect()).collect();
    let tmpfs = models::MountTmpfsOptions {
        size_bytes: some_number(mount.tmpfs_size_bytes),
        mode: some_number(i64::from(mount.tmpfs_mode)),
        options: some_list(&tmpfs_options),
    };
    let bind = models::MountBindOptions {
        propagation: some_text(&mount.propagation).and_then(|text| text.parse().ok()),
        create_mountpoint: mount.create_source.then_some(true),
        ..Default::default()
    };
    models::Mount {
        target: Some(mount.target.clone()),
        source: some_text(&mount.source),
        typ: Some(match mount.r#type() {
            v1::MountType::Bind => models::MountType::BIND,
            v1::MountType::Volume => models::MountType::VOLUME,
            v1::MountType::Tmpfs => models::MountType::TMPFS,
            v1::MountType::Image => models::MountType::IMAGE,
        }),
        read_only: mount.read_only.then_some(true),
        bind_options: (bind != models::MountBindOptions::default()).then_some(bind),
        volume_options: mount.volume.as_ref().map(volume_out),
        tmpfs_options: (tmpfs != models::MountTmpfsOptions::default()).then_some(tmpfs),
        image_options: some_text(&mount.image_subpath)
            .map(|subpath| models::MountImageOptions { subpath: Some(subpath) }),
        ..Default::default()
    }
}

// ---- other fields -------------------------------------------------------------------------------------------

fn dns_in(model: models::TaskSpecContainerSpecDnsConfig) -> v1::DnsConfig {
    v1::DnsConfig {
        nameservers: model.nameservers.unwrap_or_default(),
        search: model.search.unwrap_or_default(),
        options: model.options.unwrap_or_default(),
    }
}

fn dns_out(dns: &v1::DnsConfig) -> models::TaskSpecContainerSpecDnsConfig {
    models::TaskSpecContainerSpecDnsConfig {
        nameservers: some_list(&dns.nameservers),
        search: some_list(&dns.search),
        options: some_list(&dns.options),
    }
}

fn secret_in(model: models::TaskSpecContainerSpecSecrets) -> v1::SecretReference {
    v1::SecretReference {
        secret_id: model.secret_id.unwrap_or_default(),
        secret_name: model.secret_name.unwrap_or_default(),
        file: model.file.map(|file| v1::FileTarget {
            name: file.name.unwrap_or_default(),
            uid: file.uid.unwrap_or_default(),
            gid: file.gid.unwrap_or_default(),
            mode: file.mode.unwrap_or(0),
        }),
    }
}

fn secret_out(secret: &v1::SecretReference) -> models::TaskSpecContainerSpecSecrets {
    models::TaskSpecContainerSpecSecrets {
        file: secret.file.as_ref().map(|file| models::TaskSpecContainerSpecFile {
            name: Some(file.name.clone()),
            uid: Some(file.uid.clone()),
            gid: Some(file.gid.clone()),
            mode: Some(file.mode),
        }),
        secret_id: Some(secret.secret_id.clone()),
        secret_name: Some(secret.secret_name.clone()),
    }
}

fn config_in(model: models::TaskSpecContainerSpecConfigs) -> v1::ConfigReference {
    v1::ConfigReference {
        config_id: model.config_id.unwrap_or_default(),
        config_name: model.config_name.unwrap_or_default(),
        file: model.file.map(|file| v1::FileTarget {
            name: file.name.unwrap_or_default(),
            uid: file.uid.unwrap_or_default(),
            gid: file.gid.unwrap_or_default(),
            mode: file.mode.unwrap_or(0),
        }),
    }
}

fn config_out(config: &v1::ConfigReference) -> models::TaskSpecContainerSpecConfigs {
    models::TaskSpecContainerSpecConfigs {
        file: config.file.as_ref().map(|file| models::TaskSpecContainerSpecFile1 {
            name: Some(file.name.clone()),
            uid: Some(file.uid.clone()),
            gid: Some(file.gid.clone()),
            mode: Some(file.mode),
        }),
        runtime: None,
        config_id: Some(config.config_id.clone()),
        config_name: Some(config.config_name.clone()),
    }
}

pub(super) fn ulimit_in(model: models::ResourcesUlimits) -> v1::Ulimit {
    v1::Ulimit { name: model.name.unwrap_or_default(), soft: model.soft.unwrap_or(0), hard: model.hard.unwrap_or(0) }
}

pub(super) fn ulimit_out(ulimit: &v1::Ulimit) -> models::ResourcesUlimits {
    models::ResourcesUlimits { name: Some(ulimit.name.clone()), soft: Some(ulimit.soft), hard: Some(ulimit.hard) }
}

pub(super) fn health_in(model: models::HealthConfig) -> v1::HealthConfig {
    v1::HealthConfig {
        test: model.test.unwrap_or_default(),
        interval_ns: model.interval.unwrap_or(0),
        timeout_ns: model.timeout.unwrap_or(0),
        retries: model.retries.unwrap_or(0),
        start_period_ns: model.start_period.unwrap_or(0),
        start_interval_ns: model.start_interval.unwrap_or(0),
    }
}

pub(crate) fn health_out(health: &v1::HealthConfig) -> models::HealthConfig {
    models::HealthConfig {
        test: some_list(&health.test),
        interval: some_number(health.interval_ns),
        timeout: some_number(health.timeout_ns),
        retries: some_number(health.retries),
        start_period: some_number(health.start_period_ns),
        start_interval: some_number(health.start_interval_ns),
    }
}

fn privileges_in(model: models::TaskSpecContainerSpecPrivileges) -> Result<v1::Privileges, Error> {
    use models::TaskSpecContainerSpecPrivilegesSeccompModeEnum as Mode;
    let (mode, profile) = model.seccomp.map(|seccomp| (seccomp.mode, seccomp.profile)).unwrap_or_default();
    let seccomp_profile = match (mode, profile) {
        (Some(Mode::CUSTOM), Some(profile)) => profile_in(&profile)?,
        _ => String::new(),
    };
    Ok(v1::Privileges {
        no_new_privileges: model.no_new_privileges.unwrap_or(false),
        seccomp_unconfined: mode == Some(Mode::UNCONFINED),
        selinux: model.se_linux_context.map_or_else(|| Ok(Vec::new()), selinux_in)?,
        seccomp_profile,
        apparmor: match model.app_armor.and_then(|apparmor| apparmor.mode) {
            Some(models::TaskSpecContainerSpecPrivilegesAppArmorModeEnum::DISABLED) => "unconfined".to_owned(),
            _ => String::new(),
        },
    })
}

/// Removes the modes that ask for the default seccomp and AppArmor profiles. Their absence means the same.
pub(super) fn remove_default_profiles(privileges: &mut models::TaskSpecContainerSpecPrivileges) {
    if let Some(seccomp) = &mut privileges.seccomp {
        seccomp.mode.take_if(|mode| *mode == models::TaskSpecContainerSpecPrivilegesSeccompModeEnum::DEFAULT);
    }
    if let Some(apparmor) = &mut privileges.app_armor {
        apparmor.mode.take_if(|mode| *mode == models::TaskSpecContainerSpecPrivilegesAppArmorModeEnum::DEFAULT);
    }
}

fn selinux_in(context: models::TaskSpecContainerSpecPrivilegesSeLinuxContext) -> Result<Vec<String>, Error> {
    let parts = [("user", context.user), ("role", context.role), ("type", context.typ), ("level", context.level)];
    let given = parts.into_iter().filter_map(|(part, value)| Some((part, value.filter(|value| !value.is_empty())?)));
    let disabled = context.disable.unwrap_or(false).then(|| Ok("disable".to_owned()));
    let option = |(part, value): (&str, String)| {
        let option = format!("{part}:{value}");
        let why = format!("invalid {part} {value:?}: use letters, digits and _ . : , -");
        let field = "TaskTemplate.ContainerSpec.Privileges.SELinuxContext";
        if selinux_option(&option).is_some() { Ok(option) } else { Err(Error::value(field, why)) }
    };
    disabled.into_iter().chain(given.map(option)).collect()
}

fn selinux_out(options: &[String]) -> Option<models::TaskSpecContainerSpecPrivilegesSeLinuxContext> {
    let part = |part: &str| {
        let mut given = options.iter().filter_map(|option| selinux_option(option));
        given.find(|(name, _)| *name == part).map(|(_, value)| value.to_owned())
    };
    (!options.is_empty()).then(|| models::TaskSpecContainerSpecPrivilegesSeLinuxContext {
        disable: options.iter().any(|option| option == "disable").then_some(true),
        user: part("user"),
        role: part("role"),
        typ: part("type"),
        level: part("level"),
    })
}

/// Decodes a seccomp profile: JSON in base64.
fn profile_in(text: &str) -> Result<String, Error> {
    let decoded = STANDARD.decode(text).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    decoded.ok_or_else(|| {
        Error::value("TaskTemplate.ContainerSpec.Privileges.Seccomp.Profile", "must be JSON text in base64")
    })
}

fn privileges_out(privileges: &v1::Privileges) -> models::TaskSpecContainerSpecPrivileges {
    use models::TaskSpecContainerSpecPrivilegesSeccompModeEnum as Mode;
    let profile = some_text(&privileges.seccomp_profile).map(|profile| STANDARD.encode(profile));
    let mode = match (privileges.seccomp_unconfined, &profile) {
        (true, _) => Some(Mode::UNCONFINED),
        (false, Some(_)) => Some(Mode::CUSTOM),
        (false, None) => None,
    };
    models::TaskSpecContainerSpecPrivileges {
        seccomp: mode.map(|mode| models::TaskSpecContainerSpecPrivilegesSeccomp { mode: Some(mode), profile }),
        no_new_privileges: Some(privileges.no_new_privileges),
        app_armor: (privileges.apparmor == "unconfined").then_some(models::TaskSpecContainerSpecPrivilegesAppArmor {
            mode: Some(models::TaskSpecContainerSpecPrivilegesAppArmorModeEnum::DISABLED),
        }),
        se_linux_context: selinux_out(&privileges.selinux),
        ..Default::default()
    }
}
