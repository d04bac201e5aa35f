//! The life cycle of users' containers.

use Command::{
    AwaitExit, AwaitNetworks, AwaitRestart, BeginRun, CloseSandbox, CloseSandboxAndRemoveFiles, CreateContainer,
    Forget, OpenSandbox, RemoveContainer, ReportEnd, Rest, StartContainer, StopContainer,
};

use super::*;

const START: [Command; 5] = [BeginRun, OpenSandbox, AwaitNetworks, CreateContainer, StartContainer];
const FIRST_DELAY: Duration = Duration::from_millis(100);

fn created(condition: Condition, auto_remove: bool) -> Lifecycle {
    let mut container = Lifecycle::of_new_user_container();
    (container.goal.policy.condition, container.goal.auto_remove) = (condition, auto_remove);
    container
}

fn running(condition: Condition, auto_remove: bool) -> Lifecycle {
    let mut container = created(condition, auto_remove);
    container.request(Request::Start);
    assert_eq!(settle(&mut container, None), START);
    container
}

fn exited(condition: Condition, auto_remove: bool) -> Lifecycle {
    let mut container = running(condition, auto_remove);
    container.exited(Exit { code: 1, ..Exit::default() });
    container
}

#[test]
fn an_exit_is_reported_after_the_addresses_are_free() {
    let restart = ReportEnd(AfterRun::Restart(FIRST_DELAY));
    for (condition, auto_remove, commands, then) in [
        (Condition::Never, false, &[CloseSandbox, ReportEnd(AfterRun::Nothing)][..], Rest),
        (Condition::Never, true, &[CloseSandboxAndRemoveFiles, ReportEnd(AfterRun::Removal), RemoveContainer], Forget),
        (Condition::OnFailure, false, &[CloseSandbox, restart], AwaitRestart(FIRST_DELAY)),
    ] {
        let mut container = exited(condition, auto_remove);
        assert_eq!((settle(&mut container, None).as_slice(), container.next()), (commands, then));
    }
}

#[test]
fn requests_lead_to_a_stable_state() {
    let (stop, remove) = (Request::Stop, Request::Remove { force: true });
    let stopped = [StopContainer, CloseSandbox, ReportEnd(AfterRun::Nothing)];
    let restarted = [&[StopContainer, CloseSandbox, ReportEnd(AfterRun::Start)], &START[..]].concat();
    let mut restarting = exited(Condition::Always, false);
    settle(&mut restarting, None);
    for (mut container, request, commands, then) in [
        (running(Condition::Always, false), stop, stopped.to_vec(), Rest),
        (running(Condition::Always, false), remove, [&stopped[..], &[RemoveContainer]].concat(), Forget),
        // The exit of a restart does not cause the automatic removal.
        (running(Condition::Never, true), Request::Restart, restarted, AwaitExit),
        // The process has exited just before the request.
        (exited(Condition::Always, false), stop, stopped[1..].to_vec(), Rest),
        (restarting.clone(), stop, Vec::new(), Rest),
        (restarting.clone(), Request::Start, START.to_vec(), AwaitExit),
        (restarting, remove, vec![RemoveContainer], Forget),
        (created(Condition::Never, true), Request::Restart, START.to_vec(), AwaitExit),
        (created(Condition::Never, false), remove, vec![RemoveContainer], Forget),
    ] {
        let before = container.clone();
        container.request(request);
        assert_eq!((settle(&mut container, None), container.next()), (commands, then), "{request:?} {before:?}");
    }
}

#[test]
fn a_failed_start_keeps_the_files_and_is_not_repeated() {
    for (step, failing) in START.into_iter().enumerate() {
        let mut container = created(Condition::Always, false);
        container.request(Request::Start);
        let cleanup = [CloseSandbox, ReportEnd(AfterRun::Nothing)];
        let commands = [&START[..=step], &cleanup[usize::from(failing == BeginRun)..]].concat();
        assert_eq!((settle(&mut container, Some(failing)), container.next()), (commands, Rest));
        container.request(Request::Start);
        assert_eq!(settle(&mut container, None), START, "after {failing:?}");
    }
}

