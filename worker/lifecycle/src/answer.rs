//! Judges how a new task answers the HTTP request of its node.
//!
//! An error is no evidence against a task if the former version does not answer better: the path may always fail, or a
//! database may be down.

use std::collections::BTreeMap;

use crate::{FailedCheck, Readiness};

/// What a task answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// This status, which is none of the errors.
    Good(u16),
    /// No page, but a response to a call of gRPC.
    OnlyGrpc,
    /// This status: 400, 403, 404, or one from 500.
    Error(u16),
    /// No page without TLS, although routers are to connect without it.
    OnlyTls,
    /// Nothing in time, or it has closed the connection.
    Silence,
}

/// What a task answers, by its port. `None`: the first one.
pub type Answers = BTreeMap<Option<u16>, Answer>;

impl Answer {
    /// The answer for a status of HTTP.
    pub fn of_status(status: u16) -> Self {
        if matches!(status, 400 | 403 | 404 | 500..) { Self::Error(status) } else { Self::Good(status) }
    }

    /// Whether it needs no comparison with the former version.
    pub fn is_good(self) -> bool {
        matches!(self, Self::Good(_))
    }

    /// Whether the application runs. Many APIs have no page at the path of the probe.
    pub fn is_alive(self) -> bool {
        matches!(self, Self::Good(_) | Self::OnlyGrpc | Self::Error(..500))
    }

    /// A greater one is better. With 503, an application says on purpose that it has nothing there.
    pub fn quality(self) -> u8 {
        match self {
            Self::Good(_) => 5,
            Self::Error(..500) => 4,
            Self::OnlyGrpc => 3,
            Self::Error(503) => 2,
            Self::Error(_) => 1,
            Self::OnlyTls | Self::Silence => 0,
        }
    }

    /// The readiness of a task with this answer. `former`: the last answer of the tasks that served before it.
    /// `is_overdue`: its readiness timeout has ended. `is_chosen`: the user has chosen the path.
    pub fn readiness(self, former: Option<Self>, is_overdue: bool, is_chosen: bool) -> Readiness {
        match (self, former) {
            (Self::Good(_), _) | (Self::OnlyGrpc | Self::Error(..500), None) => Readiness::Ready,
            (Self::OnlyTls, _) => Readiness::Failing(FailedCheck::OnlyTls),
            (_, Some(former)) if former.quality() <= self.quality() => Readiness::Ready,
            _ if !is_overdue => Readiness::Pending,
            (Self::Error(503), None) if !is_chosen => Readiness::Ready,
            (Self::Error(status), _) => Readiness::Failing(FailedCheck::Error(status)),
            (Self::OnlyGrpc | Self::Silence, _) => Readiness::Failing(FailedCheck::Silence),
        }
    }
}

impl Readiness {
    /// The [`Answer::readiness`] of the first port that is not ready. Each is compared with the same port of the former
    /// tasks, so that one which always fails does not excuse the others.
    pub fn of_ports(answers: &Answers, former: &Answers, is_overdue: bool, is_chosen: bool) -> Self {
        let mut ports =
            answers.iter().map(|(port, answer)| answer.readiness(former.get(port).copied(), is_overdue, is_chosen));
        ports.find(|readiness| *readiness != Self::Ready).unwrap_or(Self::Ready)
    }

    /// Whether this result of a probe takes the place of the last one. A failed check gives way only to one of a later
    /// stage of a start: otherwise a task that alternates between two would cause reports for ever, and never meet a
    /// deadline.
    pub fn supersedes(self, last: Self) -> bool {
        let stage = |failed_check| match failed_check {
            FailedCheck::ClosedPorts(None) => 0,
            FailedCheck::ClosedPorts(Some(_)) => 1,
            FailedCheck::Silence => 2,
            FailedCheck::Error(502..=504) => 3,
            FailedCheck::Error(_) => 4,
            FailedCheck::OnlyTls => 5,
        };
        match (self, last) {
            (Self::Failing(new), Self::Failing(old)) => stage(new) > stage(old),
            _ => self != last,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Answer::{Error, Good, OnlyGrpc, Silence};
    use super::*;

    #[test]
    fn a_port_that_always_fails_excuses_only_itself() {
        let ports = |first, second| Answers::from([(None, first), (Some(9001), second)]);
        let former = ports(Good(200), Error(500));
        let judge = |answers| Readiness::of_ports(&answers, &former, true, false);
        assert_eq!(judge(ports(Good(200), Error(500))), Readiness::Ready);
        assert_eq!(judge(ports(Error(500), Error(500))), Readiness::Failing(FailedCheck::Error(500)));
        assert_eq!(judge(ports(Good(200), Silence)), Readiness::Failing(FailedCheck::Silence));
    }

    #[test]
    fn two_failed_checks_do_not_alternate() {
        let [gateway, error] = [502, 500].map(|status| Readiness::Failing(FailedCheck::Error(status)));
        assert!(error.supersedes(gateway) && !gateway.supersedes(error) && Readiness::Ready.supersedes(error));
    }

    #[test]
    fn an_error_counts_unless_the_former_version_is_no_better() {
        let (ready, failing) =
            ([Readiness::Ready; 2], |failed_check| [Readiness::Pending, Readiness::Failing(failed_check)]);
        for (what, own, former, expected) in [
            ("a good release", Good(200), Some(Good(200)), ready),
            ("a bad one", Error(500), Some(Good(200)), failing(FailedCheck::Error(500))),
            ("a wrong directory", Error(404), Some(Good(200)), failing(FailedCheck::Error(404))),
            ("an API without a home page", Error(404), Some(Error(404)), ready),
            ("the first deployment of that API", Error(404), None, ready),
            ("a slow start", Error(503), Some(Good(200)), failing(FailedCheck::Error(503))),
            ("the database is down", Error(500), Some(Error(500)), ready),
            ("an API without a first page", Error(503), Some(Error(503)), ready),
            ("its first deployment", Error(503), None, [Readiness::Pending, Readiness::Ready]),
            ("its bad release", Error(500), Some(Error(503)), failing(FailedCheck::Error(500))),
            ("a gRPC server", OnlyGrpc, None, ready),
            ("its next release", OnlyGrpc, Some(OnlyGrpc), ready),
            ("one that replaces a web server", OnlyGrpc, Some(Good(200)), failing(FailedCheck::Silence)),
            ("a first deployment that hangs", Silence, None, failing(FailedCheck::Silence)),
        ] {
            assert_eq!([false, true].map(|is_overdue| own.readiness(former, is_overdue, false)), expected, "{what}");
        }
    }
}
