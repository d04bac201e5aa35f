//! `skep run` and `skep create`: converts flags to the body of a create request.

use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Map, Value, json};

use crate::flags::health::HealthFlags;
use crate::flags::parse;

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
    pub(crate) identity: NameFlags,
    /// Pull image before running: always, missing, never
    #[arg(long, default_value = "missing")]
    pub(crate) pull: String,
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
pub(crate) struct NameFlags {
    /// Assign a name to the container
    #[arg(long, default_value = "")]
    pub(crate) name: String,
    /// Write the container ID to the file
    #[arg(long)]
    pub(crate) cidfile: Option<PathBuf>,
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
    pub(crate) fn image(&self) -> &str {
        self.image_and_args.first().map_or("", String::as_str)
    }

    /// Whether the container's standard input is open.
    pub(crate) fn interactive(&self) -> bool {
        self.process.interactive
    }

    /// The body of the create request. `attached`: this program reads the container's output.
    pub(crate) fn body(&self, attached: bool) -> Result<Value> {
        // Arguments after the image belong to the container, but a "-" in front of the image is a mistyped flag.
        ensure!(!self.image().starts_with('-'), "unknown flag: {}; see skep run --help", self.image());
        let command: Vec<&String> = self.image_and_args.iter().skip(1).collect();
        let process = &self.process;
        let mut ports = Ports::default();
        self.network.publish.iter().try_for_each(|port| ports.publish(port))?;
        self.network.expose.iter().try_for_each(|port| ports.expose(port))?;
        let volumes = self.storage.volume.iter().filter(|volume| !volume.contains(':'));
        let volumes: Map<String, Value> = volumes.map(|volume| (volume.clone(), json!({}))).collect();
        let mut body = json!({
            "Image": self.image(), "Cmd": command, "Env": self.env()?, "User": process.user, "Tty": process.tty,
            "OpenStdin": process.interactive, "StdinOnce": process.interactive && attached,
            "AttachStdin": process.interactive && attached, "AttachStdout": attached, "AttachStderr": attached,
            "WorkingDir": process.workdir, "Hostname": self.network.names.hostname, "Domainname": self.network.names.domainname,
            "Labels": parse::pairs(&self.identity.labels), "StopSignal": process.stop_signal, "Volumes": volumes,
            "ExposedPorts": ports.exposed, "HostConfig": self.host(ports.bindings)?,
        });
        if let Some(entrypoint) = &process.entrypoint {
            body["Entrypoint"] = json!([entrypoint]);
        }
        if let Some(seconds) = process.stop_timeout {
            body["StopTimeout"] = json!(seconds);
        }
        for (name, value) in self.health.fields()? {
            body["Healthcheck"][name] = value;
        }
        let network = &self.network;
        let addresses = [&network.ip, &network.ip6, &network.mac_address];
        if !(network.network_alias.is_empty() && addresses.iter().all(|address| address.is_empty())) {
            let endpoint = json!({
                "Aliases": network.network_alias, "MacAddress": network.mac_address,
                "IPAMConfig": { "IPv4Address": network.ip, "IPv6Address": network.ip6 },
            });
            body["NetworkingConfig"] = json!({ "EndpointsConfig": { &self.network.network: endpoint } });
        }
        Ok(body)
    }

