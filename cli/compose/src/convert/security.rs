//! Keys of a service that confine its containers, or give them more rights. A key that confines takes effect or is
//! refused, because a container must not run with more rights than its file gives it.

use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_common::labels::{CPU_SHARES, CPUSET_CPUS, DEVICES, IPC, PID, PRIVILEGED};
use skep_model::devices::cdi_names;
use skep_model::docker::{
    DeviceRequest, TaskSpecContainerSpecPrivileges as Privileges, TaskSpecContainerSpecPrivilegesAppArmor as AppArmor,
    TaskSpecContainerSpecPrivilegesAppArmorModeEnum as AppArmorMode, TaskSpecContainerSpecPrivilegesSeccomp as Seccomp,
    TaskSpecContainerSpecPrivilegesSeccompModeEnum as SeccompMode,
};

use super::{Converter, given};
use crate::error::{Problem, Result};
use crate::model::{ComposeService, ServiceDevice, seccomp_file, split_security_option};

impl Converter<'_> {
    /// The labels of the containers, with those for settings that a service's specification has no field for.
    pub(super) fn container_labels(&mut self, service: &ComposeService) -> Result<HashMap<String, String>> {
        let mut labels = self.labels(&service.labels);
        let settings = [
            (PRIVILEGED.name, service.privileged.then(|| true.to_string())),
            (DEVICES.name, given(devices(service)?.join(","))),
            (PID.name, self.namespace("pid", &service.pid)?),
            (IPC.name, self.namespace("ipc", &service.ipc)?),
            (CPUSET_CPUS.name, given(service.cpuset.clone())),
            (CPU_SHARES.name, given(service.cpu_shares).map(|shares| shares.to_string())),
        ];
        labels.extend(settings.into_iter().filter_map(|(label, value)| Some((label.to_owned(), value?))));
        Ok(labels)
    }

    fn namespace(&mut self, key: &str, mode: &str) -> Result<Option<String>> {
        match mode {
            "host" => return Ok(Some(mode.to_owned())),
            "" | "private" => {}
            "shareable" => self.ignore(key, "no other service can join the namespace"),
            _ => {
                return Err(
                    Problem::Unsupported("a task has its own namespace, or with `host` that of its node").at(key)
                );
            }
        }
        Ok(None)
    }

    pub(super) fn privileges(&mut self, service: &ComposeService) -> Result<Option<Privileges>> {
        if !["", "runc", "crun", "io.containerd.runc.v2"].contains(&service.runtime.as_str()) {
            let advice =
                "Skep has one runtime; remove the key if namespaces are enough isolation, and ask for GPUs in `gpus`";
            return Err(Problem::Unsupported(advice).at("runtime"));
        }
        if !["", "default"].contains(&service.isolation.as_str()) {
            return Err(Problem::Unsupported("it is for Windows; remove the key").at("isolation"));
        }
        match service.userns_mode.as_str() {
            "" => {}
            "host" => self.ignore("userns_mode", "the node's settings decide about user namespaces"),
            _ => return Err(Problem::Unsupported("the node's settings decide about user namespaces").at("userns_mode")),
        }
        let mut privileges = Privileges::default();
        for option in &service.security_opt {
            self.security_option(option, &mut privileges)?;
        }
        Ok(given(privileges))
    }

    fn security_option(&mut self, option: &str, privileges: &mut Privileges) -> Result<()> {
        if let Some(file) = seccomp_file(option) {
            let profile = Some(STANDARD.encode(self.files.bytes(file.as_ref())?));
            privileges.seccomp = Some(Seccomp { mode: Some(SeccompMode::CUSTOM), profile });
            return Ok(());
        }
        let (name, value) = split_security_option(option);
        let selinux = &mut privileges.se_linux_context;
        match (name, split_security_option(value)) {
            ("no-new-privileges", ("" | "true", "")) => privileges.no_new_privileges = Some(true),
            ("no-new-privileges", ("false", ""))
            | ("seccomp", ("builtin", ""))
            | ("apparmor", ("docker-default", "")) => {}
            ("seccomp", ("unconfined", "")) => {
                privileges.seccomp = Some(Seccomp { mode: Some(SeccompMode::UNCONFINED), profile: None });
            }
            ("apparmor", ("unconfined", "")) => {
                privileges.app_armor = Some(AppArmor { mode: Some(AppArmorMode::DISABLED) })
            }
            ("label", ("disable", "")) => selinux.get_or_insert_default().disable = Some(true),
            ("label", ("user", part)) => selinux.get_or_insert_default().user = Some(part.to_owned()),
            ("label", ("role", part)) => selinux.get_or_insert_default().role = Some(part.to_owned()),
            ("label", ("type", part)) => selinux.get_or_insert_default().typ = Some(part.to_owned()),
            ("label", ("level", part)) => selinux.get_or_insert_default().level = Some(part.to_owned()),
            ("systempaths", ("unconfined", "")) => {
                self.ignore("security_opt", "system paths stay masked without `privileged`")
            }
            _ => {
                let example =
                    "no-new-privileges, seccomp=FILE, label=type:NAME or apparmor=unconfined; a service has no others";
                return Err(Problem::invalid("option", option, example).at("security_opt"));
            }
        }
        Ok(())
    }
}

/// The devices of a service, with the CDI names of its GPUs.
fn devices(service: &ComposeService) -> Result<Vec<String>> {
    let mut names: Vec<String> = service.devices.iter().map(device).collect();
    for (key, requests, implied) in [
        ("gpus", &service.gpus, Some("gpu")),
        ("deploy.resources.reservations.devices", &service.deploy.resources.reservations.devices, None),
    ] {
        for request in requests {
            let capabilities = request.capabilities.iter().cloned().chain(implied.map(str::to_owned)).collect();
            let named = cdi_names(DeviceRequest {
                driver: Some(request.driver.clone()),
                count: Some(request.count),
                device_ids: Some(request.device_ids.clone()),
                capabilities: Some(vec![capabilities]),
                options: None,
            });
            names.extend(named.map_err(|error| Problem::OutOfRange(error.to_string()).at(key))?);
        }
    }
    Ok(names)
}

/// A device as its label has it, without the parts that have their default.
fn device(ServiceDevice { source, target, permissions }: &ServiceDevice) -> String {
    let target = if target.is_empty() { source } else { target };
    match permissions.as_str() {
        "" | "rwm" if source == target => source.clone(),
        "" | "rwm" => format!("{source}:{target}"),
        _ => format!("{source}:{target}:{permissions}"),
    }
}
