//! Decides which direct paths are probed in each round of one second, and what the answers mean.
//!
//! Paths through NAT, relayed paths and paths with recent losses are probed in every round. The others take turns, so
//! an idle node has the same cost in a cluster of any size.
//!
//! | state | becomes | after |
//! |---|---|---|
//! | working | blocked | 3 lost probes in a row, or 4 of the last 10 |
//! | blocked | working | 3 answers in a row |
//! | blocked and relayed, and has worked before | working | 60 answers in a row |

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use crate::{Nat, Peer, PublicKey, probe_address};

/// The paths that take turns are probed in every fifth round, this many at a time.
const TURN_ROUNDS: u64 = 5;
const PATHS_PER_TURN: usize = 16;
/// Masks for the newest probes in [`DirectPath::losses`].
const LAST_THREE: u16 = 0b111;
const LAST_TEN: u16 = 0b11_1111_1111;
const MAX_LOSSES_OF_TEN: u32 = 3;
/// The answers in a row after which a blocked path works. The second number keeps an unreliable path on its relay.
const RECOVERY_ANSWERS: u32 = 3;
const STABLE_ANSWERS: u32 = 60;
/// A session is replaced after this many probes during which nothing has arrived. The peer may have lost its keys, and
/// WireGuard alone would notice that after 15 seconds or more.
const RENEW_AFTER: u32 = 3;

/// An echo that has arrived, with its source address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Echo {
    /// The probe of a peer.
    Request(Ipv4Addr),
    /// The answer to a probe of this node.
    Reply(Ipv4Addr),
}

/// What to do in one round.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// The peers whose sessions start again.
    pub renew: Vec<PublicKey>,
    /// The addresses that get an echo request.
    pub probe: Vec<Ipv4Addr>,
}

/// The direct paths, by the probe address of the other node.
#[derive(Debug, Default)]
pub struct Probes {
    paths: BTreeMap<Ipv4Addr, DirectPath>,
    rounds: u64,
    /// The position in `paths` at which the next turn begins.
    next_turn: usize,
}

impl Probes {
    /// Keeps what is known about the peers that stay.
    pub fn set_peers(&mut self, peers: &[Peer]) {
        let mut known = std::mem::take(&mut self.paths);
        for peer in peers {
            let Some(address) = probe_address(peer.address) else { continue };
            // The losses while a node was down say nothing about its path.
            let same = known.remove(&address).filter(|path| path.peer.key == peer.key && !path.peer.is_down);
            let path = same.map_or_else(|| DirectPath::new(*peer), |path| DirectPath { peer: *peer, ..path });
            self.paths.insert(address, path);
        }
    }

    /// Ends a round with the echoes that have arrived in it, and plans the next one.
    pub fn next_round(&mut self, received: &[Echo]) -> Round {
        for echo in received {
            let (Echo::Request(source) | Echo::Reply(source)) = echo;
            if let Some(path) = self.paths.get_mut(source) {
                path.receive(*echo);
            }
        }
        let (turn, mut round) = (self.take_turn(), Round::default());
        for (address, path) in &mut self.paths {
            path.end_round();
            if path.needs_new_session() {
                path.silent_rounds = 0;
                round.renew.push(path.peer.key);
            }
            if path.needs_every_round() || turn.contains(address) {
                path.probe = Probe::Sent;
                round.probe.push(*address);
            }
        }
        round
    }

    /// The tunnel addresses of the peers that are up, and have no working direct path.
    pub fn blocked(&self) -> BTreeSet<IpAddr> {
        let blocked = self.paths.values().filter(|path| path.is_blocked && !path.peer.is_down);
        blocked.map(|path| path.peer.address).collect()
    }

    fn take_turn(&mut self) -> BTreeSet<Ipv4Addr> {
        self.rounds += 1;
        if self.rounds % TURN_ROUNDS != 1 {
            return BTreeSet::new();
        }
        let start = self.next_turn.checked_rem(self.paths.len()).unwrap_or(0);
        self.next_turn = start + PATHS_PER_TURN;
        self.paths.keys().cycle().skip(start).take(PATHS_PER_TURN).copied().collect()
    }
}

/// The probe of the current round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    NotSent,
    Sent,
    Answered,
}

#[derive(Debug)]
struct DirectPath {
    peer: Peer,
    probe: Probe,
    /// One bit for each of the last probes, the newest in the lowest. It is set if the probe was lost.
    losses: u16,
    answers_in_a_row: u32,
    /// Whether an echo of the peer has arrived in this round.
    is_heard: bool,
    /// The rounds in a row with a probe in which none has.
    silent_rounds: u32,
    is_blocked: bool,
    has_worked: bool,
}

impl DirectPath {
    fn new(peer: Peer) -> Self {
        // A path that probably needs a relay gets or keeps one until it has answered.
        let is_blocked = peer.relay.is_some() || peer.nat == Nat::Both;
        Self {
            peer,
            probe: Probe::NotSent,
            losses: 0,
            answers_in_a_row: 0,
            is_heard: false,
            silent_rounds: 0,
            is_blocked,
            has_worked: false,
        }
    }

    fn needs_every_round(&self) -> bool {
        let is_doubtful = self.is_blocked || self.losses & LAST_TEN != 0;
        self.peer.nat != Nat::Neither || (is_doubtful && !self.peer.is_down)
    }

    /// Two nodes behind different NATs have never had a session.
    fn needs_new_session(&self) -> bool {
        self.silent_rounds >= RENEW_AFTER && (self.has_worked || self.peer.nat != Nat::Both)
    }

