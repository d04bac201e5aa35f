//! The status of a task, as managers and `service ps` show it.

use std::net::SocketAddr;
use std::time::SystemTime;

use skep_common::labels::{HTTP_READY, HTTP_TASK_TLS, HttpProbe};
use skep_common::phrases::NO_VERIFY_HINT;
use skep_common::phrases::NON_ZERO_EXIT;
use skep_lifecycle::{Answer, Answers, Container, Facts, FailedCheck, Probe, Readiness};
use skep_proto::time::unix_ns;
use skep_proto::v1::{ContainerStatus, TaskState, TaskStatus};

use super::HttpEndpoint;

/// Maximum length of a reported error in characters. Managers refuse statuses over 8 KiB.
const MAX_ERROR: usize = 1024;

pub(super) fn status(
    container_id: &str,
    state: TaskState,
    facts: &Facts,
    is_paused: bool,
    ready_at: &[SocketAddr],
    routed_at: Option<&HttpEndpoint>,
    probe: Option<&HttpProbe>,
) -> TaskStatus {
    let failed_check = match facts.readiness {
        Readiness::Failing(failed_check) if facts.container == Container::Running => Some(failed_check),
        _ => None,
    };
    let (exit, process) = (facts.exit(), facts.process);
    let (code, oom_killed) = exit.map_or((0, false), |exit| (exit.code, exit.oom_killed));
    let error = match (&facts.failure, state, exit.and_then(|exit| exit.error.as_deref())) {
        (Some(failure), _, _) => failure.message.clone(),
        (None, TaskState::Running | TaskState::Failed, _) if facts.is_unhealthy() => {
            unhealthy_error(facts.failed_probe.as_ref())
        }
        (None, TaskState::Running, _) if is_paused => "task: its container is paused".to_owned(),
        (None, TaskState::Failed, Some(why)) => format!("task: {NON_ZERO_EXIT} ({code}): {why}"),
        (None, TaskState::Failed, None) if oom_killed => format!("task: out of memory; {NON_ZERO_EXIT} ({code})"),
        (None, TaskState::Failed, None) => format!("task: {NON_ZERO_EXIT} ({code})"),
        (None, TaskState::Running, _) => {
            let describe = |check| failed_check_error(check, ready_at, routed_at, probe, &facts.former_answers);
            failed_check.map(describe).unwrap_or_default()
        }
        _ => String::new(),
    };
    // The time of the change, which may be long before this daemon started.
    let at_ns = match (state, exit) {
        (TaskState::Running, _) => process.started_ns,
        (state, Some(exit)) if state.is_terminal() => exit.at_ns,
        _ => 0,
    };
    let made = !matches!(facts.container, Container::Absent);
    let running = facts.container == Container::Running;
    let unhealthy = state == TaskState::Running && facts.is_unhealthy();
    // A task whose process has ended is reported as running until its networks are closed. It is not ready then.
    let serves = running && !unhealthy && facts.readiness != Readiness::Pending;
    let unready = state == TaskState::Running && !serves;
    let message = match (&facts.container, facts.readiness) {
        (Container::Running, Readiness::Pending) => {
            "started, waiting until it is healthy and accepts connections on its published ports"
        }
        (Container::Running, Readiness::Unhealthy | Readiness::Deregistered) => "started, and stopped: it is unhealthy",
        (Container::Running, Readiness::Failing(FailedCheck::ClosedPorts(_))) => {
            "started, did not accept connections on its published ports in time"
        }
        (Container::Running, Readiness::Failing(_)) => "started, did not pass its HTTP readiness check in time",
        _ => message(state),
    };
    let error: String = error.chars().take(MAX_ERROR).collect();
    TaskStatus {
        at_ns: if at_ns > 0 { at_ns } else { unix_ns(SystemTime::now()) },
        state: state.into(),
        message: match facts.restarts.count {
            0 => message.to_owned(),
            1 => format!("{message}; restarted once while no manager was there"),
            n => format!("{message}; restarted {n} times while no manager was there"),
        },
        error,
        container: made.then(|| ContainerStatus {
            container_id: container_id.to_owned(),
            pid: process.pid,
            exit_code: code,
            oom_killed,
        }),
        unready,
        unhealthy,
        http_port: routed_at.map_or(0, |at| at.address.port().into()),
        http_status: match failed_check {
            Some(FailedCheck::Error(status)) => status.into(),
            Some(FailedCheck::OnlyTls) => 400,
            Some(FailedCheck::ClosedPorts(_) | FailedCheck::Silence) | None => 0,
        },
        // Its exit status is unknown.
        lost: exit.is_some_and(|exit| exit.code == 255 && exit.error.is_some() && !exit.oom_killed),
    }
}

