//! The vote for the floating IP. Models the loop in `worker/src/floating/`, without hooks and last resorts.
//!
//! Candidates ask several times a second, and nothing else waits for them. So their steps are no events of the
//! simulation: [`catch_up`] takes those since the last event, during which nothing else has changed.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_lifecycle::floating::{
    AfterVote, Ballot, INTERVAL, JITTER, PROMISE, Promise, Tally, VOTE_TIMEOUT, after_vote, may_hold, retry_pause,
};
use skep_proto::id::NodeId;
use skep_proto::time::{UnixTime, duration_ns};
use skep_proto::v1::{FloatingReport, FloatingVoteRequest};

use super::NodeMachine;
use super::call::{Call, CallState, NodeLink};
use super::machine::Daemon;

/// The kernel checks lifetimes once a second.
const KERNEL_DELAY: Duration = Duration::from_secs(1);

/// The part of one machine.
#[derive(Default)]
pub(crate) struct FloatingMember {
    /// When its kernel removes the address, or has removed it.
    pub(crate) address_until: UnixTime,
    promise: Promise,
    candidate: Candidacy,
}

/// A machine has got the address.
pub(crate) struct Takeover {
    pub(crate) node: String,
    /// The other machines that had it at that moment.
    pub(crate) rivals: Vec<String>,
}

/// The memory of a daemon that may ask for the address.
#[derive(Default)]
struct Candidacy {
    next_step: UnixTime,
    claim: Claim,
    vote: Option<Vote>,
    calls: Vec<VoteCall>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Claim {
    #[default]
    None,
    Asked,
    /// With the end of the last lifetime.
    Held(UnixTime),
}

/// The vote for which a candidate waits.
struct Vote {
    began: UnixTime,
    /// The same by the steady clock.
    asked: Duration,
    deadline: UnixTime,
    ballot: Ballot,
    tally: Tally,
    /// The number of voters that have not answered. A lost call is noticed only by the deadline.
    missing_answers: usize,
}

struct VoteCall {
    /// The position of the machine.
    voter: usize,
    request: FloatingVoteRequest,
    call: Call<Option<bool>>,
}

/// One candidate at one moment.
struct CandidateTurn<'a, 'b> {
    candidate: Candidacy,
    /// The position of its machine.
    own: usize,
    machines: &'a mut [&'b mut NodeMachine],
    takeovers: &'a mut Vec<Takeover>,
    now: UnixTime,
}

impl FloatingMember {
    /// The daemon has stored only to whom it has promised the lease.
    pub(super) fn start_daemon(&mut self, steady: Duration) {
        self.promise = Promise::at_start(self.promise.node().to_owned(), steady);
    }

    pub(super) fn lose_memory(&mut self) {
        self.candidate = Candidacy::default();
    }

    pub(super) fn boot(&mut self, steady: Duration, now: UnixTime) {
        self.address_until = self.address_until.min(now);
        self.promise = Promise::at_start(String::new(), steady);
    }
}

pub(super) fn report(machine: &NodeMachine) -> Option<FloatingReport> {
    let is_held = matches!(machine.floating.candidate.claim, Claim::Held(_));
    let floating = machine.assignment.floating.as_ref().filter(|_| is_held)?;
    Some(FloatingReport { held_address: floating.address.clone(), error: String::new() })
}

/// Takes the steps of all candidates in this time.
pub(super) fn catch_up(
    machines: &mut BTreeMap<String, NodeMachine>,
    takeovers: &mut Vec<Takeover>,
    since: UnixTime,
    until: UnixTime,
) {
    if machines.values().all(|machine| machine.assignment.floating.is_none()) {
        return;
    }
    let (mut machines, mut now) = (Vec::from_iter(machines.values_mut()), since);
    while now <= until {
        for own in 0..machines.len() {
            if machines[own].floating.candidate.timers().any(|at| at <= now) {
                let candidate = std::mem::take(&mut machines[own].floating.candidate);
                CandidateTurn { candidate, own, machines: &mut machines, takeovers, now }.take();
            }
        }
        let timers = machines.iter().flat_map(|machine| machine.floating.candidate.timers());
        let Some(next) = timers.filter(|at| *at > now).min() else { return };
        now = next;
    }
}

impl Candidacy {
    fn timers(&self) -> impl Iterator<Item = UnixTime> {
        let own = self.vote.as_ref().map_or(self.next_step, |vote| vote.deadline);
        self.calls.iter().map(|call| call.call.arrival).chain([own])
    }
}

impl CandidateTurn<'_, '_> {
    fn machine(&self) -> &NodeMachine {
        self.machines[self.own]
    }

    fn take(mut self) {
        let is_running = self.machine().daemon == Daemon::Running;
        if is_running && self.candidate.vote.is_none() && self.candidate.next_step <= self.now {
            self.begin_vote();
        }
        self.deliver();
        let has_ended =
            |vote: &mut Vote| vote.tally != Tally::Open || vote.deadline <= self.now || vote.missing_answers == 0;
        if let Some(vote) = self.candidate.vote.take_if(|vote| is_running && has_ended(vote)) {
            self.end_vote(&vote);
            self.deliver();
        }
        self.machines[self.own].floating.candidate = self.candidate;
    }