    fn receive(&mut self, echo: Echo) {
        (self.is_heard, self.silent_rounds) = (true, 0);
        if matches!(echo, Echo::Reply(_)) && self.probe == Probe::Sent {
            self.probe = Probe::Answered;
        }
    }

    fn end_round(&mut self) {
        let is_heard = std::mem::take(&mut self.is_heard);
        match std::mem::replace(&mut self.probe, Probe::NotSent) {
            Probe::NotSent => return,
            Probe::Sent => self.record_loss(),
            Probe::Answered => self.record_answer(),
        }
        if !is_heard {
            self.silent_rounds = self.silent_rounds.saturating_add(1);
        }
    }

    fn record_loss(&mut self) {
        self.losses = self.losses << 1 | 1;
        self.answers_in_a_row = 0;
        let is_dead = self.losses & LAST_THREE == LAST_THREE;
        let is_lossy = (self.losses & LAST_TEN).count_ones() > MAX_LOSSES_OF_TEN;
        self.is_blocked |= is_dead || is_lossy;
    }

    fn record_answer(&mut self) {
        self.losses <<= 1;
        self.answers_in_a_row = self.answers_in_a_row.saturating_add(1);
        let is_unreliable = self.has_worked && self.peer.relay.is_some();
        if self.answers_in_a_row >= if is_unreliable { STABLE_ANSWERS } else { RECOVERY_ANSWERS } {
            self.is_blocked = false;
        }
        self.has_worked |= !self.is_blocked;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELAY: IpAddr = IpAddr::V4(Ipv4Addr::new(240, 0, 0, 200));

    fn peer(number: u8, nat: Nat) -> Peer {
        let address = [240, 0, 0, number].into();
        Peer { key: [number; 32], address, endpoint: None, relay: None, nat, is_down: false }
    }

    /// Runs a round for each letter, with a leader that relays while the path is blocked. `.`: the probe is answered.
    /// `x`: nothing arrives. `r`: only the peer's request arrives. Returns for each round `-` if the path works, `B` if
    /// it is blocked, and `N` if its session is also renewed.
    fn run(mut peer: Peer, pattern: &str) -> String {
        let (mut probes, address) = (Probes::default(), Ipv4Addr::new(240, 128, 0, 1));
        probes.set_peers(&[peer]);
        probes.next_round(&[]);
        let round = |letter| {
            let echo = match letter {
                '.' => Some(Echo::Reply(address)),
                'r' => Some(Echo::Request(address)),
                _ => None,
            };
            let is_renewed = !probes.next_round(echo.as_slice()).renew.is_empty();
            peer.relay = (!probes.blocked().is_empty()).then_some(RELAY);
            probes.set_peers(&[peer]);
            match (is_renewed, peer.relay) {
                (true, _) => 'N',
                (false, Some(_)) => 'B',
                (false, None) => '-',
            }
        };
        pattern.chars().map(round).collect()
    }

    #[test]
    fn a_dead_path_is_blocked_and_renewed_after_three_probes() {
        assert_eq!(run(peer(1, Nat::One), "..xx.......xxxxxxx"), "-------------NBBNB");
        assert_eq!(run(peer(1, Nat::One), "..rrrrrr"), "----BBBB", "the session works, but one direction does not");
    }

    #[test]
    fn a_path_that_has_failed_returns_after_a_minute_without_losses() {
        let states = run(peer(1, Nat::One), &format!(".rrr{}x{}", ".".repeat(59), ".".repeat(61)));
        assert_eq!(states, format!("---{}--", "B".repeat(120)));
    }

    #[test]
    fn a_lossy_path_changes_once() {
        for (pattern, expected_changes) in [("x...", 0), ("x.", 1), ("xxx.", 1), ("xx....", 1), ("xxx........", 1)] {
            let states = run(peer(1, Nat::One), &format!(".{}", pattern.repeat(50))).replace('N', "B");
            let changes = states.as_bytes().windows(2).filter(|pair| pair[0] != pair[1]).count();
            assert_eq!(changes, expected_changes, "{pattern}");
        }
    }

    #[test]
    fn two_nodes_behind_nat_use_a_relay_until_they_have_met() {
        assert_eq!(run(peer(1, Nat::Both), "xxxx...."), "BBBBBB--");
    }

    #[test]
    fn a_node_that_was_down_starts_with_a_working_path() {
        let mut probes = Probes::default();
        probes.set_peers(&[peer(1, Nat::One)]);
        (0..10).for_each(|_| drop(probes.next_round(&[])));
        assert_eq!(probes.blocked().len(), 1);
        for is_down in [true, false] {
            probes.set_peers(&[Peer { is_down, ..peer(1, Nat::One) }]);
            assert_eq!((probes.next_round(&[]).probe.len(), probes.blocked().len()), (1, 0));
        }
    }

    #[test]
    fn working_paths_without_nat_take_turns() {
        let mut probes = Probes::default();
        probes.set_peers(&(1..=160).map(|number| peer(number, Nat::Neither)).collect::<Vec<_>>());
        let (mut replies, mut probed) = (Vec::new(), Vec::new());
        for _ in 0..10 * TURN_ROUNDS {
            let round = probes.next_round(&replies);
            replies = round.probe.iter().copied().map(Echo::Reply).collect();
            probed.extend(round.probe);
        }
        assert_eq!((probed.len(), BTreeSet::from_iter(probed).len()), (160, 160));
    }
}
