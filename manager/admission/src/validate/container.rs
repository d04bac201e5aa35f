//! Validates the program, the user, the capabilities and the kernel parameters of a container.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use skep_common::{container as rules, template};
use skep_proto::NamespaceMode;
use skep_proto::v1::{ContainerSpec, HealthConfig};
use skep_state::State;

use super::error::{Error, invalid};
use super::fields::is_duration;
use super::{files, host};

/// Maximum size of an argument or environment variable in the kernel, including the terminating NUL.
const ARGUMENT: usize = 128 << 10;
/// Maximum length of a user or group.
const MAX_ACCOUNT_LENGTH: usize = 256;

const FIELD: &str = "TaskTemplate.ContainerSpec";

fn field(name: &str) -> String {
    format!("{FIELD}.{name}")
}

/// Validates a container, and replaces names of secrets and configs by ids.
pub(super) fn check(state: &State, container: &mut ContainerSpec) -> Result<(), Error> {
    let image = container.image.trim();
    if image.is_empty() || image.contains(char::is_whitespace) {
        return Err(invalid(field("Image"), "an image reference without spaces is required"));
    }
    check_program(container)?;
    check_env(&container.env)?;
    check_accounts(container)?;
    check_stop(container)?;
    check_rights(container)?;
    check_kernel(container)?;
    if let Some(health) = &container.healthcheck {
        check_health(health)?;
    }
    host::check(container)?;
    files::check(state, container)
}

fn check_program(container: &ContainerSpec) -> Result<(), Error> {
    for (name, list) in [("Command", &container.command), ("Args", &container.args)] {
        if let Some(text) = list.iter().find(|text| text.contains('\0') || text.len() >= ARGUMENT) {
            let shown: String = text.chars().take(40).collect();
            let why = format!("`{shown}` can't be an argument: it has a NUL in it or more than {ARGUMENT} bytes");
            return Err(invalid(field(name), why));
        }
    }
    // Without a command, the entry point of the image is used. One empty word removes it, and the arguments or the
    // image's command name the program.
    let words = if container.command == [""] { &container.args } else { &container.command };
    if words.first().is_some_and(String::is_empty) {
        return Err(invalid(field("Command"), "the command has an empty executable name"));
    }
    let dir = container.dir.as_str();
    if dir.is_empty() {
        return Ok(());
    }
    let normal = rules::normalize(Path::new(dir)).filter(|_| !dir.contains('\0'));
    let normal = normal.ok_or_else(|| invalid(field("Dir"), format!("`{dir}` is not an absolute path")))?;
    if !rules::is_working_dir(&normal) {
        return Err(invalid(field("Dir"), format!("`{dir}` lies in /proc or /sys, where no program can start")));
    }
    Ok(())
}

fn check_env(env: &[String]) -> Result<(), Error> {
    for entry in env {
        let shown: String = entry.chars().take(80).collect();
        if entry.starts_with('=') || entry.is_empty() {
            return Err(invalid(field("Env"), format!("`{shown}` has no name: write NAME=VALUE")));
        }
        if entry.contains('\0') || entry.len() >= ARGUMENT {
            let why = format!("`{}` can't be a variable: it has a NUL in it or more than {ARGUMENT} bytes", shown);
            return Err(invalid(field("Env"), why.replace('\0', "\\0")));
        }
        template::expand_variable(entry, |_| "x".to_owned())
            .map_err(|error| invalid(field("Env"), format!("`{shown}`: {error}")))?;
    }
    Ok(())
}

/// Checks the form `name|uid[:group|gid]`. The worker looks the names up in the image.
fn check_accounts(container: &ContainerSpec) -> Result<(), Error> {
    let account = |text: &str| {
        let plain =
            |character: char| !character.is_whitespace() && !character.is_control() && !matches!(character, ':' | '/');
        let number = text.bytes().all(|byte| byte.is_ascii_digit());
        text.len() <= MAX_ACCOUNT_LENGTH
            && text.chars().all(plain)
            && (text.is_empty() || !number || text.parse::<i32>().is_ok())
    };
    let user = container.user.as_str();
    let right = match user.split_once(':') {
        Some((user, group)) => account(user) && account(group) && !group.is_empty(),
        None => account(user),
    };
    if !right {
        return Err(invalid(
            field("User"),
            format!("invalid user `{user}`: use NAME or UID, optionally followed by :GROUP or :GID"),
        ));
    }
    match container.groups.iter().find(|group| group.is_empty() || !account(group)) {
        Some(group) => Err(invalid(field("Groups"), format!("invalid group `{group}`: use a name or a number"))),
        None => Ok(()),
    }
}

fn check_stop(container: &ContainerSpec) -> Result<(), Error> {
    if !container.stop_signal.is_empty() && rules::signal(&container.stop_signal).is_none() {
        let why = format!(
            "unknown signal `{}`: use a name such as SIGTERM or SIGRTMIN+3, or a number from 1 to 64",
            container.stop_signal
        );
        return Err(invalid(field("StopSignal"), why));
    }
    match container.stop_grace_period_ns {
        Some(grace) if !is_duration(grace) => Err(invalid(field("StopGracePeriod"), "must be between 0 and one year")),
        _ => Ok(()),
    }
}

