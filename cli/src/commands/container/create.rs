//! `skep run` and `skep create`: creates a container from flags.

use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use skep_client::Client;
use skep_client::images::PullOptions;
use skep_image::reference::Parts;
use skep_model::docker::{
    ContainerCreateBody, DeviceMapping, DeviceRequest, EndpointIpamConfig, EndpointSettings, HostConfig,
    HostConfigLogConfig, Mount, MountType, NetworkingConfig, PortBinding, PortMap, ThrottleDevice,
};

use crate::credentials;
use crate::flags::health::HealthFlags;
use crate::flags::{input, parse};
use crate::ui::layers::{self, Report};
use crate::ui::output;

/// The flags of `run` and `create`.
#[derive(Debug, clap::Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    process: ProcessFlags,
    #[command(flatten)]
    network: NetworkFlags,
    #[command(flatten)]
    storage: Storage,
    #[command(flatten)]
    limits: LimitFlags,
    #[command(flatten)]
    rights: Rights,
    #[command(flatten)]
    health: HealthFlags,
    #[command(flatten)]
    log: Log,
    #[command(flatten)]
    identity: NameFlags,
    /// Pull image before running: always, missing, never
    #[arg(long, default_value = "missing")]
    pull: String,
    /// Automatically remove the container when it exits
    #[arg(long)]
    pub(crate) rm: bool,
    /// Restart policy to apply when a container exits
    #[arg(long, default_value = "no")]
    restart: String,
    /// Image, and the command with its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "IMAGE [COMMAND]")]
    image_and_args: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct Log {
    /// Logging driver for the container
    #[arg(long, default_value = "")]
    log_driver: String,
    /// Log driver options
    #[arg(long = "log-opt")]
    log_options: Vec<String>,
}

/// Name, id file and labels.
#[derive(Debug, clap::Args)]
struct NameFlags {
    /// Assign a name to the container
    #[arg(long, default_value = "")]
    name: String,
    /// Write the container ID to the file
    #[arg(long)]
    cidfile: Option<PathBuf>,
    /// Set meta data on a container
    #[arg(short, long = "label")]
    labels: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct ProcessFlags {
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long)]
    entrypoint: Option<String>,
    /// Set environment variables
    #[arg(short, long)]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long)]
    env_file: Vec<PathBuf>,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, default_value = "")]
    user: String,
    /// Add additional groups to join
    #[arg(long)]
    group_add: Vec<String>,
    /// Working directory inside the container
    #[arg(short, long, default_value = "")]
    workdir: String,
    /// Run an init inside the container that forwards signals and reaps processes
    #[arg(long)]
    init: bool,
    /// Signal to stop the container
    #[arg(long, default_value = "")]
    stop_signal: String,
    /// Timeout (in seconds) to stop a container
    #[arg(long)]
    stop_timeout: Option<i64>,
}

#[derive(Debug, clap::Args)]
struct NetworkFlags {
    /// Publish a container's port(s) to the host
    #[arg(short, long)]
    publish: Vec<String>,
    /// Publish all exposed ports to random ports
    #[arg(short = 'P', long)]
    publish_all: bool,
    /// Expose a port or a range of ports
    #[arg(long)]
    expose: Vec<String>,
    /// Connect a container to a network
    #[arg(long, alias = "net", default_value = "default")]
    network: String,
    /// Add network-scoped alias for the container
    #[arg(long)]
    network_alias: Vec<String>,
    /// IPv4 address (e.g., 172.30.100.104)
    #[arg(long, default_value = "")]
    ip: String,
    /// IPv6 address (e.g., 2001:db8::33)
    #[arg(long, default_value = "")]
    ip6: String,
    /// Container MAC address (e.g., 92:d0:c6:0a:29:33)
    #[arg(long, default_value = "")]
    mac_address: String,
    #[command(flatten)]
    names: HostNames,
    /// Add link to another container (format: "name:alias")
    #[arg(long, value_name = "NAME:ALIAS")]
    link: Vec<String>,
    #[command(flatten)]
    dns: Dns,
}

/// Flags for host names.
#[derive(Debug, clap::Args)]
struct HostNames {
    /// Container host name
    #[arg(short = 'h', long, default_value = "")]
    hostname: String,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Container NIS domain name
    #[arg(long, default_value = "")]
    domainname: String,
    /// Add a custom host-to-IP mapping (host:ip)
    #[arg(long)]
    add_host: Vec<String>,
}

