//! Which messages a target gets, and when.

use std::sync::Arc;
use std::time::Duration;

use skep_domain::text::kind_name;
use skep_health::conditions::{self, Observations};
use skep_health::notifications::{Notifier, outage};
use skep_health::outbox::{self, DeliveryFailure};
use skep_proto::time::UnixTime;
use skep_proto::v1::ConditionKind as Kind;
use skep_proto::v1::*;
use skep_sim::ImageFault;

use crate::fixtures::{SECOND, Stepper, container};

/// A swarm with one target, which accepts each message.
struct Watched {
    world: Stepper,
    notifier: Notifier,
    messages: Vec<Notification>,
}

impl Watched {
    fn new(mut world: Stepper, severity: Severity) -> Self {
        let request = NotificationTarget { id: "ops".into(), severity: severity.into(), ..Default::default() };
        world.must(vec![Action::put(skep_health::notifications::new_target(&world.state, &request).unwrap())]);
        Self { world, notifier: Notifier::default(), messages: Vec::new() }
    }

    fn target(&self) -> NotificationTarget {
        Arc::unwrap_or_clone(self.world.state.notification_targets().next().unwrap().clone())
    }

    fn plan(&mut self, report: &HealthReport) {
        let now = UnixTime::from_ns(self.world.now);
        let changed = self.notifier.plan(&self.world.state, report, now, &mut String::new);
        self.world.must(changed.into_iter().map(Action::put).collect());
    }

    fn deliver(&mut self) {
        let mut target = self.target();
        self.messages.append(&mut target.outbox);
        self.world.must(vec![Action::put(target)]);
    }

    /// A round every five seconds with the same conditions.
    fn show(&mut self, seconds: i64, conditions: Vec<Condition>) {
        let report = HealthReport { conditions, ..HealthReport::default() };
        for _ in 0..seconds / 5 {
            self.plan(&report);
            self.deliver();
            self.world.now += 5 * SECOND;
        }
    }

    /// Lets the simulated swarm run, with its own conditions.
    fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.world.rest(2);
            let observed = Observations { now: UnixTime::from_ns(self.world.now), ..Observations::default() };
            let mut report = conditions::of_swarm(&self.world.state, &observed);
            // The simulated nodes report no facts.
            report
                .conditions
                .iter_mut()
                .filter(|condition| condition.kind() == Kind::NotReported)
                .for_each(|condition| condition.severity = 0);
            self.plan(&report);
            self.deliver();
        }
    }

    fn outline(&self) -> String {
        outline(&self.messages)
    }
}

/// Each message as `EVENT NAME KIND`, with `+` for each effect.
fn outline(messages: &[Notification]) -> String {
    let line = |message: &Notification| {
        let (event, condition) = (message.event(), message.condition());
        let kind = if event == NotificationEvent::DeploymentFailed { "-".into() } else { kind_name(condition.kind()) };
        format!("{event:?} {} {kind}{}", condition.subject().name, "+".repeat(message.effects.len()))
    };
    messages.iter().map(line).collect::<Vec<_>>().join(", ")
}

/// `NAME KIND`, separated by commas. `!`: critical. `.`: a notice. `>`: an effect of the first one.
fn parse(text: &str) -> Vec<Condition> {
    let condition = |text: &str| {
        let (name, kind) = text.trim_matches(['>', '!', '.']).split_once(' ').unwrap();
        let subject = match name {
            "swarm" => SubjectKind::Swarm,
            "data" => SubjectKind::Volume,
            "n1" | "n2" => SubjectKind::Node,
            _ => SubjectKind::Service,
        };
        let subject =
            ConditionSubject { kind: subject.into(), id: name.into(), name: name.into(), stack: String::new() };
        let kind =
            (0..100).filter_map(|number| Kind::try_from(number).ok()).find(|known| kind_name(*known) == kind).unwrap();
        let severity = match text.chars().last() {
            Some('!') => Severity::Critical,
            Some('.') => Severity::Notice,
            _ => Severity::Warning,
        };
        let (subject, cause) = (Some(subject), text.starts_with('>').then_some(0));
        Condition { subject, kind: kind.into(), severity: severity.into(), cause, ..Condition::default() }
    };
    text.split(", ").filter(|text| !text.is_empty()).map(condition).collect()
}