fn check_rights(container: &ContainerSpec) -> Result<(), Error> {
    for (name, list) in [("CapabilityAdd", &container.capability_add), ("CapabilityDrop", &container.capability_drop)] {
        if let Some(unknown) = list
            .iter()
            .find(|capability| rules::capability(capability).is_none() && !rules::is_all_capabilities(capability))
        {
            let why = format!("unknown capability `{unknown}`: use a name such as CAP_NET_ADMIN, or ALL");
            return Err(invalid(field(name), why));
        }
    }
    Ok(())
}

fn check_kernel(container: &ContainerSpec) -> Result<(), Error> {
    for (name, value) in &container.sysctls {
        if !rules::is_namespaced_sysctl(name) {
            let why =
                "only net.*, fs.mqueue.*, kernel.msg*, kernel.sem and kernel.shm* are separate for each container";
            return Err(invalid(field("Sysctls"), format!("`{name}` can't be set: {why}")));
        }
        if value.is_empty() || value.contains(['\0', '\n']) {
            return Err(invalid(field("Sysctls"), format!("`{name}` needs a value of one line")));
        }
    }
    let mut seen = BTreeSet::new();
    for limit in &container.ulimits {
        let name = &limit.name;
        let Some(known) = rules::ulimit(name) else {
            let why = format!("unknown ulimit `{name}`: use a name such as nofile or nproc");
            return Err(invalid(field("Ulimits"), why));
        };
        if limit.soft < -1 || limit.hard < -1 {
            return Err(invalid(field("Ulimits"), format!("{name}: the minimum is -1, which means no limit")));
        }
        // -1 means no limit.
        let order = |value: i64| u64::try_from(value).unwrap_or(u64::MAX);
        if order(limit.soft) > order(limit.hard) {
            let why = format!("{name}: the soft limit ({}) is above the hard one ({})", limit.soft, limit.hard);
            return Err(invalid(field("Ulimits"), why));
        }
        if !seen.insert(known) {
            return Err(invalid(field("Ulimits"), format!("{name} is given twice")));
        }
    }
    if !rules::OOM_SCORES.contains(&container.oom_score_adj) {
        return Err(invalid(field("OomScoreAdj"), "must be between -1000 and 1000"));
    }
    Ok(())
}

/// Refuses kernel parameters in namespaces that the container shares with the node.
pub(super) fn check_node_parameters(container: &ContainerSpec, on_host_network: bool) -> Result<(), Error> {
    let shared = rules::NodeNamespaces {
        network: on_host_network,
        ipc: NamespaceMode::of(&container.ipc_mode) == NamespaceMode::Host,
    };
    let checked = container.sysctls.keys().try_for_each(|name| shared.check_sysctl(name));
    checked.map_err(|why| invalid(field("Sysctls"), why.to_string()))
}

/// Minimum interval and timeout of a health check, as in Docker.
const MIN_HEALTH_DURATION: Duration = Duration::from_millis(1);

