//! What a new container may do on its host: capabilities, devices, security profiles and namespaces.

use anyhow::{Context, Result};
use skep_model::docker::{DeviceMapping, DeviceRequest, HostConfig};

use crate::flags::{input, parse};

#[derive(Debug, clap::Args)]
pub(super) struct PrivilegeFlags {
    /// Give extended privileges to this container
    #[arg(long)]
    privileged: bool,
    /// Add Linux capabilities
    #[arg(long)]
    cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long)]
    cap_drop: Vec<String>,
    /// Add a host device to the container
    #[arg(long)]
    device: Vec<String>,
    /// GPU devices to add to the container ('all' to pass all GPUs)
    #[arg(long)]
    gpus: Option<String>,
    /// Add a rule to the cgroup allowed devices list
    #[arg(long)]
    device_cgroup_rule: Vec<String>,
    /// Security Options
    #[arg(long)]
    security_opt: Vec<String>,
    /// Sysctl options
    #[arg(long)]
    sysctl: Vec<String>,
    /// Optional parent cgroup for the container
    #[arg(long, default_value = "")]
    cgroup_parent: String,
    /// PID namespace to use
    #[arg(long, default_value = "")]
    pid: String,
    /// IPC mode to use
    #[arg(long, default_value = "")]
    ipc: String,
    /// UTS namespace to use
    #[arg(long, default_value = "")]
    uts: String,
}

impl PrivilegeFlags {
    pub(super) fn apply(self, host: &mut HostConfig) -> Result<()> {
        host.devices = Some(self.device.iter().filter(|text| text.starts_with('/')).map(|text| device(text)).collect());
        host.device_requests = Some(self.device_requests()?);
        host.device_cgroup_rules = Some(self.device_cgroup_rule);
        host.privileged = Some(self.privileged);
        host.cap_add = Some(self.cap_add);
        host.cap_drop = Some(self.cap_drop);
        host.cgroup_parent = Some(self.cgroup_parent);
        host.pid_mode = Some(self.pid);
        host.ipc_mode = Some(self.ipc);
        host.uts_mode = Some(self.uts);
        host.sysctls = Some(parse::pairs(&self.sysctl));
        host.security_opt = Some(parse::each(&self.security_opt, security)?);
        Ok(())
    }

    /// Device requests for devices with CDI names, and for `--gpus`.
    fn device_requests(&self) -> Result<Vec<DeviceRequest>> {
        let mut requests = Vec::new();
        let names: Vec<String> = self.device.iter().filter(|text| !text.starts_with('/')).cloned().collect();
        if !names.is_empty() {
            let driver = Some("cdi".to_owned());
            requests.push(DeviceRequest { driver, device_ids: Some(names), ..DeviceRequest::default() });
        }
        if let Some(text) = self.gpus.as_deref().map(|text| text.trim_matches('"')) {
            let device_ids = text.strip_prefix("device=").map(|ids| ids.split(',').map(str::to_owned).collect());
            let count = match text {
                "all" => -1,
                _ if device_ids.is_some() => 0,
                number => number
                    .parse()
                    .with_context(|| format!("invalid value {text:?} for --gpus: use all, a number or device=ID"))?,
            };
            let capabilities = Some(vec![vec!["gpu".to_owned()]]);
            requests.push(DeviceRequest { count: Some(count), device_ids, capabilities, ..DeviceRequest::default() });
        }
        Ok(requests)
    }
}

/// Parses `/dev/fuse[:/dev/other][:rwm]`.
fn device(text: &str) -> DeviceMapping {
    let parts: Vec<&str> = text.split(':').collect();
    let is_access = |part: &str| !part.is_empty() && part.chars().all(|character| "rwm".contains(character));
    let [path_on_host, path_in_container, cgroup_permissions] = match parts[..] {
        [source, second] if is_access(second) => [source, source, second],
        [source, target] => [source, target, "rwm"],
        [source, target, access, ..] => [source, target, access],
        _ => [text, text, "rwm"],
    }
    .map(|part| Some(part.to_owned()));
    DeviceMapping { path_on_host, path_in_container, cgroup_permissions }
}

/// Replaces the path of a seccomp profile with its content, because the node can't read local files.
fn security(option: &str) -> Result<String> {
    let Some(file) = option.strip_prefix("seccomp=").filter(|file| !["unconfined", "builtin"].contains(file)) else {
        return Ok(option.to_owned());
    };
    let profile = input::read_text(file).with_context(|| format!("opening seccomp profile ({file}) failed"))?;
    // The profile is the user's own JSON. It is parsed only to check it and to put it on one line.
    let profile: serde_json::Value =
        serde_json::from_str(&profile).with_context(|| format!("seccomp profile {file} is not JSON"))?;
    Ok(format!("seccomp={profile}"))
}
