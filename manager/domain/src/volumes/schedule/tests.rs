//! Tests of when backups are due.
#![allow(clippy::unwrap_used)]

use skep_proto::v1::{
    Action, Annotations, BackupSettings, Cluster, Command, NodeFacts, NodeStatus, NodeVolumes, OwnBackup, Service,
    ServiceSpec, SwarmBackups, TaskSpec, VolumeMove,
};

use super::*;

/// A time in May 2026, such as `02T03:00:00`.
fn ns(time: &str) -> i64 {
    timestamp_ns(format!("2026-05-{time}Z").parse().unwrap())
}

fn at(time: &str) -> UnixTime {
    UnixTime::from_ns(ns(time))
}

fn nightly() -> Labels {
    let labels = [("skep.backup.target", "/backup"), ("skep.backup.schedule", "0 3 * * *")];
    labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

/// Node n1 with the volume `data` of the service `db`. Its last backup began on 1 May at three.
struct Setup {
    node_state: NodeState,
    copy: VolumeFacts,
    volume: Volume,
    deployed_ns: i64,
    backups: Option<SwarmBackups>,
}

impl Setup {
    fn new() -> Self {
        let (created_ns, backup_attempt_ns) = (ns("01T00:00:00"), Some(ns("01T03:00:00")));
        Self {
            node_state: NodeState::Ready,
            copy: VolumeFacts { backup_labels: nightly(), created_ns, backup_attempt_ns, ..VolumeFacts::default() },
            volume: Volume {
                id: "data".into(),
                node_id: "n1".into(),
                services: vec!["db".into()],
                ..Volume::default()
            },
            deployed_ns: created_ns,
            backups: None,
        }
    }

    fn add_command(&mut self) {
        self.copy.backup_labels.insert("skep.backup.before".into(), "sync".into());
    }

    fn state(self) -> State {
        let status = Some(NodeStatus { state: self.node_state.into(), ..NodeStatus::default() });
        let volumes = Some(NodeVolumes { present: [("data".into(), self.copy)].into(), ..NodeVolumes::default() });
        let annotations = Some(Annotations { name: "db".into(), ..Annotations::default() });
        let spec = Some(ServiceSpec { annotations, task: Some(TaskSpec::default()), ..ServiceSpec::default() });
        let mut state = State::default();
        let mut apply = |index, at_ns, actions| {
            let refusal = state.apply(index, &Command { at_ns, actions, ..Command::default() }).0.refusal;
            assert_eq!(refusal, None);
        };
        let objects = vec![
            Action::put(Cluster { id: "swarm".into(), backups: self.backups, ..Cluster::default() }),
            Action::put(Node { id: "n1".into(), status, ..Node::default() }),
            Action::put(NodeFacts { id: "n1".into(), volumes, ..NodeFacts::default() }),
            Action::put(Service { id: "db".into(), spec, spec_ns: self.deployed_ns, ..Service::default() }),
            Action::put(self.volume),
        ];
        apply(1, self.deployed_ns, objects);
        state
    }
}

#[test]
fn missed_backups_are_made_up_for_once_and_wrong_clocks_are_ignored() {
    for (earlier, now, expected) in [
        (&["01T03:00:00"][..], "01T12:00:00", "02T03:00:00"),
        (&["01T02:59:59"], "01T12:00:00", "01T03:00:00"),
        (&["01T03:00:00"], "05T12:00:00", "02T03:00:00"),
        (&["01T03:00:00", "05T12:00:00"], "05T12:05:00", "06T03:00:00"),
        // A clock is a little ahead, or was far ahead.
        (&["01T03:00:00", "05T12:00:00"], "05T11:59:00", "06T03:00:00"),
        (&["30T03:00:00", "05T03:00:00"], "05T12:00:00", "06T03:00:00"),
        (&["30T03:00:00"], "05T12:00:00", "05T12:00:00"),
    ] {
        let earlier_ns: Vec<i64> = earlier.iter().copied().map(ns).collect();
        assert_eq!(next_backup(&nightly(), &earlier_ns, at(now)), Some(at(expected)), "{earlier:?} at {now}");
    }
    assert_eq!(next_backup(&Labels::new(), &[0], at("01T12:00:00")), None);
}

#[test]
fn the_leader_asks_for_the_backups_of_own_schedules() {
    type Change = fn(&mut Setup);
    let moved: Change = |setup| {
        setup.copy.backup_attempt_ns = Some(0);
        setup.volume.own_backup = Some(OwnBackup { started_ns: ns("02T03:00:00"), ..OwnBackup::default() });
    };
    let moving: Change = |setup| setup.volume.moving = Some(VolumeMove::default());
    let has_moved: Change = |setup| {
        setup.volume.last_move = Some(VolumeMove { checked_ns: ns("02T02:59:50"), ..VolumeMove::default() });
    };
    let deployed: Change = |setup| setup.deployed_ns = ns("02T02:59:50");
    let backed_up_since: Change = |setup| setup.copy.backup_attempt_ns = Some(ns("02T02:59:55"));
    let cases: [(&str, &[Change], &str, bool); _] = [
        ("too early", &[], "02T02:59:59", false),
        ("on time", &[], "02T03:00:00", true),
        ("begun", &[|setup| setup.copy.backup_attempt_ns = Some(ns("02T03:00:00"))], "02T03:00:01", false),
        ("earlier version", &[|setup| setup.copy.backup_attempt_ns = None], "02T03:00:00", false),
        ("node down", &[|setup| setup.node_state = NodeState::Down], "02T03:00:00", false),
        ("made by the former node", &[moved], "02T12:00:00", false),
        ("first on the new node", &[moved], "03T03:00:00", true),
        ("a copy that no service uses", &[moved, |setup| setup.volume.node_id = "n2".into()], "02T12:00:00", true),
        ("moving", &[moving], "02T03:00:00", true),
        ("moving, with a command", &[moving, Setup::add_command], "02T03:00:00", false),
        ("just moved", &[has_moved, Setup::add_command], "02T03:00:00", false),
        ("just deployed", &[deployed, Setup::add_command], "02T03:00:49", false),
        ("deployed a minute ago", &[deployed, Setup::add_command], "02T03:00:50", true),
        ("up since the deployment", &[deployed, backed_up_since, Setup::add_command], "02T03:00:00", true),
    ];
    for (case, changes, now, expected) in cases {
        let mut setup = Setup::new();
        changes.iter().for_each(|change| change(&mut setup));
        assert_eq!(due(&setup.state(), at(now), &[]).len(), usize::from(expected), "{case}");
    }
}

#[test]
fn a_job_that_runs_is_not_started_again() {
    let settings = Some(BackupSettings { schedule: "0 3 * * *".into(), ..BackupSettings::default() });
    let backups = Some(SwarmBackups { settings, round: 1, round_ns: ns("01T03:00:00"), ..SwarmBackups::default() });
    let (state, now) = (Setup { backups, ..Setup::new() }.state(), at("02T03:00:00"));
    let jobs = due(&state, now, &[]);
    assert!(
        matches!(
            jobs[..],
            [BackupJob::Part { round: 1, .. }, BackupJob::BeginRound(2), BackupJob::OwnSchedules { .. }]
        ),
        "{jobs:?}"
    );
    assert!(due(&state, now, &jobs).is_empty());
}
