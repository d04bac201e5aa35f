//! Decides the mounts, masked paths, devices and kernel parameters of a container. Pure; process 1 of the container
//! applies them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use skep_common::container::{NodeNamespaces, SharedSysctl, TmpfsOption, normalize, tmpfs_option};

use crate::spec::{ContainerSpec, Mount, Namespace, Namespaces, Propagation};

/// Paths that contain secrets of the host, or show what other containers do. They are masked: they appear empty.
const MASKED: &[&str] = &[
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
/// Paths that can change the host. They are read-only.
const READ_ONLY: &[&str] = &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];
/// Where cgroups are mounted in a container.
pub(crate) const CGROUP: &str = "/sys/fs/cgroup";
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Default size of `/dev/shm` in bytes.
const SHM_SIZE: u64 = 64 << 20;

/// Group `tty`, which owns terminals.
const TTY_GROUP: u32 = 5;

const NOSUID: u64 = libc::MOUNT_ATTR_NOSUID;
const NODEV: u64 = libc::MOUNT_ATTR_NODEV;
const NOEXEC: u64 = libc::MOUNT_ATTR_NOEXEC;
const RDONLY: u64 = libc::MOUNT_ATTR_RDONLY;

/// A mount to make in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PlannedMount {
    /// Path in the container.
    pub(crate) target: PathBuf,
    pub(crate) what: MountKind,
    /// `MOUNT_ATTR_` flags.
    pub(crate) attributes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MountKind {
    /// A new file system with these options.
    New(&'static str, Vec<(&'static str, String)>),
    /// The container's cgroups.
    Groups,
    /// `/dev/shm` of the host or of the other container whose IPC namespace it uses.
    SharedMemory,
    /// The file with this index among those that the shim prepared.
    File(usize),
    /// The bind mount with this index in the specification.
    Bind {
        /// Index of the mount.
        number: usize,
        /// Whether the image's files at the target are copied to an empty source.
        populate: bool,
    },
}

/// A file that the shim has prepared.
pub(crate) struct PreparedFile {
    pub(crate) target: PathBuf,
    pub(crate) is_writable: bool,
    /// Whether it can be executed, like a script that is a config.
    pub(crate) is_program: bool,
}

/// A device node in `/dev`.
pub(crate) struct DeviceFile {
    pub(crate) name: &'static str,
    pub(crate) major: u32,
    pub(crate) minor: u32,
}

/// The standard devices, which every container has.
pub(crate) const NODES: [DeviceFile; 6] = [
    DeviceFile { name: "null", major: 1, minor: 3 },
    DeviceFile { name: "zero", major: 1, minor: 5 },
    DeviceFile { name: "full", major: 1, minor: 7 },
    DeviceFile { name: "random", major: 1, minor: 8 },
    DeviceFile { name: "urandom", major: 1, minor: 9 },
    DeviceFile { name: "tty", major: 5, minor: 0 },
];
/// Symbolic links in `/dev`.
pub(crate) const LINKS: [(&str, &str); 5] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
];

/// The container's host name.
pub(crate) fn hostname(spec: &ContainerSpec) -> String {
    if spec.names.hostname.is_empty() { spec.id.chars().take(12).collect() } else { spec.names.hostname.clone() }
}

/// The files with the host name and the settings for name resolution: path and content.
pub fn network_files(spec: &ContainerSpec) -> [(&'static str, String); 3] {
    [
        ("/etc/hosts", hosts(spec)),
        ("/etc/hostname", format!("{}\n", hostname(spec))),
        ("/etc/resolv.conf", spec.names.resolv_conf.clone()),
    ]
}

/// The content of /etc/hosts.
pub(crate) fn hosts(spec: &ContainerSpec) -> String {
    let mut out = String::from(
        "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::\tip6-localnet\nff00::\tip6-mcastprefix\n\
         ff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n",
    );
    if !spec.names.base_hosts.is_empty() {
        out = format!("{}\n", spec.names.base_hosts.trim_end());
    }
    for (ip, names) in &spec.names.hosts {
        out.push_str(ip);
        out.push('\t');
        out.push_str(&names.join(" "));
        out.push('\n');
    }
    out
}

/// The default `PATH`, and then these variables (`NAME=value` or `NAME`). Each name keeps its first position and gets
/// its last value.
pub fn merge_variables<'a>(variables: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let (mut merged, mut positions) = (vec![format!("PATH={DEFAULT_PATH}")], BTreeMap::from([("PATH", 0)]));
    for variable in variables {
        let name = variable.split_once('=').map_or(variable.as_str(), |(name, _)| name);
        let position = *positions.entry(name).or_insert(merged.len());
        match merged.get_mut(position) {
            Some(known) => known.clone_from(variable),
            None => merged.push(variable.clone()),
        }
    }
    merged
}