/// Flags for name resolution.
#[derive(Debug, clap::Args)]
struct Dns {
    /// Set custom DNS servers
    #[arg(long)]
    dns: Vec<String>,
    /// Set DNS options
    #[arg(long)]
    dns_option: Vec<String>,
    /// Set custom DNS search domains
    #[arg(long)]
    dns_search: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct Storage {
    /// Bind mount a volume
    #[arg(short, long)]
    volume: Vec<String>,
    /// Attach a filesystem mount to the container
    #[arg(long)]
    mount: Vec<String>,
    /// Mount a tmpfs directory
    #[arg(long)]
    tmpfs: Vec<String>,
    /// Mount volumes from the specified container(s)
    #[arg(long)]
    volumes_from: Vec<String>,
    /// Mount the container's root filesystem as read only
    #[arg(long)]
    read_only: bool,
    /// Size of /dev/shm
    #[arg(long)]
    shm_size: Option<String>,
}

#[derive(Debug, clap::Args)]
struct LimitFlags {
    #[command(flatten)]
    block_io: BlockIo,
    /// Memory limit
    #[arg(short, long)]
    memory: Option<String>,
    /// Swap limit equal to memory plus swap: -1 to enable unlimited swap
    #[arg(long)]
    memory_swap: Option<String>,
    /// Memory soft limit
    #[arg(long)]
    memory_reservation: Option<String>,
    /// Number of CPUs
    #[arg(long)]
    cpus: Option<String>,
    /// CPU shares (relative weight)
    #[arg(short, long)]
    cpu_shares: Option<i64>,
    /// CPUs in which to allow execution (0-3, 0,1)
    #[arg(long, default_value = "")]
    cpuset_cpus: String,
    /// MEMs in which to allow execution (0-3, 0,1)
    #[arg(long, default_value = "")]
    cpuset_mems: String,
    /// Tune container pids limit
    #[arg(long)]
    pids_limit: Option<i64>,
    /// Ulimit options
    #[arg(long)]
    ulimit: Vec<String>,
    /// Tune host's OOM preferences (-1000 to 1000)
    #[arg(long, allow_negative_numbers = true, default_value_t = 0)]
    oom_score_adj: i64,
}

#[derive(Debug, clap::Args)]
struct BlockIo {
    /// Limit read rate from a device (/dev/sda:1mb)
    #[arg(long)]
    device_read_bps: Vec<String>,
    /// Limit write rate to a device
    #[arg(long)]
    device_write_bps: Vec<String>,
    /// Limit read rate (IO per second) from a device
    #[arg(long)]
    device_read_iops: Vec<String>,
    /// Limit write rate (IO per second) to a device
    #[arg(long)]
    device_write_iops: Vec<String>,
    /// Block IO (relative weight), between 10 and 1000
    #[arg(long)]
    blkio_weight: Option<u16>,
}

#[derive(Debug, clap::Args)]
struct Rights {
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

impl Flags {
    /// The image reference.
    fn image(&self) -> &str {
        self.image_and_args.first().map_or("", String::as_str)
    }

    /// Whether the container's standard input is open.
    pub(crate) fn interactive(&self) -> bool {
        self.process.interactive
    }

    /// The body of the create request. `attached`: this program reads the container's output.
    fn body(&self, attached: bool) -> Result<ContainerCreateBody> {
        // Arguments after the image belong to the container, but a "-" in front of the image is a mistyped flag.
        ensure!(!self.image().starts_with('-'), "unknown flag: {}; see skep run --help", self.image());
        let (process, network) = (&self.process, &self.network);
        let mut bindings = PortMap::new();
        network.publish.iter().try_for_each(|port| publish(port, &mut bindings))?;
        let mut exposed: Vec<String> = bindings.keys().cloned().collect();
        for text in &network.expose {
            let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            exposed.extend(parse::port_range(ports)?.map(|port| format!("{port}/{protocol}")));
        }
        exposed.sort();
        exposed.dedup();
        let mut healthcheck = None;
        self.health.apply(&mut healthcheck)?;
        Ok(ContainerCreateBody {
            image: Some(self.image().to_owned()),
            cmd: Some(self.image_and_args.iter().skip(1).cloned().collect()),
            entrypoint: process.entrypoint.clone().map(|entrypoint| vec![entrypoint]),
            env: Some(process.env()?),
            user: Some(process.user.clone()),
            working_dir: Some(process.workdir.clone()),
            tty: Some(process.tty),
            open_stdin: Some(process.interactive),
            stdin_once: Some(process.interactive && attached),
            attach_stdin: Some(process.interactive && attached),
            attach_stdout: Some(attached),
            attach_stderr: Some(attached),
            stop_signal: Some(process.stop_signal.clone()),
            stop_timeout: process.stop_timeout,
            healthcheck,
            hostname: Some(network.names.hostname.clone()),
            domainname: Some(network.names.domainname.clone()),
            labels: Some(parse::pairs(&self.identity.labels)),
            volumes: Some(self.storage.volume.iter().filter(|volume| !volume.contains(':')).cloned().collect()),
            exposed_ports: Some(exposed),
            host_config: Some(self.host(bindings)?),
            networking_config: network.endpoint(),
            ..ContainerCreateBody::default()
        })
    }