fn check_health(health: &HealthConfig) -> Result<(), Error> {
    let durations = [health.interval_ns, health.timeout_ns, health.start_period_ns, health.start_interval_ns];
    if durations.iter().any(|duration| !is_duration(*duration)) || health.retries < 0 {
        let why = "durations must be between 0 and one year, and retries must not be negative";
        return Err(invalid(field("Healthcheck"), why));
    }
    if durations.iter().any(|duration| *duration != 0 && skep_proto::time::duration(*duration) < MIN_HEALTH_DURATION) {
        return Err(invalid(field("Healthcheck"), "a duration can't be less than 1ms; 0 means the default"));
    }
    match health.test.first().map(String::as_str) {
        None | Some("") => Ok(()),
        Some("NONE") if health.test.len() == 1 => Ok(()),
        Some("CMD" | "CMD-SHELL") if health.test.len() > 1 => Ok(()),
        Some(_) => {
            let why = "use CMD or CMD-SHELL followed by a command, or only NONE";
            Err(invalid(field("Healthcheck.Test"), why))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::expect_used)]
    use super::*;
    use skep_proto::v1::{Privileges, Ulimit};

    fn judged(change: impl FnOnce(&mut ContainerSpec)) -> Result<(), String> {
        let mut container = ContainerSpec { image: "image".into(), ..ContainerSpec::default() };
        change(&mut container);
        check(&State::default(), &mut container).map_err(|error| error.to_string())
    }

    fn own(list: &[&str]) -> Vec<String> {
        list.iter().map(|item| (*item).to_owned()).collect()
    }

    #[test]
    fn valid_containers_are_accepted() {
        type Change = fn(&mut ContainerSpec);
        let fine: &[Change] = &[
            |_| {},
            |container| container.env = own(&["A", "A=", "A=b=c", "H={{.Node.Hostname}}", "B={{\"{{\"}}"]),
            |container| container.env = own(&["A=Hello {{name}}", "B={{"]),
            |container| container.args = own(&["", "-c"]),
            |container| (container.command, container.args) = (own(&[""]), own(&["sh"])),
            |container| container.command = own(&[""]),
            |container| container.dir = "/proc-like".into(),
            |container| container.user = "www-data:1000".into(),
            |container| container.groups = own(&["audio", "5"]),
            |container| container.stop_signal = "SIGRTMIN+3".into(),
            |container| container.stop_grace_period_ns = Some(0),
            |container| container.capability_add = own(&["ALL"]),
            |container| container.sysctls = [("net.core.somaxconn".to_owned(), "1024".to_owned())].into(),
            |container| container.ulimits = vec![Ulimit { name: "nofile".into(), soft: 1024, hard: -1 }],
            |container| container.healthcheck = Some(HealthConfig { test: own(&["NONE"]), ..HealthConfig::default() }),
            |container| {
                container.healthcheck = Some(HealthConfig { test: own(&["CMD", "true"]), ..HealthConfig::default() })
            },
            |container| container.privileges = Some(Privileges { seccomp_unconfined: true, ..Privileges::default() }),
        ];
        for (number, change) in fine.iter().enumerate() {
            assert_eq!(judged(change), Ok(()), "number {number}");
        }
    }

    #[test]
    fn errors_name_the_field() {
        type Change = fn(&mut ContainerSpec);
        let table: &[(&str, Change)] = &[
            ("Image: ", |container| container.image = "a b".into()),
            ("Args: ", |container| container.args = own(&["a\0b"])),
            ("Args: ", |container| container.args = vec!["x".repeat(ARGUMENT)]),
            ("Command: ", |container| container.command = own(&["", "x"])),
            ("Dir: ", |container| container.dir = "work".into()),
            ("Dir: ", |container| container.dir = "/a/../proc/self/fd/7".into()),
            ("Dir: ", |container| container.dir = "/sys".into()),
            ("Env: ", |container| container.env = own(&["=x"])),
            ("Env: ", |container| container.env = own(&[""])),
            ("Env: ", |container| container.env = own(&["A=\0"])),
            ("Env: ", |container| container.env = own(&["A={{.Node.Nope}}"])),
            ("Command: ", |container| (container.command, container.args) = (own(&[""]), own(&[""]))),
            ("User: ", |container| container.user = "a b".into()),
            ("User: ", |container| container.user = "a:".into()),
            ("User: ", |container| container.user = "a:b:c".into()),
            ("User: ", |container| container.user = "4294967295".into()),
            ("Groups: ", |container| container.groups = own(&[""])),
            ("Groups: ", |container| container.groups = own(&["a:b"])),
            ("StopSignal: ", |container| container.stop_signal = "SIGNOPE".into()),
            ("StopGracePeriod: ", |container| container.stop_grace_period_ns = Some(-1)),
            ("StopGracePeriod: ", |container| container.stop_grace_period_ns = Some(i64::MAX)),
            ("CapabilityAdd: ", |container| container.capability_add = own(&["FLY"])),
            ("CapabilityDrop: ", |container| container.capability_drop = own(&[""])),
            ("Sysctls: ", |container| container.sysctls = [("kernel.core_pattern".to_owned(), "|x".to_owned())].into()),
            ("Sysctls: ", |container| container.sysctls = [("net.x".to_owned(), String::new())].into()),
            ("Ulimits: ", |container| container.ulimits = vec![Ulimit { name: "speed".into(), soft: 1, hard: 1 }]),
            ("Ulimits: ", |container| container.ulimits = vec![Ulimit { name: "nofile".into(), soft: -1, hard: 1 }]),
            ("Ulimits: ", |container| container.ulimits = vec![Ulimit { name: "nofile".into(), soft: -2, hard: 1 }]),
            ("Ulimits: ", |container| {
                let limit = |name: &str| Ulimit { name: name.into(), soft: 1, hard: 1 };
                container.ulimits = vec![limit("nofile"), limit("RLIMIT_NOFILE")];
            }),
            ("OomScoreAdj: ", |container| container.oom_score_adj = 1001),
            ("Healthcheck: ", |container| {
                container.healthcheck = Some(HealthConfig { interval_ns: -1, ..HealthConfig::default() })
            }),
            ("Healthcheck: ", |container| {
                container.healthcheck = Some(HealthConfig { timeout_ns: 1, ..HealthConfig::default() })
            }),
            ("Healthcheck.Test: ", |container| {
                container.healthcheck = Some(HealthConfig { test: own(&["curl"]), ..HealthConfig::default() });
            }),
            ("Healthcheck.Test: ", |container| {
                container.healthcheck = Some(HealthConfig { test: own(&["CMD"]), ..HealthConfig::default() });
            }),
            ("Hostname: ", |container| container.hostname = "a b".into()),
        ];
        for (number, (name, change)) in table.iter().enumerate() {
            let expected = format!("{FIELD}.{name}");
            let error = judged(change).expect_err(&format!("number {number} ({name}) was accepted"));
            assert!(error.starts_with(&expected), "number {number}: {error:?} does not name {expected:?}");
        }
    }
}