/// The environment: defaults for variables that programs expect, in Docker's order, and those of the specification.
pub(crate) fn environment(spec: &ContainerSpec, home: &str) -> Vec<String> {
    let mut defaults = vec![format!("HOSTNAME={}", hostname(spec))];
    defaults.extend(spec.streams.tty.then(|| "TERM=xterm".to_owned()));
    let mut out = merge_variables(defaults.iter().chain(&spec.process.env));
    out.retain(|pair| pair.contains('='));
    let home = format!("HOME={home}");
    match out.iter_mut().find(|known| known.starts_with("HOME=")) {
        Some(empty) if *empty == "HOME=" => *empty = home,
        Some(_) => {}
        None => out.push(home),
    }
    out
}

/// The masked paths. `throttle_counters`: directories with counters of thermal throttling, which show the load of other
/// containers.
pub(crate) fn masked(spec: &ContainerSpec, throttle_counters: Vec<PathBuf>) -> Vec<PathBuf> {
    if spec.security.privileged || spec.security.show_system_paths {
        return Vec::new();
    }
    with_defaults(MASKED, &spec.security.masked_paths).chain(throttle_counters).collect()
}

/// The read-only paths.
pub(crate) fn read_only(spec: &ContainerSpec) -> Vec<PathBuf> {
    if spec.security.privileged || spec.security.show_system_paths {
        return Vec::new();
    }
    with_defaults(READ_ONLY, &spec.security.read_only_paths).collect()
}

fn with_defaults(defaults: &[&str], more: &[PathBuf]) -> impl Iterator<Item = PathBuf> {
    let more = more.iter().filter(move |path| !defaults.iter().any(|known| path.starts_with(known)));
    defaults.iter().map(PathBuf::from).chain(more.cloned())
}

/// The kernel parameters to set in the container's own namespaces. Fails if a parameter would change the host.
pub(crate) fn sysctls(spec: &ContainerSpec, shared: NodeNamespaces) -> Result<BTreeMap<String, String>, SharedSysctl> {
    let wanted = &spec.security.sysctls;
    wanted.iter().try_for_each(|(name, _)| shared.check_sysctl(name))?;
    let mut out = BTreeMap::new();
    if !shared.network {
        // With its own network namespace, a container needs no privileges for ports below 1024 and for ping.
        out.insert("net.ipv4.ip_unprivileged_port_start".to_owned(), "0".to_owned());
        out.insert("net.ipv4.ping_group_range".to_owned(), "0 2147483647".to_owned());
    }
    out.extend(wanted.iter().cloned());
    Ok(out)
}

/// Whether the user has mounted a directory of the host on this one.
fn has_mount(spec: &ContainerSpec, target: &str) -> bool {
    spec.filesystem.mounts.iter().any(|mount| normalize(mount.target()).is_some_and(|path| path == Path::new(target)))
}

/// Whether the user has mounted a directory on `/dev`.
pub(crate) fn has_own_dev(spec: &ContainerSpec) -> bool {
    has_mount(spec, "/dev")
}

/// All mounts of a container, in the order in which they are made. `devices_filtered`: whether the devices cgroup
/// limits access to devices; without it, device nodes on bind mounts are disabled.
///
/// A mount replaces an earlier one with the same target, and a parent directory comes before its subdirectories. The
/// kernel's file systems come last, so that a symbolic link in a volume can't redirect them.
pub(crate) fn mounts(spec: &ContainerSpec, files: &[PreparedFile], devices_filtered: bool) -> Vec<PlannedMount> {
    let mut list = kernel_mounts(spec);
    if has_mount(spec, "/sys") {
        // The user's mount contains the cgroups of the host, which monitoring programs read.
        list.retain(|planned| planned.target != Path::new(CGROUP));
    }
    for (number, file) in files.iter().enumerate() {
        let fixed = NOSUID | NODEV | if file.is_program { 0 } else { NOEXEC };
        let attributes = fixed | if file.is_writable { 0 } else { RDONLY };
        list.push(PlannedMount { target: file.target.clone(), what: MountKind::File(number), attributes });
    }
    let protects_system = !spec.security.privileged && !spec.security.show_system_paths;
    for (number, mount) in spec.filesystem.mounts.iter().enumerate() {
        let target = normalize(mount.target()).unwrap_or_else(|| mount.target().to_owned());
        let place = match mount {
            Mount::Bind { read_only, fill, .. } => {
                let dead = !devices_filtered && !spec.security.privileged;
                // Writing to /sys can change the host.
                let read_only = *read_only || protects_system && target.starts_with("/sys");
                let attributes = if read_only { RDONLY } else { 0 } | if dead { NODEV } else { 0 };
                PlannedMount { target, what: MountKind::Bind { number, populate: *fill }, attributes }
            }
            Mount::Tmpfs { size, mode, read_only, exec, options, .. } => {
                let mut parameters =
                    vec![("source", "tmpfs".to_owned()), ("mode", format!("{:o}", mode.unwrap_or(0o1777)))];
                parameters.extend(size.map(|size| ("size", size.to_string())));
                let fixed = NOSUID | NODEV | if *exec { 0 } else { NOEXEC } | if *read_only { RDONLY } else { 0 };
                let attributes = tmpfs(options, &spec.namespaces, &mut parameters, fixed);
                // Without a filter, a device node on the tmpfs would give access to the host.
                let attributes = attributes | if devices_filtered { 0 } else { NODEV };
                PlannedMount { target, what: MountKind::New("tmpfs", parameters), attributes }
            }
        };
        list.push(place);
    }
    order(list)
}

