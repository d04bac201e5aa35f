//! A table of the life cycle, and the properties that hold on every path through it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::{Condition, Delay, Exclusive, conflict};

fn facts(image: bool, sandbox: Sandbox, container: Container) -> TaskFacts {
    TaskFacts { image, reserved: image, sandbox, container, ..TaskFacts::default() }
}

#[test]
fn the_straight_path() {
    let exit = Exit { code: 0, ..Exit::default() };
    let table = [
        (
            Desired::Running,
            facts(false, Sandbox::Absent, Container::Absent),
            TaskState::Preparing,
            Command::EnsureImage,
        ),
        (
            Desired::Running,
            TaskFacts { reserved: false, ..facts(true, Sandbox::Absent, Container::Absent) },
            TaskState::Preparing,
            Command::Reserve,
        ),
        (Desired::Running, facts(true, Sandbox::Absent, Container::Absent), TaskState::Preparing, Command::OpenSandbox),
        (Desired::Running, facts(true, Sandbox::Open, Container::Absent), TaskState::Preparing, Command::AwaitNetworks),
        (
            Desired::Running,
            facts(true, Sandbox::Attached, Container::Absent),
            TaskState::Preparing,
            Command::CreateContainer,
        ),
        (Desired::Ready, facts(true, Sandbox::Attached, Container::Created), TaskState::Ready, Command::Rest),
        (
            Desired::Running,
            facts(true, Sandbox::Attached, Container::Created),
            TaskState::Starting,
            Command::StartContainer,
        ),
        (Desired::Running, facts(true, Sandbox::Attached, Container::Running), TaskState::Running, Command::AwaitReady),
        (
            Desired::Running,
            TaskFacts { readiness: Readiness::Ready, ..facts(true, Sandbox::Attached, Container::Running) },
            TaskState::Running,
            Command::AwaitExit,
        ),
        (
            Desired::Running,
            facts(true, Sandbox::Attached, Container::Exited(exit.clone())),
            TaskState::Running,
            Command::CloseSandbox,
        ),
        (Desired::Running, facts(true, Sandbox::Closed, Container::Exited(exit)), TaskState::Complete, Command::Rest),
    ];
    for (desired, facts, state, command) in table {
        assert_eq!(next(desired, &facts), Next { state, command }, "{desired:?} {facts:?}");
    }
}

#[test]
fn how_a_task_ends_says_why() {
    let ended = |desired, code, stop_sent| {
        let container = Container::Exited(Exit { code, ..Exit::default() });
        next(desired, &TaskFacts { stop_sent, ..facts(true, Sandbox::Closed, container) }).state
    };
    assert_eq!(ended(Desired::Running, 0, false), TaskState::Complete);
    assert_eq!(ended(Desired::Running, 1, false), TaskState::Failed);
    assert_eq!(ended(Desired::Stopped, 143, true), TaskState::Shutdown);
    assert_eq!(ended(Desired::Stopped, 1, false), TaskState::Failed, "it failed before it was asked to stop");
    let container = Container::Exited(Exit { code: 143, ..Exit::default() });
    let unhealthy =
        TaskFacts { stop_sent: true, readiness: Readiness::Drained, ..facts(true, Sandbox::Closed, container) };
    assert_eq!(next(Desired::Running, &unhealthy).state, TaskState::Failed, "its node stopped it, nobody else");
    let refused = |rejected| {
        let failure = Some(Failure { message: "no such image".into(), rejected });
        next(Desired::Running, &TaskFacts { failure, ..TaskFacts::default() }).state
    };
    assert_eq!(refused(true), TaskState::Rejected);
    assert_eq!(refused(false), TaskState::Failed);
}

#[test]
fn without_managers_the_node_follows_the_restart_policy_itself() {
    let told = |restart, code, without_manager, restarts, passed| {
        let container = Container::Exited(Exit { code, ..Exit::default() });
        let policy = Policy { condition: restart, attempts: Some(3), delay: Delay::Fixed(Duration::ZERO) };
        next(
            Desired::Running,
            &TaskFacts {
                without_manager,
                policy,
                restarts,
                restart_delay_passed: passed,
                ..facts(true, Sandbox::Attached, container)
            },
        )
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
    let mut again = facts(true, Sandbox::Attached, Container::Exited(Exit { code: 1, ..Exit::default() }));
    again.restart_delay_passed = true;
    again.renewed();
    assert_eq!((again.restarts, again.restart_delay_passed), (1, false));
    let said = next(Desired::Running, &again);
    assert_eq!(said, Next { state: TaskState::Running, command: Command::StartContainer }, "the same sandbox is used");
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
        ("old".to_owned(), items(&["volume data of db.1", "port 80/tcp of this node"])),
        ("other".to_owned(), items(&["volume data of db.2"])),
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
        assert_eq!(conflict(task, &items(wanted), &used), expected, "{task} {wanted:?}");
    }
}