fn failed_check_error(
    failed_check: FailedCheck,
    ready_at: &[SocketAddr],
    routed_at: Option<&HttpEndpoint>,
    probe: Option<&HttpProbe>,
    former_answers: &Answers,
) -> String {
    let addresses = routed_at.map_or_else(|| ready_at.to_vec(), HttpEndpoint::addresses);
    let mut expected: Vec<String> = addresses.iter().map(|at| at.port().to_string()).collect();
    expected.dedup();
    let ports = match (routed_at, &expected[..]) {
        (_, []) => "its published ports".to_owned(),
        (None, _) => format!("target port {}", expected.join(" or ")),
        (Some(_), [port]) => format!("port {port} of its route"),
        (Some(_), _) => format!("one of the ports {} of its routes", expected.join(", ")),
    };
    let closed = format!("task: not accepting connections on {ports}");
    let protocol = match (routed_at.is_some_and(|at| at.has_tls), probe.is_some_and(|probe| probe.h2c)) {
        (false, false) => "",
        (true, false) => " over TLS",
        (false, true) => " in HTTP/2",
        (true, true) => " in HTTP/2 over TLS",
    };
    let request = match probe.map_or(&[][..], |probe| &probe.requests) {
        [only] => format!("GET {}{protocol}", only.path),
        [] => format!("GET /{protocol}"),
        _ => format!("a request{protocol} on {ports}"),
    };
    let advice = format!("if that is expected, set the label {HTTP_READY} to another path");
    match (failed_check, &expected[..]) {
        (FailedCheck::ClosedPorts(None), _) => closed,
        (FailedCheck::ClosedPorts(Some(other)), _) if expected.contains(&other.port().to_string()) => {
            format!("{closed}: it listens only on {other}, not on 0.0.0.0:{}", other.port())
        }
        (FailedCheck::ClosedPorts(Some(other)), [port]) => {
            format!("{closed}: it listens on {}, not {port}", other.port())
        }
        (FailedCheck::ClosedPorts(Some(other)), _) => format!("{closed}: it listens on {}", other.port()),
        (FailedCheck::Error(status), _) => match former_answers.get(&None) {
            Some(Answer::Good(former)) => {
                let statuses = format!("{status} on the new version ({former} on the current one)");
                format!("task: {request} returns {statuses}; {NO_VERIFY_HINT}")
            }
            _ => format!("task: {request} returns {status}; {advice}"),
        },
        (FailedCheck::OnlyTls, _) => {
            format!("task: it serves only HTTPS on {ports}; set the label {HTTP_TASK_TLS}=true")
        }
        (FailedCheck::Silence, _) => format!("task: it accepts connections, but {request} gets no response"),
    }
}

/// The error of an unhealthy task. The probe's output becomes one line without control characters, because terminals
/// show it.
fn unhealthy_error(probe: Option<&Probe>) -> String {
    const ERROR: &str = "task: unhealthy container";
    let Some(Probe { exit_code, output, .. }) = probe else { return ERROR.to_owned() };
    let words = output
        .split(|character: char| character.is_whitespace() || character.is_control())
        .filter(|word| !word.is_empty());
    let output = words.collect::<Vec<_>>().join(" ");
    match exit_code {
        // The probe could not be started, or has timed out.
        -1 => format!("{ERROR}: {output}"),
        code if output.is_empty() => format!("{ERROR}: the health check exited with {code}"),
        code => format!("{ERROR}: the health check exited with {code}: {output}"),
    }
}

/// Messages as Docker Swarm writes them.
fn message(state: TaskState) -> &'static str {
    match state {
        TaskState::Preparing => "preparing",
        TaskState::Ready => "prepared",
        TaskState::Running | TaskState::Failed => "started",
        TaskState::Complete => "finished",
        TaskState::Shutdown => "shutdown",
        other => other.word(),
    }
}

#[cfg(test)]
mod tests {
    use skep_lifecycle::Exit;

    use super::*;

    #[test]
    fn a_task_is_ready_while_its_process_serves() {
        let exited = Container::Exited(Exit::default());
        for (container, readiness, unready) in [
            (Container::Running, Readiness::Pending, true),
            (Container::Running, Readiness::Ready, false),
            (Container::Running, Readiness::Failing(FailedCheck::Silence), false),
            (Container::Running, Readiness::Unhealthy, true),
            // Its networks are being closed.
            (exited, Readiness::Ready, true),
        ] {
            let facts = Facts { container, readiness, ..Facts::default() };
            let told = status("c", TaskState::Running, &facts, false, &[], None, None);
            assert_eq!(told.unready, unready, "{facts:?}");
        }
    }
}