/// Whether the mount at `path` is a tmpfs with the mode 555. It becomes read-only, because root would ignore that mode.
/// Stacks use it for a read-only directory whose files are configs.
pub(crate) fn is_unwritable(spec: &ContainerSpec, path: &Path) -> bool {
    let mut mounts = spec.filesystem.mounts.iter();
    mounts.any(|mount| matches!(mount, Mount::Tmpfs { mode: Some(0o555), target, .. } if target == path))
}

/// Applies options of a tmpfs to its parameters and attributes. The last one of a kind counts.
fn tmpfs(
    options: &[String],
    namespaces: &Namespaces,
    parameters: &mut Vec<(&'static str, String)>,
    mut attributes: u64,
) -> u64 {
    const PARAMETERS: [&str; 7] = ["uid", "gid", "mode", "size", "nr_inodes", "nr_blocks", "mpol"];
    let mut set = |flag: u64, on: bool| attributes = if on { attributes | flag } else { attributes & !flag };
    for option in options.iter().filter_map(|option| tmpfs_option(option)) {
        match option {
            TmpfsOption::Exec(on) => set(NOEXEC, !on),
            TmpfsOption::Suid(on) => set(NOSUID, !on),
            TmpfsOption::Dev(on) => set(NODEV, !on),
            TmpfsOption::ReadOnly(on) => set(RDONLY, on),
            TmpfsOption::AccessTime(on) => set(libc::MOUNT_ATTR_NOATIME, !on),
            TmpfsOption::Ignored => {}
            TmpfsOption::Parameter(name, value) => {
                let Some(name) = PARAMETERS.into_iter().find(|known| *known == name) else { continue };
                let id = value.parse().unwrap_or(0);
                let value = match name {
                    "uid" => namespaces.owner(id, 0).0.to_string(),
                    "gid" => namespaces.owner(0, id).1.to_string(),
                    _ => value.to_owned(),
                };
                parameters.retain(|(known, _)| *known != name);
                parameters.push((name, value));
            }
        }
    }
    attributes
}

fn kernel_mounts(spec: &ContainerSpec) -> Vec<PlannedMount> {
    let place = |target: &str, kind, options: &[(&'static str, &str)], attributes| {
        let options = options.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        PlannedMount { target: target.into(), what: MountKind::New(kind, options), attributes }
    };
    let fixed = NOSUID | NODEV | NOEXEC;
    let system = if spec.security.privileged { fixed } else { fixed | RDONLY };
    let group = spec.namespaces.owner(0, TTY_GROUP).1.to_string();
    let terminals = [("ptmxmode", "0666"), ("mode", "0620"), ("gid", group.as_str())];
    let shm = spec.filesystem.shm_size.unwrap_or(SHM_SIZE);
    let shm = match &spec.namespaces.ipc {
        Namespace::Host | Namespace::Of(_) => {
            Some(PlannedMount { target: "/dev/shm".into(), what: MountKind::SharedMemory, attributes: fixed })
        }
        Namespace::Own if shm == 0 => None,
        Namespace::Own => {
            let size = shm.to_string();
            Some(place("/dev/shm", "tmpfs", &[("source", "shm"), ("mode", "1777"), ("size", &size)], fixed))
        }
    };
    let others = vec![
        place("/proc", "proc", &[], fixed),
        place("/dev", "tmpfs", &[("mode", "755"), ("size", "65536k")], NOSUID),
        place("/dev/pts", "devpts", &terminals, NOSUID | NOEXEC),
        place("/dev/mqueue", "mqueue", &[], fixed),
        place("/sys", "sysfs", &[], system),
        PlannedMount { target: CGROUP.into(), what: MountKind::Groups, attributes: system },
    ];
    others.into_iter().chain(shm).collect()
}

fn order(list: Vec<PlannedMount>) -> Vec<PlannedMount> {
    let mut out: Vec<PlannedMount> = Vec::with_capacity(list.len());
    for place in list {
        match out.iter_mut().find(|known| known.target == place.target) {
            Some(known) => *known = place,
            None => out.push(place),
        }
    }
    out.sort_by_key(|place| (is_in_kernel_file_system(&place.target), place.target.components().count()));
    out
}

/// Whether a path is in a kernel file system. Doesn't resolve symbolic links.
pub(crate) fn is_in_kernel_file_system(path: &Path) -> bool {
    ["/proc", "/sys", "/dev"].iter().any(|kernel| path.starts_with(kernel))
}

/// The flag of mount(2) for the propagation of a bind mount.
pub(crate) fn propagation(of: Propagation) -> u64 {
    match of {
        Propagation::Private => libc::MS_PRIVATE,
        Propagation::Slave => libc::MS_SLAVE,
        Propagation::Shared => libc::MS_SHARED,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use super::*;

    fn spec() -> ContainerSpec {
        ContainerSpec::new("0123456789abcdef", vec!["/l".into()], vec!["sh".into()])
    }

    fn bind(target: &str) -> Mount {
        Mount::bind("/x", target, false)
    }

    fn built(spec: &ContainerSpec) -> Vec<PlannedMount> {
        let file =
            |target: &str, is_writable, is_program| PreparedFile { target: target.into(), is_writable, is_program };
        mounts(
            spec,
            &[file("/etc/hosts", true, false), file("/run/secrets/s", false, false), file("/run.sh", false, true)],
            true,
        )
    }

    fn position(places: &[PlannedMount], target: &str) -> usize {
        places.iter().position(|place| place.target == Path::new(target)).unwrap()
    }

    #[test]
    fn cgroups_and_system_files_are_read_only() {
        let places = built(&spec());
        for target in ["/sys", CGROUP, "/run/secrets/s"] {
            assert_ne!(places[position(&places, target)].attributes & RDONLY, 0, "{target}");
        }
        assert!(read_only(&spec()).contains(&"/proc/sys".into()));
    }

    #[test]
    fn only_programs_among_the_prepared_files_can_be_executed() {
        let places = built(&spec());
        for (target, is_program) in [("/etc/hosts", false), ("/run/secrets/s", false), ("/run.sh", true)] {
            assert_eq!(places[position(&places, target)].attributes & NOEXEC == 0, is_program, "{target}");
        }
    }

    #[test]
    fn mounts_of_the_system_directories_of_the_host() {
        let mut wish = spec();
        wish.filesystem.mounts = vec![bind("/sys"), bind("/dev")];
        let places = built(&wish);
        assert_ne!(places[position(&places, "/sys")].attributes & RDONLY, 0, "a container can't change the host");
        assert!(places.iter().all(|place| place.target != Path::new(CGROUP)), "the cgroups of the host are visible");
        assert!(has_own_dev(&wish) && position(&places, "/dev") < position(&places, "/dev/pts"));
        wish.security.privileged = true;
        let places = built(&wish);
        assert_eq!(places[position(&places, "/sys")].attributes & RDONLY, 0);
    }

    #[test]
    fn tmpfs_options() {
        let planned = |options: &[&str], devices_filtered| {
            let mut wish = spec();
            let options = options.iter().map(|option| (*option).to_owned()).collect();
            let (target, size) = (PathBuf::from("/t"), Some(4096));
            wish.filesystem.mounts =
                vec![Mount::Tmpfs { target, size, mode: None, read_only: false, exec: false, options }];
            let places = mounts(&wish, &[], devices_filtered);
            let place = places[position(&places, "/t")].clone();
            let MountKind::New(_, parameters) = place.what else { panic!("not a tmpfs") };
            let parameters: Vec<_> = parameters.into_iter().map(|(name, value)| format!("{name}={value}")).collect();
            (parameters.join(","), place.attributes)
        };
        let fixed = NOSUID | NODEV | NOEXEC;
        for (options, parameters, attributes) in [
            (&[][..], "source=tmpfs,mode=1777,size=4096", fixed),
            (&["uid=5", "gid=6", "size=10%", "defaults"], "source=tmpfs,mode=1777,uid=5,gid=6,size=10%", fixed),
            (&["noatime", "suid"], "source=tmpfs,mode=1777,size=4096", NODEV | NOEXEC | libc::MOUNT_ATTR_NOATIME),
            (&["exec", "dev", "ro"], "source=tmpfs,mode=1777,size=4096", NOSUID | RDONLY),
        ] {
            assert_eq!(planned(options, true), (parameters.to_owned(), attributes), "{options:?}");
        }
        assert_eq!(planned(&["dev"], false).1, fixed, "device nodes need a filter");
    }

    #[test]
    fn shared_memory_comes_with_the_ipc_namespace() {
        let mut wish = spec();
        let shm = |wish: &ContainerSpec| {
            built(wish).into_iter().find(|place| place.target == Path::new("/dev/shm")).map(|place| place.what)
        };
        assert!(matches!(shm(&wish), Some(MountKind::New("tmpfs", _))));
        wish.filesystem.shm_size = Some(0);
        assert_eq!(shm(&wish), None);
        wish.namespaces.ipc = Namespace::Host;
        assert_eq!(shm(&wish), Some(MountKind::SharedMemory));
    }

    /// GHSA-jq35-85cj-fj4p, GHSA-6fw5-f8r9-fgfm.
    #[test]
    fn side_channels_are_masked() {
        let counter = PathBuf::from("/sys/devices/system/cpu/cpu0/thermal_throttle");
        let masked = masked(&spec(), vec![counter.clone()]);
        for path in ["/proc/interrupts", "/sys/devices/virtual/powercap", "/sys/firmware"] {
            assert!(masked.contains(&path.into()), "{path}");
        }
        assert!(masked.contains(&counter));
    }

    /// CVE-2026-53488 and similar attacks: labels come from images, so they must not affect how a container is created.
    #[test]
    fn labels_have_no_effect() {
        let mut wish = spec();
        let plain = built(&wish);
        for (name, value) in [
            ("io.kubernetes.container.seccomp", "unconfined"),
            ("org.opencontainers.image.runtime", "/tmp/x"),
            ("run.oci.hooks.stdout", "/etc/cron.d/x"),
            ("com.docker.swarm.privileged", "true"),
            ("cdi.k8s.io/x", "vendor.com/device=all"),
        ] {
            wish.labels.push((name.into(), value.into()));
        }
        assert_eq!(built(&wish), plain);
        assert_eq!((masked(&wish, vec![]).len(), read_only(&wish).len()), (MASKED.len(), READ_ONLY.len()));
    }

    #[test]
    fn sysctls_never_change_the_host() {
        let on_host = NodeNamespaces { network: true, ipc: false };
        assert_eq!(sysctls(&spec(), on_host), Ok(BTreeMap::new()));
        let mut wanted = spec();
        wanted.security.sysctls = vec![("net.ipv4.ip_forward".into(), "1".into())];
        assert_eq!(sysctls(&wanted, NodeNamespaces::default()).map(|all| all.len()), Ok(3));
        assert!(sysctls(&wanted, on_host).is_err());
    }

    #[test]
    fn user_mounts_replace_default_mounts() {
        let mut wish = spec();
        wish.filesystem.mounts = vec![bind("/etc/hosts"), bind("/etc")];
        let places = built(&wish);
        assert_eq!(places[position(&places, "/etc/hosts")].what, MountKind::Bind { number: 0, populate: false });
        for (first, second) in [
            ("/etc", "/etc/hosts"),
            ("/proc", CGROUP),
            // A user's mount can't cover the kernel's file systems.
            ("/etc/hosts", "/proc"),
        ] {
            assert!(position(&places, first) < position(&places, second), "{first} {second}");
        }
        wish.filesystem.mounts.push(bind("/dev/shm/z"));
        let places = built(&wish);
        assert!(position(&places, "/dev/shm") < position(&places, "/dev/shm/z"));
    }

    #[test]
    fn bind_mounts_are_nodev_without_a_device_filter() {
        let mut wish = spec();
        wish.filesystem.mounts.push(bind("/data"));
        for filtered in [true, false] {
            let places = mounts(&wish, &[], filtered);
            assert_eq!(places[position(&places, "/data")].attributes & NODEV == 0, filtered);
        }
    }

    #[test]
    fn environment_has_defaults() {
        let mut wish = spec();
        wish.process.env = vec!["B=1".into(), "A=2".into(), "B=3".into(), "HOME=".into(), "UNSET".into()];
        assert_eq!(
            environment(&wish, "/root"),
            [&format!("PATH={DEFAULT_PATH}"), "HOSTNAME=0123456789ab", "B=3", "A=2", "HOME=/root"]
        );
    }
}