/// A world that carries out commands, now and then failing one or ending the process.
fn carry_out(command: Command, facts: &mut TaskFacts, fails: bool) {
    if fails
        && matches!(
            command,
            Command::EnsureImage
                | Command::OpenSandbox
                | Command::AwaitNetworks
                | Command::CreateContainer
                | Command::StartContainer
                | Command::RenewContainer
        )
    {
        facts.failure = Some(Failure { message: "it failed".into(), rejected: false });
        return;
    }
    match command {
        Command::EnsureImage => facts.image = true,
        // Another task may never end.
        Command::Reserve => facts.reserved = !fails,
        Command::OpenSandbox => facts.sandbox = Sandbox::Open,
        Command::AwaitNetworks => facts.sandbox = Sandbox::Attached,
        Command::CreateContainer => facts.container = Container::Created,
        Command::StartContainer => facts.container = Container::Running,
        Command::AwaitReady if fails => facts.exited(Exit { code: 1, ..Exit::default() }),
        Command::AwaitReady => facts.readiness = Readiness::Ready,
        Command::AwaitExit if fails && facts.restarts.is_multiple_of(2) => facts.readiness = Readiness::Unhealthy,
        Command::AwaitDrained => facts.readiness = Readiness::Drained,
        Command::AwaitExit => facts.exited(Exit { code: i32::from(fails), ..Exit::default() }),
        Command::AwaitRestart(_) => facts.restart_delay_passed = true,
        Command::StopContainer => {
            facts.stop_sent = true;
            facts.exited(Exit { code: 143, ..Exit::default() });
        }
        Command::CloseSandbox => facts.sandbox = Sandbox::Closed,
        Command::RenewContainer => facts.renewed(),
        Command::RemoveContainer => facts.container = Container::Absent,
        Command::Rest | Command::Forget => {}
    }
}

proptest! {
    #[test]
    fn states_never_go_back_and_every_desired_state_is_reached(
        wishes in prop::collection::vec((0usize..4, any::<bool>(), any::<bool>(), 1usize..4), 1..12),
        restart in prop::sample::select(vec![Condition::Never, Condition::OnFailure, Condition::Always]),
    ) {
        let policy = Policy { condition: restart, attempts: Some(2), delay: Delay::Doubling };
        let all = [Desired::Ready, Desired::Running, Desired::Stopped, Desired::Gone];
        let (mut facts, mut desired, mut reported) = (TaskFacts { policy, ..TaskFacts::default() }, Desired::Ready, TaskState::New);
        for (wish, fails, without_manager, steps) in wishes {
            facts.without_manager = without_manager;
            // Desired states only move forward: the managers never revoke a stop.
            desired = desired.max(all[wish]);
            for _ in 0..steps {
                let said = next(desired, &facts);
                prop_assert!(said.state >= reported || reported.is_terminal() && said.state == TaskState::Remove, "{reported:?} -> {:?}", said.state);
                if said.state.is_terminal() && desired != Desired::Gone {
                    prop_assert!(!matches!(facts.sandbox, Sandbox::Open | Sandbox::Attached), "an address of a dead task is held");
                }
                reported = said.state;
                carry_out(said.command, &mut facts, fails);
            }
        }
        prop_assert!(facts.restarts <= 2);
        for _ in 0..12 {
            let said = next(Desired::Stopped.max(desired), &facts);
            carry_out(said.command, &mut facts, false);
        }
        prop_assert!(next(Desired::Stopped.max(desired), &facts).state.is_terminal());
        for _ in 0..12 {
            let said = next(Desired::Gone, &facts);
            carry_out(said.command, &mut facts, false);
        }
        prop_assert_eq!(next(Desired::Gone, &facts).command, Command::Forget);
        prop_assert_eq!(&facts.container, &Container::Absent);
    }
}
