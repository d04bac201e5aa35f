//! A table of the life cycle, and the properties that hold on every path through it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::BTreeMap;

use proptest::prelude::*;
use skep_proto::id::TaskId;
use skep_proto::v1::TaskState;

use super::*;
use crate::{Condition, Delay, Exclusive, Policy, conflict};

mod users;

/// The reported state and the next command.
#[derive(Debug, PartialEq)]
struct Next {
    state: TaskState,
    command: Command,
}

fn task(desired: Desired, facts: Facts) -> Lifecycle {
    Lifecycle { goal: Goal::new(Owner::Task("t".into()), desired), facts }
}

fn next_of(task: &Lifecycle) -> Next {
    Next { state: task.task_state(), command: task.next() }
}

fn next(desired: Desired, facts: &Facts) -> Next {
    next_of(&task(desired, facts.clone()))
}

fn facts(image: bool, sandbox: Sandbox, container: Container) -> Facts {
    Facts { image, reserved: image, sandbox, container, ..Facts::default() }
}

#[test]
fn the_straight_path() {
    let at = |sandbox, container| facts(true, sandbox, container);
    let (new, attached) = (at(Sandbox::Absent, Container::Absent), |container| at(Sandbox::Attached, container));
    let exited = Container::Exited(Exit { code: 0, ..Exit::default() });
    let ready = Facts { readiness: Readiness::Ready, ..attached(Container::Running) };
    for (facts, state, command) in [
        (facts(false, Sandbox::Absent, Container::Absent), TaskState::Preparing, Command::EnsureImage),
        (Facts { reserved: false, ..new.clone() }, TaskState::Preparing, Command::Reserve),
        (new, TaskState::Preparing, Command::OpenSandbox),
        (at(Sandbox::Open, Container::Absent), TaskState::Preparing, Command::AwaitNetworks),
        (attached(Container::Absent), TaskState::Preparing, Command::CreateContainer),
        (attached(Container::Created), TaskState::Starting, Command::StartContainer),
        (attached(Container::Running), TaskState::Running, Command::AwaitReady),
        (ready, TaskState::Running, Command::AwaitExit),
        (attached(exited.clone()), TaskState::Running, Command::CloseSandbox),
        (at(Sandbox::Closed, exited), TaskState::Complete, Command::Rest),
    ] {
        assert_eq!(next(Desired::Running, &facts), Next { state, command }, "{facts:?}");
    }
    let prepared = next(Desired::Ready, &attached(Container::Created));
    assert_eq!(prepared, Next { state: TaskState::Ready, command: Command::Rest });
}

#[test]
fn a_prepared_task_gets_only_its_image() {
    let mut successor = task(Desired::Ready, Facts::default());
    assert_eq!(settle(&mut successor, None), [Command::EnsureImage]);
    assert_eq!(successor.task_state(), TaskState::Ready);
    assert_eq!(
        next(Desired::Running, &successor.facts),
        Next { state: TaskState::Ready, command: Command::EnsureImage }
    );
    assert_eq!(next(Desired::Stopped, &successor.facts), Next { state: TaskState::Shutdown, command: Command::Rest });
}

#[test]
fn how_a_task_ends_says_why() {
    let ended = |desired, code, stop_ordered| {
        let container = Container::Exited(Exit { code, ..Exit::default() });
        next(desired, &Facts { stop_ordered, ..facts(true, Sandbox::Closed, container) }).state
    };
    assert_eq!(ended(Desired::Running, 0, false), TaskState::Complete);
    assert_eq!(ended(Desired::Running, 1, false), TaskState::Failed);
    assert_eq!(ended(Desired::Stopped, 143, true), TaskState::Shutdown);
    assert_eq!(ended(Desired::Stopped, 1, false), TaskState::Failed, "it failed before it was asked to stop");
    let container = Container::Exited(Exit { code: 143, ..Exit::default() });
    let unhealthy =
        Facts { stop_ordered: true, readiness: Readiness::Deregistered, ..facts(true, Sandbox::Closed, container) };
    assert_eq!(next(Desired::Running, &unhealthy).state, TaskState::Failed, "its node stopped it, nobody else");
    let refused = |rejected| {
        let failure = Some(Failure { message: "no such image".into(), rejected, temporary: false });
        next(Desired::Running, &Facts { failure, ..Facts::default() }).state
    };
    assert_eq!(refused(true), TaskState::Rejected);
    assert_eq!(refused(false), TaskState::Failed);
}