#[test]
fn a_cause_has_one_message_when_it_begins_and_one_when_it_ends() {
    /// Seconds, and the conditions in that time.
    type Phase = (i64, &'static str);
    const NEW_LEADER: Phase = (0, "");
    let table: [(&str, &[Phase], &str); 17] = [
        ("it lasts", &[(600, "n1 disk-low"), (600, "")], "Began n1 disk-low, Ended n1 disk-low"),
        ("it is short", &[(10, "web degraded"), (5, ""), (10, "web degraded"), (60, "")], ""),
        ("it returns soon", &[(15, "web degraded"), (15, ""), (60, "web degraded")], "Began web degraded"),
        ("the leader changes", &[(15, "n1 disk-low"), NEW_LEADER, (60, "n1 disk-low")], "Began n1 disk-low"),
        ("it ends at an election", &[(15, "n1 slow"), (10, ""), NEW_LEADER, (60, "")], "Began n1 slow, Ended n1 slow"),
        ("it has effects", &[(60, "n1 down!, >web degraded, >db failed!")], "Began n1 down++"),
        ("its kind changes", &[(15, "web degraded"), (60, "web crash-loop")], "Began web degraded"),
        (
            "it gets worse, and better",
            &[(15, "n1 disk-low"), (15, "n1 disk-full!"), (60, "n1 disk-low"), (15, "n1 disk-full!"), (60, "")],
            "Began n1 disk-low, Worsened n1 disk-full, Ended n1 disk-full",
        ),
        (
            "it becomes an effect",
            &[(15, "web degraded"), (60, "n1 down!, >web degraded")],
            "Began web degraded, Began n1 down+",
        ),
        (
            "an effect stays",
            &[(15, "n1 down!, >db failed!"), (60, "db failed!")],
            "Began n1 down+, Began db failed, Ended n1 down",
        ),
        ("a notice has effects", &[(60, "n1 drained., >db unplaced!")], "Began db unplaced"),
        ("tasks start", &[(60, "web starting")], ""),
        ("tasks start again", &[(15, "web failed!"), (60, "web starting")], "Began web failed"),
        ("its node goes down", &[(15, "n1 disk-low"), (60, "n1 down!")], "Began n1 disk-low, Began n1 down"),
        (
            "a volume's node may be down",
            &[(15, "data backup-failed"), (60, "n1 down!")],
            "Began data backup-failed, Began n1 down",
        ),
        ("a manager is missing", &[(60, "swarm fragile-quorum, n2 unreachable")], "Began n2 unreachable+"),
        ("a router fails", &[(60, "n1 router-error!, web router-error, db router-error")], "Began n1 router-error++"),
    ];
    for (what, phases, expected) in table {
        let mut watched = Watched::new(Stepper::new(0), Severity::Warning);
        for phase in phases {
            if *phase == NEW_LEADER {
                watched.notifier = Notifier::default();
            }
            watched.show(phase.0, parse(phase.1));
        }
        assert_eq!(watched.outline(), expected, "{what}");
    }
}

#[test]
fn each_failover_has_a_message() {
    let mut watched = Watched::new(Stepper::new(0), Severity::Warning);
    for since_ns in [SECOND, 60 * SECOND] {
        watched.show(60, vec![Condition { since_ns, ..parse("data failed-over").remove(0) }]);
    }
    assert_eq!(watched.outline(), "Began data failed-over, Began data failed-over, Ended data failed-over");
}

#[test]
fn a_target_for_critical_conditions_gets_a_warning_with_a_critical_effect() {
    let mut watched = Watched::new(Stepper::new(0), Severity::Critical);
    watched.show(60, parse("n1 disconnected, >db failed!, n2 disk-low"));
    watched.show(60, Vec::new());
    assert_eq!(watched.outline(), "Began n1 disconnected+, Ended n1 disconnected");
}

#[test]
fn a_full_outbox_postpones_messages_and_loses_none() {
    let mut watched = Watched::new(Stepper::new(0), Severity::Warning);
    let conditions: Vec<_> = (0..70).flat_map(|number| parse(&format!("web{number} failed!"))).collect();
    let report = HealthReport { conditions: conditions.clone(), ..HealthReport::default() };
    for _ in 0..5 {
        watched.plan(&report);
        watched.world.now += 5 * SECOND;
    }
    assert_eq!(watched.target().outbox.len(), outbox::CAPACITY - 10, "room remains for nodes and the swarm");
    watched.show(60, conditions);
    assert_eq!(watched.messages.len(), 70);
}

#[test]
fn many_broken_services_do_not_silence_nodes_or_other_stacks() {
    for (stack, expected) in [("shop", "Began n1 down, Began db failed"), ("", "Began n1 down")] {
        let mut watched = Watched::new(Stepper::new(0), Severity::Warning);
        let mut conditions: Vec<_> = (0..250).flat_map(|number| parse(&format!("web{number} failed!"))).collect();
        conditions
            .iter_mut()
            .flat_map(|condition| &mut condition.subject)
            .for_each(|subject| subject.stack = stack.into());
        watched.show(60, conditions.clone());
        watched.messages.clear();
        watched.show(20, [conditions, parse("n1 down!, db failed!")].concat());
        assert_eq!(watched.outline(), expected);
    }
}

#[test]
fn a_failed_update_has_one_message() {
    for (action, expected) in
        [(FailureAction::Pause, "DeploymentFailed web -+"), (FailureAction::Rollback, "DeploymentFailed web -")]
    {
        let mut watched = Watched::new(crate::world(2), Severity::Warning);
        watched.world.start("web", crate::web(2));
        watched.world.image_faults.insert("bad".into(), ImageFault::Failing);
        watched.world.update("web", |spec| {
            container(spec).image = "bad".into();
            let (failure_action, monitor_ns) = (action.into(), 5 * SECOND);
            spec.update = Some(UpdateConfig { parallelism: 1, failure_action, monitor_ns, ..UpdateConfig::default() });
        });
        watched.run(40);
        watched.notifier = Notifier::default();
        watched.run(40);
        assert_eq!(watched.outline(), expected);

        let request = NotificationTarget { id: "later".into(), severity: 1, ..NotificationTarget::default() };
        let later = skep_health::notifications::new_target(&watched.world.state, &request).unwrap();
        assert_eq!(later.failed_deployments, watched.target().failed_deployments, "a new target gets no old failures");
    }
}

#[test]
fn a_failed_update_is_announced_although_it_is_replaced_at_once() {
    let mut watched = Watched::new(crate::world(2), Severity::Warning);
    watched.world.start("web", crate::web(2));
    let good = container(&mut watched.world.service("web").spec().clone()).image.clone();
    watched.world.image_faults.insert("bad".into(), ImageFault::Failing);
    watched.world.update("web", |spec| container(spec).image = "bad".into());
    watched.world.rest(20);
    assert_eq!(watched.world.service("web").update_status().state(), UpdateState::Paused);
    watched.world.update("web", |spec| container(spec).image = good);
    watched.run(40);
    assert_eq!(watched.outline(), "DeploymentFailed web -");
}

#[test]
fn each_failed_deployment_of_a_stack_is_announced_once_also_before_its_removal() {
    let mut watched = Watched::new(crate::world(1), Severity::Warning);
    let fail = |watched: &mut Watched, number: u64| {
        let stored = watched.world.state.stacks().next().map(|stack| stack.as_ref().clone());
        let mut stack = stored.unwrap_or_else(|| Stack { id: "shop".into(), ..Stack::default() });
        let (started_ns, result) = (watched.world.now + number.cast_signed(), DeploymentResult::Failed.into());
        stack.deployments.insert(0, StackDeployment { number, started_ns, result, ..StackDeployment::default() });
        watched.world.must(vec![Action::put(stack)]);
    };
    fail(&mut watched, 1);
    fail(&mut watched, 2);
    watched.show(10, Vec::new());
    fail(&mut watched, 3);
    let now = UnixTime::from_ns(watched.world.now);
    let changed = skep_health::notifications::before_removal(&watched.world.state, "shop", now, &mut String::new);
    watched.world.must(changed.into_iter().map(Action::put).collect());
    assert_eq!(watched.target().outbox.len(), 1);
    watched.show(10, Vec::new());
    let texts: Vec<_> = watched.messages.iter().map(|message| &message.condition().message[..10]).collect();
    assert_eq!(texts, ["revision 1", "revision 2", "revision 3"]);
}

#[test]
fn an_outage_is_announced_without_the_state() {
    let (mut notifier, mut targets) = (Notifier::default(), [NotificationTarget::default()]);
    let phases = ["swarm no-leader!", "n1 down!, swarm no-quorum!", "n1 down!"];
    for (round, text) in (0..).zip(phases.into_iter().flat_map(|text| [text; 5])) {
        let found = outage(HealthReport { conditions: parse(text), ..HealthReport::default() });
        notifier.plan_outage(&mut targets, found, UnixTime::from_ns(round * 5 * SECOND), &mut String::new);
    }
    assert_eq!(outline(&targets[0].outbox), "Began swarm no-leader, Ended swarm no-leader");
}

#[test]
fn a_failed_delivery_is_repeated_after_growing_pauses() {
    let at = |seconds| UnixTime::from_ns(seconds * SECOND);
    let failure = DeliveryFailure { error: "500".into(), ..DeliveryFailure::default() };
    let limited = DeliveryFailure { retry_after: Duration::from_secs(30), ..failure.clone() };
    let refused = DeliveryFailure { is_final: true, ..failure.clone() };
    // The result of an attempt after so many failures; the pause, the next message and the number of dropped ones.
    for (result, failures, now, expected) in [
        (Ok(()), 7, 0, (0, Some("b"), 0)),
        (Err(&failure), 0, 0, (2, Some("a"), 0)),
        (Err(&failure), 3, 0, (16, Some("a"), 0)),
        (Err(&failure), u32::MAX, 0, (300, Some("a"), 0)),
        (Err(&limited), 0, 0, (30, Some("a"), 0)),
        (Err(&refused), 0, 0, (2, Some("b"), 1)),
        (Err(&failure), 0, 86_400, (2, None, 2)),
    ] {
        let outbox = ["a", "b"].map(|id| Notification { id: id.into(), ..Notification::default() }).into();
        let status = Some(DeliveryStatus { failures, ..DeliveryStatus::default() });
        let mut target = NotificationTarget { outbox, status, ..NotificationTarget::default() };
        outbox::record(&mut target, "a", result, at(now));
        let (pause, next, dropped) = expected;
        assert!(pause == 0 || outbox::due(&target, at(now + pause - 1)).is_none(), "{expected:?}");
        assert_eq!(outbox::due(&target, at(now + pause)).map(|message| message.id.as_str()), next);
        assert_eq!((target.status().dropped, target.status().error.is_empty()), (dropped, result.is_ok()));
    }
}

#[test]
fn a_target_that_keeps_failing_is_a_condition() {
    let mut watched = Watched::new(Stepper::new(0), Severity::Warning);
    let failure = DeliveryFailure::default();
    let limited = DeliveryFailure { retry_after: Duration::MAX, ..failure.clone() };
    for (result, expected) in
        [(Err(&limited), 1), (Ok(()), 0), (Err(&failure), 0), (Err(&failure), 0), (Err(&failure), 1)]
    {
        let mut target = watched.target();
        outbox::record(&mut target, "", result, UnixTime::EPOCH);
        watched.world.must(vec![Action::put(target)]);
        assert_eq!(conditions::of_swarm(&watched.world.state, &Observations::default()).conditions.len(), expected);
    }
    watched.run(30);
    assert_eq!(watched.outline(), "", "it is not told about itself");
}