    fn begin_vote(&mut self) {
        let (machine, now) = (self.machine(), self.now);
        let asked = machine.clock.steady(now);
        let floating = machine.assignment.floating.as_ref();
        let Some(floating) = floating.filter(|floating| may_hold(floating, NodeId::new(&machine.name))) else {
            return self.give_up();
        };
        let wait = machine.floating.promise.wait_of(&machine.name, asked);
        match self.candidate.claim {
            Claim::None if !wait.is_zero() => {
                return self.sleep(wait.min(INTERVAL) + JITTER.mul_f32(self.random()), now);
            }
            Claim::Held(expires) if expires <= now => return self.retry(now),
            Claim::None | Claim::Asked | Claim::Held(_) => {}
        }
        let (voters, deadline) = (floating.voters.len(), machine.clock.after(VOTE_TIMEOUT, now));
        let ballot = Ballot::new(voters);
        self.candidate.vote =
            Some(Vote { began: now, asked, deadline, ballot, tally: Tally::Open, missing_answers: voters });
        if self.candidate.claim == Claim::None {
            self.candidate.claim = Claim::Asked;
        }
        self.send(false);
    }

    fn end_vote(&mut self, vote: &Vote) {
        let (clock, now) = (self.machine().clock, self.now);
        let has_address = matches!(self.candidate.claim, Claim::Held(expires) if now < expires);
        match after_vote(vote.tally, clock.steady(now).saturating_sub(vote.asked), has_address) {
            AfterVote::Renew(seconds) => self.renew(Duration::from_secs(seconds.into())),
            AfterVote::Keep => {}
            AfterVote::GiveUp => return self.retry(vote.began),
        }
        self.sleep(INTERVAL, vote.began);
    }

    fn renew(&mut self, lifetime: Duration) {
        let (clock, now) = (self.machine().clock, self.now);
        if self.machine().floating.address_until <= now {
            let holders = self.machines.iter().filter(|machine| machine.floating.address_until > now);
            let rivals = holders.map(|machine| machine.name.clone()).collect();
            self.takeovers.push(Takeover { node: self.machine().name.clone(), rivals });
        }
        self.candidate.claim = Claim::Held(clock.after(lifetime, now));
        self.machines[self.own].floating.address_until = clock.after(lifetime + KERNEL_DELAY, now);
    }

    fn retry(&mut self, began: UnixTime) {
        self.give_up();
        self.sleep(retry_pause(self.now.since(began), self.random()), self.now);
    }

    fn give_up(&mut self) {
        if std::mem::take(&mut self.candidate.claim) != Claim::None {
            let until = &mut self.machines[self.own].floating.address_until;
            *until = self.now.min(*until);
            self.send(true);
        }
    }

    fn sleep(&mut self, pause: Duration, from: UnixTime) {
        // A request after a release has a later sequence number.
        self.candidate.next_step = self.machine().clock.after(pause, from).max(self.now + Duration::from_micros(1));
    }

    /// A number from 0 to 1 that looks random, but is the same in each run.
    fn random(&self) -> f32 {
        let bits = (self.now.as_ns().cast_unsigned() + self.own as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        f32::from((bits ^ bits >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9).to_be_bytes()[0]) / 256.0
    }

    fn send(&mut self, release: bool) {
        let machine = &*self.machines[self.own];
        let Some(floating) = &machine.assignment.floating else { return };
        let asked = machine.clock.moment(self.now);
        let request = FloatingVoteRequest { version: floating.version, sequence: sequence(asked.steady), release };
        for listed in &floating.voters {
            if let Some(voter) = self.machines.iter().position(|other| other.name == listed.node_id) {
                let call = Call::start(asked, self.link(voter), self.now);
                self.candidate.calls.push(VoteCall { voter, request, call });
            }
        }
    }

    fn link(&self, voter: usize) -> NodeLink {
        if voter == self.own { NodeLink::LOCAL } else { NodeLink::between(self.machine(), Some(self.machines[voter])) }
    }

    fn deliver(&mut self) {
        let (clock, now) = (self.machine().clock, self.now);
        let caller = self.machine().name.clone();
        for pending in std::mem::take(&mut self.candidate.calls) {
            let (counts, link) = (self.is_part_of_vote(&pending), self.link(pending.voter));
            let VoteCall { voter, request, call } = pending;
            let NodeMachine { floating, assignment, clock: its_clock, .. } = &mut *self.machines[voter];
            let known = assignment.floating.as_ref();
            let serve = || floating.promise.vote(known, NodeId::new(&caller), request, its_clock.steady(now));
            match call.advance(link, now, serve) {
                CallState::Pending(call) if clock.steady(now) < call.asked.steady + PROMISE => {
                    self.candidate.calls.push(VoteCall { voter, request, call });
                }
                CallState::Answered(answer) if counts => self.count(answer),
                CallState::Pending(_) | CallState::Answered(_) | CallState::Lost => {}
            }
        }
    }

    fn is_part_of_vote(&self, call: &VoteCall) -> bool {
        let vote = self.candidate.vote.as_ref();
        !call.request.release && vote.is_some_and(|vote| call.request.sequence == sequence(vote.asked))
    }

    fn count(&mut self, answer: Option<bool>) {
        let soon = self.machine().clock.after(JITTER, self.now);
        let Some(vote) = self.candidate.vote.as_mut().filter(|vote| vote.tally == Tally::Open) else { return };
        vote.missing_answers -= 1;
        let Some(is_granted) = answer else { return };
        vote.tally = vote.ballot.count(is_granted);
        if !is_granted {
            vote.deadline = vote.deadline.min(soon);
        }
    }
}

fn sequence(steady: Duration) -> u64 {
    duration_ns(steady).cast_unsigned()
}