#[test]
fn a_restart_is_repeated_after_a_temporary_failure() {
    let fail = |container: &mut Lifecycle| {
        container.completed(BeginRun);
        container.failed(OpenSandbox, Failure { temporary: true, ..Failure::default() });
        settle(container, None);
        container.next()
    };
    let mut container = exited(Condition::Always, false);
    settle(&mut container, None);
    for delay in [500, 1000, 2000, 4000, 8000, 10_000, 10_000] {
        container.completed(container.next());
        assert_eq!(container.next(), BeginRun);
        assert_eq!(fail(&mut container), AwaitRestart(Duration::from_millis(delay)));
    }
    let (mut stopped, mut started) = (container.clone(), container.clone());
    stopped.request(Request::Stop);
    started.request(Request::Start);
    assert_eq!((stopped.next(), fail(&mut started)), (Rest, Rest));
    container.completed(container.next());
    assert_eq!((settle(&mut container, None), container.facts.restarts.count), (START.to_vec(), 1));
}

#[test]
fn a_failed_stop_or_removal_cancels_the_request() {
    for (request, failing, then) in [
        (Request::Restart, StopContainer, AwaitExit),
        (Request::Remove { force: true }, StopContainer, AwaitExit),
        (Request::Remove { force: true }, RemoveContainer, Rest),
    ] {
        let mut container = running(Condition::Never, false);
        container.request(request);
        assert_eq!((settle(&mut container, Some(failing)).last(), container.next()), (Some(&failing), then));
    }
}

#[test]
fn restarts_are_counted_until_a_user_starts_the_container() {
    let mut container = running(Condition::Always, false);
    for (count, delay) in [(1, FIRST_DELAY), (2, FIRST_DELAY * 2), (3, FIRST_DELAY * 4)] {
        container.exited(Exit::default());
        settle(&mut container, None);
        assert_eq!(container.next(), AwaitRestart(delay));
        container.completed(AwaitRestart(delay));
        assert_eq!((settle(&mut container, None), container.facts.restarts.count), (START.to_vec(), count));
    }
    container.request(Request::Restart);
    settle(&mut container, None);
    assert_eq!(container.facts.restarts, Restarts::default());
}

#[test]
fn a_new_daemon_starts_containers_without_a_delay() {
    let ended = Container::Exited(Exit::default());
    for (found, condition, was_stopped, command) in [
        (Container::Running, Condition::Never, true, AwaitExit),
        (Container::Registered, Condition::Always, true, Rest),
        (ended.clone(), Condition::Always, true, AwaitRestart(Duration::ZERO)),
        (ended.clone(), Condition::UnlessStopped, false, AwaitRestart(Duration::ZERO)),
        (ended, Condition::UnlessStopped, true, Rest),
    ] {
        let (facts, policy) =
            (Facts { container: found, ..Facts::default() }, Policy { condition, ..Policy::default() });
        let container = Lifecycle::of_recovered_user_container(facts, policy, was_stopped);
        assert_eq!(container.next(), command, "{container:?}");
    }
}

proptest! {
    #[test]
    fn only_a_running_container_has_addresses_and_each_container_can_be_removed(
        events in prop::collection::vec((0usize..5, 0usize..16), 1..20),
        condition in prop::sample::select(vec![Condition::Never, Condition::OnFailure, Condition::Always]),
        auto_remove in any::<bool>(),
    ) {
        let requests = [Request::Start, Request::Stop, Request::Restart];
        let failing = [&START[..], &[StopContainer, CloseSandbox, RemoveContainer]].concat();
        let mut container = created(condition, auto_remove);
        for (event, fails) in events {
            let runs = container.facts.container == Container::Running;
            match requests.get(event) {
                _ if container.next() == Forget => break,
                Some(Request::Start) if runs => {}
                Some(request) => container.request(*request),
                // The process exits, or the restart delay passes.
                None => carry_out(container.next(), &mut container, event == 4),
            }
            settle(&mut container, failing.get(fails).copied());
            prop_assert_eq!(container.facts.sandbox.is_open(), container.facts.container == Container::Running);
            prop_assert!(!container.facts.end_unreported && !container.goal.start_requested);
        }
        container.request(Request::Remove { force: true });
        settle(&mut container, None);
        prop_assert_eq!(container.next(), Forget);
    }
}