    fn host(&self, bindings: PortMap) -> Result<HostConfig> {
        let (storage, rights, network) = (&self.storage, &self.rights, &self.network);
        let binds = storage.volume.iter().filter_map(|volume| volume.split_once(':'));
        let binds = binds.map(|(source, rest)| Ok(format!("{}:{rest}", absolute_source(source)?)));
        let tmpfs = storage.tmpfs.iter().map(|mount| {
            let (path, options) = mount.split_once(':').unwrap_or((mount, ""));
            (path.to_owned(), options.to_owned())
        });
        let devices = rights.device.iter().filter(|text| text.starts_with('/'));
        Ok(HostConfig {
            binds: Some(binds.collect::<Result<_>>()?),
            mounts: each(&storage.mount, mount)?,
            tmpfs: Some(tmpfs.collect()),
            volumes_from: Some(storage.volumes_from.clone()),
            readonly_rootfs: Some(storage.read_only),
            shm_size: storage.shm_size.as_deref().map(parse::bytes).transpose()?,
            port_bindings: Some(bindings),
            publish_all_ports: Some(network.publish_all),
            network_mode: Some(network.network.clone()),
            extra_hosts: Some(network.names.add_host.clone()),
            links: Some(network.link.clone()),
            dns: Some(network.dns.dns.clone()),
            dns_options: Some(network.dns.dns_option.clone()),
            dns_search: Some(network.dns.dns_search.clone()),
            auto_remove: Some(self.rm),
            restart_policy: Some(parse::restart_policy(&self.restart)?),
            log_config: Some(HostConfigLogConfig {
                typ: Some(self.log.log_driver.clone()),
                config: Some(parse::pairs(&self.log.log_options)),
            }),
            group_add: Some(self.process.group_add.clone()),
            init: self.process.init.then_some(true),
            privileged: Some(rights.privileged),
            cap_add: Some(rights.cap_add.clone()),
            cap_drop: Some(rights.cap_drop.clone()),
            cgroup_parent: Some(rights.cgroup_parent.clone()),
            pid_mode: Some(rights.pid.clone()),
            ipc_mode: Some(rights.ipc.clone()),
            uts_mode: Some(rights.uts.clone()),
            devices: Some(devices.map(|text| device(text)).collect()),
            device_requests: Some(rights.device_requests()?),
            device_cgroup_rules: Some(rights.device_cgroup_rule.clone()),
            sysctls: Some(parse::pairs(&rights.sysctl)),
            security_opt: each(&rights.security_opt, security)?,
            ..self.limits.host()?
        })
    }
}

impl ProcessFlags {
    /// Environment variables; those of files come first. A name without a value takes it from this program's environment.
    fn env(&self) -> Result<Vec<String>> {
        let whole = |pair: String| match std::env::var(&pair) {
            Ok(value) if !pair.contains('=') => format!("{pair}={value}"),
            _ => pair,
        };
        Ok(input::read_env_files(&self.env_file)?.into_iter().chain(self.env.iter().cloned()).map(whole).collect())
    }
}

impl NetworkFlags {
    /// The container's aliases and addresses in its network, if any are given.
    fn endpoint(&self) -> Option<NetworkingConfig> {
        if self.network_alias.is_empty() && [&self.ip, &self.ip6, &self.mac_address].iter().all(|text| text.is_empty())
        {
            return None;
        }
        let endpoint = EndpointSettings {
            aliases: Some(self.network_alias.clone()),
            mac_address: Some(self.mac_address.clone()),
            ipam_config: Some(EndpointIpamConfig {
                ipv4_address: Some(self.ip.clone()),
                ipv6_address: Some(self.ip6.clone()),
                link_local_ips: None,
            }),
            ..EndpointSettings::default()
        };
        Some(NetworkingConfig { endpoints_config: Some([(self.network.clone(), endpoint)].into()) })
    }
}

impl LimitFlags {
    /// A configuration that has only the limits.
    fn host(&self) -> Result<HostConfig> {
        let bytes = |text: &Option<String>| text.as_deref().map(parse::bytes).transpose();
        let size_rate = |text: &str| device_rate(text, |rate| Ok(parse::bytes(rate)?));
        let count_rate =
            |text: &str| device_rate(text, |rate| rate.parse().with_context(|| format!("invalid rate {rate:?}")));
        Ok(HostConfig {
            memory: bytes(&self.memory)?,
            memory_swap: if self.memory_swap.as_deref() == Some("-1") { Some(-1) } else { bytes(&self.memory_swap)? },
            memory_reservation: bytes(&self.memory_reservation)?,
            nano_cpus: self.cpus.as_deref().map(parse::cpus).transpose()?,
            cpu_shares: self.cpu_shares,
            cpuset_cpus: Some(self.cpuset_cpus.clone()),
            cpuset_mems: Some(self.cpuset_mems.clone()),
            pids_limit: self.pids_limit,
            oom_score_adj: Some(self.oom_score_adj),
            ulimits: each(&self.ulimit, parse::ulimit)?,
            blkio_weight: self.block_io.blkio_weight,
            blkio_device_read_bps: each(&self.block_io.device_read_bps, size_rate)?,
            blkio_device_write_bps: each(&self.block_io.device_write_bps, size_rate)?,
            blkio_device_read_iops: each(&self.block_io.device_read_iops, count_rate)?,
            blkio_device_write_iops: each(&self.block_io.device_write_iops, count_rate)?,
            ..HostConfig::default()
        })
    }
}

impl Rights {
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

/// Creates a container and returns its id. Pulls the image if it is missing. `attached`: this program reads the container's output.
pub(super) async fn container(client: &Client, flags: &Flags, attached: bool) -> Result<String> {
    let (body, NameFlags { name, cidfile, .. }) = (flags.body(attached)?, &flags.identity);
    if let Some(file) = cidfile.as_ref().filter(|file| file.exists()) {
        bail!("container ID file found, make sure the other container isn't running or delete {}", file.display());
    }
    if flags.pull == "always" {
        pull(client, flags.image()).await?;
    }
    let created = match client.containers().create(name, &body).await {
        Err(error) if error.is_not_found() && flags.pull == "missing" => {
            output::note(format!("Unable to find image '{}' locally", parse::image(flags.image())));
            pull(client, flags.image()).await?;
            client.containers().create(name, &body).await?
        }
        created => created?,
    };
    for warning in &created.warnings {
        output::note(format!("WARNING: {warning}"));
    }
    if let Some(file) = cidfile {
        std::fs::write(file, &created.id).with_context(|| file.display().to_string())?;
    }
    Ok(created.id)
}

async fn pull(client: &Client, image: &str) -> Result<()> {
    let options = PullOptions { image, tag: Parts::of(image).needs_tag().then_some("latest"), platform: "" };
    let client = client.with_credentials(credentials::for_image(image)?);
    layers::follow(client.images().pull(options).await?, Report::Transient).await
}

/// Parses each value of a flag, for a list of the API.
fn each<T, E>(values: &[String], parse: impl Fn(&str) -> Result<T, E>) -> Result<Option<Vec<T>>, E> {
    values.iter().map(|value| parse(value)).collect::<Result<_, _>>().map(Some)
}

/// Adds the bindings for `80`, `8080:80/udp`, `127.0.0.1:8080:80` or `8000-8002:80-82`.
fn publish(text: &str, bindings: &mut PortMap) -> Result<()> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let mut parts = ports.rsplitn(3, ':');
    let [targets, published, address] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let targets = parse::port_range(targets)?;
    // Without a port, or with 0, the node selects one.
    let published: Vec<String> = match published {
        "" | "0" => vec![published.to_owned(); targets.len()],
        range => parse::port_range(range)?.map(|port| port.to_string()).collect(),
    };
    ensure!(published.len() == targets.len(), "invalid port {text:?}: both ranges must have the same length");
    for (target, published) in targets.zip(published) {
        let host_ip = Some(address.trim_matches(['[', ']']).to_owned());
        let list = bindings.entry(format!("{target}/{protocol}")).or_default().get_or_insert_default();
        list.push(PortBinding { host_ip, host_port: Some(published) });
    }
    Ok(())
}

/// Parses `/dev/fuse[:/dev/other][:rwm]`.
fn device(text: &str) -> DeviceMapping {
    let parts: Vec<&str> = text.split(':').collect();
    let is_access = |part: &str| !part.is_empty() && part.chars().all(|c| "rwm".contains(c));
    let [path_on_host, path_in_container, cgroup_permissions] = match parts[..] {
        [source, second] if is_access(second) => [source, source, second],
        [source, target] => [source, target, "rwm"],
        [source, target, access, ..] => [source, target, access],
        _ => [text, text, "rwm"],
    }
    .map(|part| Some(part.to_owned()));
    DeviceMapping { path_on_host, path_in_container, cgroup_permissions }
}

/// Parses a rate limit of a device, `/dev/sda:1mb`.
fn device_rate(text: &str, parse: impl Fn(&str) -> Result<i64>) -> Result<ThrottleDevice> {
    let (path, rate) = text.split_once(':').with_context(|| format!("invalid rate {text:?}: write DEVICE:RATE"))?;
    Ok(ThrottleDevice { path: Some(path.to_owned()), rate: Some(parse(rate)?) })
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

/// Parses the value of `--mount`.
fn mount(text: &str) -> Result<Mount> {
    let mut mount = parse::mount(text)?;
    if let (Some(MountType::BIND), Some(source)) = (mount.typ, &mut mount.source) {
        *source = absolute_source(source)?;
    }
    Ok(mount)
}

/// Makes the source of a mount absolute if it starts with a dot, as `docker` does. No name of a volume starts with one.
fn absolute_source(source: &str) -> Result<String> {
    if !source.starts_with('.') {
        return Ok(source.to_owned());
    }
    let mut path = std::env::current_dir().context("the current directory can't be read")?;
    for component in Path::new(source).components() {
        match component {
            Component::ParentDir => _ = path.pop(),
            Component::Normal(name) => path.push(name),
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    Ok(path.display().to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;
    use serde_json::{Value, json};

    use super::*;

    #[derive(Debug, Parser)]
    #[command(disable_help_flag = true)]
    struct Line {
        #[command(flatten)]
        flags: Flags,
    }

    fn body(line: &str) -> Value {
        json!(Line::try_parse_from(format!("run {line}").split(' ')).unwrap().flags.body(true).unwrap())
    }

    #[test]
    fn flags_are_converted_to_api_fields() {
        let here = std::env::current_dir().unwrap();
        for (line, pointer, expected) in [
            ("-v ./app:/app:ro img", "/HostConfig/Binds/0", json!(format!("{}/app:/app:ro", here.display()))),
            ("-v .:/app img", "/HostConfig/Binds/0", json!(format!("{}:/app", here.display()))),
            (
                "--mount type=bind,src=../app,dst=/a img",
                "/HostConfig/Mounts/0/Source",
                json!(here.with_file_name("app")),
            ),
            ("img sh -c x", "/Cmd", json!(["sh", "-c", "x"])),
            ("-it img", "/OpenStdin", json!(true)),
            ("-v data:/d -v /anon img", "/HostConfig/Binds", json!(["data:/d"])),
            ("-v data:/d -v /anon img", "/Volumes", json!({"/anon": {}})),
            (
                "-p 127.0.0.1:8080:80 img",
                "/HostConfig/PortBindings/80~1tcp/0",
                json!({"HostIp": "127.0.0.1", "HostPort": "8080"}),
            ),
            ("-p 53:53/udp img", "/ExposedPorts", json!({"53/udp": {}})),
            ("-m 64m img", "/HostConfig/Memory", json!(64 << 20)),
            ("--cpus 1.5 img", "/HostConfig/NanoCpus", json!(1_500_000_000)),
            (
                "--restart on-failure:3 img",
                "/HostConfig/RestartPolicy",
                json!({"Name": "on-failure", "MaximumRetryCount": 3}),
            ),
            ("--device /dev/fuse:r img", "/HostConfig/Devices/0/CgroupPermissions", json!("r")),
            ("--health-cmd true --health-interval 2s img", "/Healthcheck/Interval", json!(2_000_000_000)),
            ("--network app --network-alias db img", "/NetworkingConfig/EndpointsConfig/app/Aliases", json!(["db"])),
            (
                "--network app --ip 10.9.0.7 img",
                "/NetworkingConfig/EndpointsConfig/app/IPAMConfig/IPv4Address",
                json!("10.9.0.7"),
            ),
            ("img --name x", "/Cmd", json!(["--name", "x"])),
        ] {
            assert_eq!(body(line).pointer(pointer), Some(&expected), "{line}");
        }
        assert_eq!(body("img").get("Healthcheck"), None);
    }

    #[test]
    fn invalid_ports_are_refused() {
        for text in ["x", "0x50", "80-81:80", "70000:80", "1:2:3:4:5x"] {
            assert!(publish(text, &mut PortMap::new()).is_err(), "{text}");
        }
    }
}