#[test]
fn without_managers_the_node_follows_the_restart_policy_itself() {
    let told = |restart, code, without_manager, restarts, passed| {
        let container = Container::Exited(Exit { code, ..Exit::default() });
        let policy = Policy { condition: restart, attempts: Some(3), delay: Delay::Fixed(Duration::ZERO) };
        let restarts = Restarts { count: restarts, delay: None, is_due: passed };
        let mut task = task(Desired::Running, Facts { restarts, ..facts(true, Sandbox::Attached, container) });
        (task.goal.without_manager, task.goal.policy) = (without_manager, policy);
        next_of(&task)
    };
    let table = [
        // The managers are there: they replace the task.
        ((Condition::Always, 1, false, 0, false), Command::CloseSandbox),
        ((Condition::Always, 1, true, 0, false), Command::AwaitRestart(RECONNECT_GRACE)),
        ((Condition::Always, 0, true, 0, true), Command::RenewContainer),
        ((Condition::OnFailure, 0, true, 0, false), Command::CloseSandbox),
        ((Condition::OnFailure, 1, true, 2, false), Command::AwaitRestart(RECONNECT_GRACE)),
        ((Condition::OnFailure, 1, true, 3, false), Command::CloseSandbox),
        ((Condition::Never, 1, true, 0, false), Command::CloseSandbox),
        // The managers became reachable during the restart delay.
        ((Condition::Always, 1, false, 1, true), Command::CloseSandbox),
    ];
    for ((restart, code, without_manager, restarts, passed), command) in table {
        let next = told(restart, code, without_manager, restarts, passed);
        let what = format!("{restart:?} {code} {without_manager} {restarts} {passed}");
        assert_eq!(next, Next { state: TaskState::Running, command }, "{what}");
    }
    let exited = Container::Exited(Exit { code: 1, ..Exit::default() });
    let mut again = task(Desired::Running, facts(true, Sandbox::Attached, exited));
    again.completed(Command::AwaitRestart(RECONNECT_GRACE));
    again.completed(Command::RenewContainer);
    assert_eq!((again.facts.restarts.count, again.facts.restarts.is_due), (1, false));
    let said = next_of(&again);
    assert_eq!(said, Next { state: TaskState::Running, command: Command::StartContainer }, "the same sandbox is used");
}

#[test]
fn a_task_that_a_user_stops_has_ended_by_itself() {
    for request in [Request::Stop, Request::Restart, Request::Remove { force: true }] {
        let mut task = task(Desired::Running, facts(true, Sandbox::Attached, Container::Running));
        task.request(request);
        let commands = [Command::StopContainer, Command::ReportEnd(AfterRun::Nothing), Command::CloseSandbox];
        assert_eq!(settle(&mut task, None), commands, "{request:?}");
        assert_eq!(next_of(&task), Next { state: TaskState::Failed, command: Command::Rest }, "{request:?}");
    }
}

#[test]
fn a_task_that_the_managers_stop_during_a_users_request_is_shut_down() {
    let mut task = task(Desired::Running, facts(true, Sandbox::Attached, Container::Running));
    task.request(Request::Stop);
    carry_out(Command::StopContainer, &mut task, false);
    task.goal.desired = Desired::Stopped;
    settle(&mut task, None);
    assert_eq!(task.task_state(), TaskState::Shutdown);
}

#[test]
fn assigned_states_become_desired_states() {
    assert_eq!(Desired::from_state(TaskState::Ready), Desired::Ready);
    assert_eq!(Desired::from_state(TaskState::Running), Desired::Running);
    assert_eq!(Desired::from_state(TaskState::Shutdown), Desired::Stopped);
    assert_eq!(Desired::from_state(TaskState::Remove), Desired::Gone);
}

