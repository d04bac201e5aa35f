//! Validates specifications before anything is created. Doesn't read the host or the image.

use std::path::{Path, PathBuf};

use skep_common::container::{self as rules, MAX_FILES, normalize};

use super::{ContainerSpec, FileSystem, MAX_FILES_BYTES, MAX_LAYERS, Mount, ProcessSpec};
use crate::device_filter;
use crate::security::caps;

/// Why a specification is invalid.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    /// The container's id is invalid.
    #[error("container id {0:?}: use 1 to 128 of A-Z a-z 0-9 _ . - and begin with a letter or digit")]
    Id(String),
    /// The value of a field is invalid.
    #[error("{field} {value:?}: {reason}")]
    Field {
        /// Name of the field.
        field: &'static str,
        /// Its value.
        value: String,
        /// What is wrong, or what to do.
        reason: &'static str,
    },
    /// A capability is unknown.
    #[error(transparent)]
    Capability(#[from] caps::Error),
}

/// Whether `id` is a valid container id. Ids are used as names of files and cgroups.
pub fn valid_id(id: &str) -> bool {
    (1..=128).contains(&id.len())
        && id.starts_with(|character: char| character.is_ascii_alphanumeric())
        && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

impl ContainerSpec {
    /// A container that runs a program in these layers, with default options.
    pub fn new(id: impl Into<String>, layers: Vec<PathBuf>, args: Vec<String>) -> Self {
        let process = ProcessSpec { args, ..ProcessSpec::default() };
        let filesystem = FileSystem { layers, ..FileSystem::default() };
        ContainerSpec { id: id.into(), process, filesystem, ..Self::default() }
    }

    /// Checks everything that doesn't depend on the image or the host.
    pub fn validate(&self) -> Result<(), Error> {
        if !valid_id(&self.id) {
            return Err(Error::Id(self.id.clone()));
        }
        self.validate_process()?;
        self.validate_files()?;
        self.validate_limits()?;
        caps::resolve(&self.security.cap_add, &self.security.cap_drop)?;
        for (name, _) in &self.security.sysctls {
            if !rules::is_namespaced_sysctl(name) {
                return Err(field(
                    "sysctl",
                    name,
                    "only net.*, fs.mqueue.* and kernel.msg*, sem and shm* belong to a container",
                ));
            }
        }
        Ok(())
    }

    /// The signal that asks the container's process to end.
    pub fn stop_signal(&self) -> i32 {
        rules::signal(&self.process.stop_signal).unwrap_or(libc::SIGTERM)
    }

    fn validate_process(&self) -> Result<(), Error> {
        match self.process.args.first() {
            Some(program) if !program.is_empty() => {}
            _ => return Err(field("args", "", "name a program; the image has neither entrypoint nor command")),
        }
        let texts = [&self.process.cwd, &self.process.user, &self.names.hostname, &self.names.domainname];
        for text in self.process.args.iter().chain(&self.process.env).chain(texts) {
            if text.contains('\0') {
                return Err(field("text", text, "a NUL character can't be passed to a program"));
            }
        }
        for pair in &self.process.env {
            if pair.is_empty() || pair.starts_with('=') {
                return Err(field("env", pair, "write NAME=value"));
            }
        }
        if !self.process.stop_signal.is_empty() && rules::signal(&self.process.stop_signal).is_none() {
            return Err(field(
                "stop signal",
                &self.process.stop_signal,
                "use a name such as SIGTERM, or a number from 1 to 64",
            ));
        }
        if self.names.hostname.len() > rules::MAX_HOSTNAME
            || self
                .names
                .hostname
                .chars()
                .any(|character| character.is_whitespace() || character.is_control() || character == '/')
        {
            return Err(field("hostname", &self.names.hostname, "at most 64 characters without spaces"));
        }
        let broken = |text: &String| {
            text.is_empty() || text.chars().any(|character| character.is_whitespace() || character.is_control())
        };
        for (ip, names) in &self.names.hosts {
            if broken(ip) || names.is_empty() || names.iter().any(broken) {
                return Err(field("hosts", ip, "an address and at least one name, without spaces"));
            }
        }
        if !self.process.cwd.is_empty() {
            let cwd = normalize(Path::new(&self.process.cwd))
                .ok_or_else(|| field("working directory", &self.process.cwd, "must be absolute"))?;
            if !rules::is_working_dir(&cwd) {
                return Err(field("working directory", &self.process.cwd, "can't be in /proc or /sys"));
            }
        }
        Ok(())
    }

    fn validate_files(&self) -> Result<(), Error> {
        if self.filesystem.layers.is_empty() || self.filesystem.layers.len() > MAX_LAYERS {
            return Err(field("layers", &self.filesystem.layers.len().to_string(), "from 1 to 127 are possible"));
        }
        for layer in &self.filesystem.layers {
            if !layer.is_absolute() {
                return Err(field("layer", &layer.to_string_lossy(), "must be an absolute path"));
            }
        }
        let trees = self.filesystem.trees.iter().map(|tree| tree.target.as_path());
        let files = self.filesystem.files.iter().map(|file| file.path.as_path());
        for path in self.filesystem.mounts.iter().map(Mount::target).chain(trees).chain(files) {
            let shown = path.to_string_lossy();
            let Some(target) = normalize(path) else {
                return Err(field("mount target", &shown, "must be absolute"));
            };
            if !rules::is_mount_target(&target) {
                return Err(field("mount target", &shown, "is used by the runtime; choose another path"));
            }
            if path.to_str().is_none_or(|text| text.contains('\0')) {
                return Err(field("mount target", &shown, "must be UTF-8"));
            }
        }
        for mount in &self.filesystem.mounts {
            if let Mount::Bind { source, .. } = mount
                && (!source.is_absolute() || source.to_str().is_none())
            {
                return Err(field("mount source", &source.to_string_lossy(), "must be absolute and UTF-8"));
            }
        }
        // CDI devices are resolved and validated later.
        for device in self.security.devices.iter().filter(|device| !device.is_name()) {
            let target = device.target.to_string_lossy();
            if normalize(&device.target).is_none_or(|target| !rules::is_mount_target(&target)) {
                return Err(field("device target", &target, "must be an absolute path, usually in /dev"));
            }
            if device.access.is_empty() || !device.access.chars().all(|character| "rwm".contains(character)) {
                return Err(field("device access", &device.access, "use r, w and m"));
            }
        }
        if let Some(rule) =
            self.security.device_rules.iter().find(|rule| device_filter::DeviceRule::parse(rule).is_none())
        {
            return Err(field("device rule", rule, "write it as \"c 189:* rwm\""));
        }
        if self.filesystem.files.len() > MAX_FILES
            || self.filesystem.files.iter().map(|file| file.bytes.len()).sum::<usize>() > MAX_FILES_BYTES
        {
            return Err(field(
                "files",
                &self.filesystem.files.len().to_string(),
                "at most 512 secrets and configs, 64 MiB together",
            ));
        }
        Ok(())
    }

    fn validate_limits(&self) -> Result<(), Error> {
        if let Some(bytes) = self.resources.memory_bytes
            && !(rules::MIN_MEMORY..i64::MAX as u64 / 2).contains(&bytes)
        {
            return Err(field("memory", &bytes.to_string(), "the minimum is 6 MiB (6291456)"));
        }
        if let (Some(swap), memory) = (self.resources.memory_swap, self.resources.memory_bytes)
            && swap != -1
            && memory.is_none_or(|memory| i64::try_from(memory).is_ok_and(|memory| swap < memory))
        {
            return Err(field("memory and swap", &swap.to_string(), "needs a memory limit that isn't larger, or -1"));
        }
        if let Some(nano) = self.resources.nano_cpus
            && !rules::NANO_CPUS.contains(&nano)
        {
            return Err(field("cpus", &nano.to_string(), "at least 0.001 of a CPU (1000000)"));
        }
        if !rules::OOM_SCORES.contains(&self.process.oom_score_adj.into()) {
            return Err(field("oom score", &self.process.oom_score_adj.to_string(), "from -1000 to 1000"));
        }
        if self.log.max_size < 4096 || !(1..=10_000).contains(&self.log.max_files) {
            return Err(field(
                "log",
                &format!("{}x{}", self.log.max_files, self.log.max_size),
                "at least one file of 4096 bytes",
            ));
        }
        if self.security.privileged && self.namespaces.users.is_some() {
            return Err(field("privileged", "true", "needs the node's users: use --userns=host as well"));
        }
        for limit in &self.process.ulimits {
            if rules::ulimit(&limit.name).is_none() || limit.soft > limit.hard {
                return Err(field("ulimit", &limit.name, "unknown, or its soft limit is above the hard one"));
            }
        }
        Ok(())
    }
}

fn field(field: &'static str, value: &str, reason: &'static str) -> Error {
    Error::Field { field, value: value.chars().take(256).collect(), reason }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
    use super::super::{Device, Ulimit};
    use super::*;

    fn good() -> ContainerSpec {
        ContainerSpec::new("abc", vec!["/layers/1".into()], vec!["true".into()])
    }

    #[test]
    fn a_minimal_specification_is_valid() {
        assert_eq!(good().validate(), Ok(()));
    }

    #[test]
    fn invalid_specifications_are_refused() {
        type Spoil = fn(&mut ContainerSpec);
        let bind = |target: &str| Mount::bind("/a", target, false);
        let table: Vec<(&str, Spoil)> = vec![
            ("empty id", |spec| spec.id.clear()),
            ("slash in id", |spec| spec.id = "a/b".into()),
            ("dots", |spec| spec.id = "..".into()),
            ("no program", |spec| spec.process.args.clear()),
            ("empty program", |spec| spec.process.args = vec![String::new()]),
            ("nul", |spec| spec.process.args.push("a\0b".into())),
            ("nameless env", |spec| spec.process.env.push("=x".into())),
            ("relative cwd", |spec| spec.process.cwd = "work".into()),
            ("cwd by descriptor", |spec| spec.process.cwd = "/proc/self/fd/7".into()),
            ("cwd by detour", |spec| spec.process.cwd = "/a/../proc/self/fd/7".into()),
            ("no layer", |spec| spec.filesystem.layers.clear()),
            ("relative layer", |spec| spec.filesystem.layers.push("x".into())),
            ("capability", |spec| spec.security.cap_add.push("FLY".into())),
            ("host sysctl", |spec| spec.security.sysctls.push(("kernel.core_pattern".into(), "|x".into()))),
            ("sysctl escape", |spec| spec.security.sysctls.push(("net./../kernel/x".into(), "1".into()))),
            ("tiny memory", |spec| spec.resources.memory_bytes = Some(4096)),
            ("swap without memory", |spec| spec.resources.memory_swap = Some(1 << 30)),
            ("no cpu", |spec| spec.resources.nano_cpus = Some(0)),
            ("oom score", |spec| spec.process.oom_score_adj = 1001),
            ("log", |spec| spec.log.max_files = 0),
            ("ulimit", |spec| spec.process.ulimits.push(Ulimit { name: "speed".into(), soft: 1, hard: 1 })),
            ("ulimit order", |spec| spec.process.ulimits.push(Ulimit { name: "nofile".into(), soft: 2, hard: 1 })),
            ("device rule", |spec| spec.security.device_rules.push("c 1:3".into())),
            ("device access", |spec| spec.security.devices.push(Device { access: "x".into(), ..Device::default() })),
            ("signal", |spec| spec.process.stop_signal = "SIGNOPE".into()),
            ("hosts line", |spec| spec.names.hosts.push(("1.2.3.4".into(), vec!["a\n6.6.6.6 b".into()]))),
        ];
        for (what, spoil) in table {
            let mut spec = good();
            spoil(&mut spec);
            assert!(spec.validate().is_err(), "{what} was accepted");
        }
        for target in ["/", "/proc", "/proc/sys", "/proc/self/fd", "x/y", "/a/.."] {
            let mut spec = good();
            spec.filesystem.mounts.push(bind(target));
            assert!(spec.validate().is_err(), "{target} was accepted");
        }
        let mut spec = good();
        spec.filesystem.mounts.push(bind("/dev/shm/x"));
        assert_eq!(spec.validate(), Ok(()));
    }
}