    /// Environment variables; those of files come first. A name without a value takes it from this program's environment.
    fn env(&self) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for file in &self.process.env_file {
            let text = crate::flags::input::read_text(file).with_context(|| format!("{}", file.display()))?;
            all.extend(
                text.lines().map(str::trim_start).filter(|l| !l.is_empty() && !l.starts_with('#')).map(str::to_owned),
            );
        }
        all.extend(self.process.env.iter().cloned());
        let whole = |pair: String| match std::env::var(&pair) {
            Ok(value) if !pair.contains('=') => format!("{pair}={value}"),
            _ => pair,
        };
        Ok(all.into_iter().map(whole).collect())
    }

    fn host(&self, bindings: Map<String, Value>) -> Result<Value> {
        let (storage, limits, rights, network) = (&self.storage, &self.limits, &self.rights, &self.network);
        let (policy, attempts) = self.restart.split_once(':').unwrap_or((&self.restart, "0"));
        let attempts: u64 = attempts.parse().with_context(|| format!("invalid restart policy {:?}", self.restart))?;
        let bytes = |text: &Option<String>| text.as_deref().map_or(Ok(0), parse::bytes);
        let swap = match limits.memory_swap.as_deref() {
            Some("-1") => -1,
            _ => bytes(&limits.memory_swap)?,
        };
        let mounts: Vec<Value> = storage.mount.iter().map(|text| mount(text)).collect::<Result<_>>()?;
        let mut binds = Vec::new();
        for (source, rest) in storage.volume.iter().filter_map(|volume| volume.split_once(':')) {
            binds.push(format!("{}:{rest}", absolute_source(source)?));
        }
        let tmpfs = storage.tmpfs.iter().map(|mount| {
            let (path, options) = mount.split_once(':').unwrap_or((mount, ""));
            (path.to_owned(), json!(options))
        });
        let rates =
            |list: &[String], bytes: bool| list.iter().map(|rate| device_rate(rate, bytes)).collect::<Result<Vec<_>>>();
        let mut host = json!({
            "Binds": binds,
            "Mounts": mounts, "Tmpfs": tmpfs.collect::<Map<_, _>>(), "VolumesFrom": storage.volumes_from,
            "ReadonlyRootfs": storage.read_only, "ShmSize": bytes(&storage.shm_size)?,
            "PortBindings": bindings, "PublishAllPorts": network.publish_all, "NetworkMode": network.network,
            "ExtraHosts": network.names.add_host, "Links": network.link, "Dns": network.dns.dns, "DnsOptions": network.dns.dns_option,
            "DnsSearch": network.dns.dns_search, "AutoRemove": self.rm,
            "RestartPolicy": { "Name": policy, "MaximumRetryCount": attempts },
            "LogConfig": { "Type": self.log.log_driver, "Config": parse::pairs(&self.log.log_options) },
            "GroupAdd": self.process.group_add, "Init": self.process.init.then_some(true),
            "Privileged": rights.privileged, "CapAdd": rights.cap_add, "CapDrop": rights.cap_drop,
            "CgroupParent": rights.cgroup_parent, "PidMode": rights.pid, "IpcMode": rights.ipc, "UTSMode": rights.uts,
        });
        let more = json!({
            "Memory": bytes(&limits.memory)?, "MemorySwap": swap, "MemoryReservation": bytes(&limits.memory_reservation)?,
            "NanoCpus": limits.cpus.as_deref().map_or(Ok(0), parse::cpus)?, "CpuShares": limits.cpu_shares,
            "CpusetCpus": limits.cpuset_cpus, "CpusetMems": limits.cpuset_mems, "PidsLimit": limits.pids_limit,
            "BlkioWeight": limits.block_io.blkio_weight, "OomScoreAdj": limits.oom_score_adj,
            "BlkioDeviceReadBps": rates(&limits.block_io.device_read_bps, true)?,
            "BlkioDeviceWriteBps": rates(&limits.block_io.device_write_bps, true)?,
            "BlkioDeviceReadIOps": rates(&limits.block_io.device_read_iops, false)?,
            "BlkioDeviceWriteIOps": rates(&limits.block_io.device_write_iops, false)?,
            "Ulimits": limits.ulimit.iter().map(|limit| parse::ulimit(limit)).collect::<Result<Vec<_>>>()?,
            "Devices": rights.device.iter().filter(|text| text.starts_with('/')).map(|text| device(text)).collect::<Vec<_>>(),
            "DeviceRequests": device_requests(rights)?,
            "DeviceCgroupRules": rights.device_cgroup_rule, "Sysctls": parse::pairs(&rights.sysctl),
            "SecurityOpt": rights.security_opt.iter().map(|option| security(option)).collect::<Result<Vec<_>>>()?,
        });
        if let (Some(host), Value::Object(more)) = (host.as_object_mut(), more) {
            host.extend(more);
        }
        Ok(host)
    }
}

/// Exposed ports, and the host ports that are bound to them.
#[derive(Debug, Default, PartialEq)]
struct Ports {
    exposed: Map<String, Value>,
    bindings: Map<String, Value>,
}

impl Ports {
    /// Parses `80`, `8080:80/udp`, `127.0.0.1:8080:80` or `8000-8002:80-82`.
    fn publish(&mut self, text: &str) -> Result<()> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let parts: Vec<&str> = ports.rsplitn(3, ':').collect();
        let (target, published, address) = match parts[..] {
            [target] => (target, "", ""),
            [target, published] => (target, published, ""),
            [target, published, address] => (target, published, address),
            _ => bail!("invalid port {text:?}: write [ADDRESS:][PORT:]PORT[/PROTOCOL]"),
        };
        let inner = range(target)?;
        let outer = if published.is_empty() { Vec::new() } else { range(published)? };
        if !outer.is_empty() && outer.len() != inner.len() {
            bail!("invalid port {text:?}: both ranges must have the same length");
        }
        for (at, port) in inner.iter().enumerate() {
            let key = format!("{port}/{protocol}");
            let published = outer.get(at).map(u16::to_string).unwrap_or_default();
            self.exposed.insert(key.clone(), json!({}));
            let list = self.bindings.entry(key).or_insert_with(|| json!([]));
            if let Some(list) = list.as_array_mut() {
                list.push(json!({ "HostIp": address.trim_matches(['[', ']']), "HostPort": published }));
            }
        }
        Ok(())
    }

    fn expose(&mut self, text: &str) -> Result<()> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        for port in range(ports)? {
            self.exposed.insert(format!("{port}/{protocol}"), json!({}));
        }
        Ok(())
    }
}