#[test]
fn a_task_waits_for_what_another_one_uses_alone() {
    let items = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Exclusive>();
    let used = BTreeMap::from([
        ("old".into(), items(&["volume data of db.1", "port 80/tcp of this node"])),
        ("other".into(), items(&["volume data of db.2"])),
    ]);
    for (task, wanted, expected) in [
        ("new", &["volume data of db.1"][..], Some(("volume data of db.1", "old"))),
        (
            "new",
            &["address 10.0.1.5 of network n", "port 80/tcp of this node"],
            Some(("port 80/tcp of this node", "old")),
        ),
        ("new", &["volume data of db.3", "port 80/udp of this node"], None),
        ("new", &[], None),
        // A later daemon finds what the task has already.
        ("old", &["volume data of db.1"], None),
    ] {
        let expected = expected.map(|(item, other)| (item, TaskId::new(other)));
        assert_eq!(conflict(TaskId::new(task), &items(wanted), &used), expected, "{task} {wanted:?}");
    }
}

/// Carries out a command like a supervisor. `fails`: the command fails, or the process ends with an error.
fn carry_out(command: Command, container: &mut Lifecycle, fails: bool) {
    let exit = |code| Exit { code, ..Exit::default() };
    match command {
        // Another task may never end.
        Command::Reserve if fails => {}
        _ if fails && !command.is_idle() => {
            container.failed(command, Failure { message: "it failed".into(), ..Failure::default() })
        }
        Command::StartContainer => container.started(Process { pid: 1, started_ns: 0 }),
        Command::AwaitReady if fails => container.exited(exit(1)),
        Command::AwaitReady => container.facts.readiness = Readiness::Ready,
        Command::AwaitExit if fails && container.is_task() && container.facts.restarts.count.is_multiple_of(2) => {
            container.facts.readiness = Readiness::Unhealthy;
        }
        Command::AwaitDeregistered => container.facts.readiness = Readiness::Deregistered,
        Command::AwaitExit => container.exited(exit(i32::from(fails))),
        Command::StopContainer => {
            container.stopping();
            container.exited(exit(143));
        }
        _ => container.completed(command),
    }
}

/// Carries out commands until the container is idle or gone, and returns them. `failing` fails the first time.
fn settle(container: &mut Lifecycle, mut failing: Option<Command>) -> Vec<Command> {
    let mut commands = Vec::new();
    loop {
        let command = container.next();
        if command.is_idle() || command == Command::Forget {
            return commands;
        }
        carry_out(command, container, failing.take_if(|failing| *failing == command).is_some());
        commands.push(command);
        assert!(commands.len() < 20, "the container never becomes idle: {commands:?}");
    }
}

proptest! {
    #[test]
    fn states_never_go_back_and_every_desired_state_is_reached(
        goals in prop::collection::vec((0usize..4, any::<bool>(), any::<bool>(), any::<bool>(), 1usize..4), 1..12),
        restart in prop::sample::select(vec![Condition::Never, Condition::OnFailure, Condition::Always]),
    ) {
        let all = [Desired::Ready, Desired::Running, Desired::Stopped, Desired::Gone];
        let (mut task, mut reported) = (task(Desired::Ready, Facts::default()), TaskState::New);
        task.goal.policy = Policy { condition: restart, attempts: Some(2), delay: Delay::Doubling };
        for (desired, fails, without_manager, user_stops, steps) in goals {
            task.goal.without_manager = without_manager;
            // Desired states only move forward: the managers never revoke a stop.
            task.goal.desired = task.goal.desired.max(all[desired]);
            if user_stops {
                task.request(Request::Stop);
            }
            for _ in 0..steps {
                let said = next_of(&task);
                prop_assert!(said.state >= reported || reported.is_terminal() && said.state == TaskState::Remove, "{reported:?} -> {:?}", said.state);
                if said.state.is_terminal() && task.goal.desired != Desired::Gone {
                    prop_assert!(!task.facts.sandbox.is_open(), "an address of a dead task is held");
                }
                reported = said.state;
                carry_out(said.command, &mut task, fails);
            }
        }
        prop_assert!(task.facts.restarts.count <= 2);
        task.goal.desired = task.goal.desired.max(Desired::Stopped);
        settle(&mut task, None);
        prop_assert!(task.task_state().is_terminal());
        task.goal.desired = Desired::Gone;
        settle(&mut task, None);
        prop_assert_eq!(task.next(), Command::Forget);
        prop_assert_eq!(&task.facts.container, &Container::Absent);
    }
}