fn range(text: &str) -> Result<Vec<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let port = |text: &str| {
        text.parse::<u16>().with_context(|| format!("invalid port {text:?}: must be a number from 1 to 65535"))
    };
    let range: Vec<u16> = (port(first)?..=port(last)?).collect();
    if range.is_empty() { bail!("invalid range of ports {text:?}") } else { Ok(range) }
}

/// Device requests for `--gpus` and for devices with CDI names.
fn device_requests(rights: &Rights) -> Result<Vec<Value>> {
    let names: Vec<&String> = rights.device.iter().filter(|text| !text.starts_with('/')).collect();
    let named = (!names.is_empty()).then(|| json!({ "Driver": "cdi", "DeviceIDs": names }));
    let Some(text) = rights.gpus.as_deref().map(|text| text.trim_matches('"')) else {
        return Ok(named.into_iter().collect());
    };
    let ids = text.strip_prefix("device=").map(|ids| ids.split(',').collect::<Vec<_>>());
    let count = match text {
        "all" => -1,
        _ if ids.is_some() => 0,
        number => number
            .parse()
            .with_context(|| format!("invalid value {text:?} for --gpus: use all, a number or device=ID"))?,
    };
    let gpus = json!({ "Count": count, "DeviceIDs": ids, "Capabilities": [["gpu"]] });
    Ok(named.into_iter().chain([gpus]).collect())
}

/// Parses `/dev/fuse[:/dev/other][:rwm]`.
fn device(text: &str) -> Value {
    let parts: Vec<&str> = text.split(':').collect();
    let is_access = |part: &str| !part.is_empty() && part.chars().all(|c| "rwm".contains(c));
    let (source, target, access) = match parts[..] {
        [source, second] if is_access(second) => (source, source, second),
        [source, target] => (source, target, "rwm"),
        [source, target, access, ..] => (source, target, access),
        _ => (text, text, "rwm"),
    };
    json!({ "PathOnHost": source, "PathInContainer": target, "CgroupPermissions": access })
}

/// Parses a rate limit of a device, `/dev/sda:1mb`.
fn device_rate(text: &str, bytes: bool) -> Result<Value> {
    let (path, rate) = text.split_once(':').with_context(|| format!("invalid rate {text:?}: write DEVICE:RATE"))?;
    let rate =
        if bytes { parse::bytes(rate)? } else { rate.parse().with_context(|| format!("invalid rate {rate:?}"))? };
    Ok(json!({ "Path": path, "Rate": rate }))
}

/// Replaces the path of a seccomp profile with its content, because the node can't read local files.
fn security(option: &str) -> Result<String> {
    let Some(file) = option.strip_prefix("seccomp=").filter(|file| !["unconfined", "builtin"].contains(file)) else {
        return Ok(option.to_owned());
    };
    let profile =
        crate::flags::input::read_text(file).with_context(|| format!("opening seccomp profile ({file}) failed"))?;
    let profile: Value =
        serde_json::from_str(&profile).with_context(|| format!("seccomp profile {file} is not JSON"))?;
    Ok(format!("seccomp={profile}"))
}

/// Parses the value of `--mount`.
fn mount(text: &str) -> Result<Value> {
    let mut mount = parse::mount(text)?;
    if let (Some("bind"), Some(source)) = (mount["Type"].as_str(), mount["Source"].as_str()) {
        mount["Source"] = absolute_source(source)?.into();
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

    use super::*;

    #[derive(Debug, Parser)]
    #[command(disable_help_flag = true)]
    struct Line {
        #[command(flatten)]
        flags: Flags,
    }

    fn body(line: &str) -> Value {
        Line::try_parse_from(format!("run {line}").split(' ')).unwrap().flags.body(true).unwrap()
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
            assert!(Ports::default().publish(text).is_err(), "{text}");
        }
    }
}
