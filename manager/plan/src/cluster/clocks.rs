//! Decides from the clocks of several nodes which time is right. Each manager calls this for itself.
//!
//! A majority of the managers decides. Only without one do workers count, and they can only choose among the clocks of
//! managers.

use jiff::SignedDuration;

/// Clocks that differ by at most this much agree. Schedules of jobs have this resolution.
pub const TOLERANCE: SignedDuration = SignedDuration::from_secs(60);

/// What a manager knows about its clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Most clocks agree with it, or none contradicts it.
    Right,
    /// Most clocks agree with that of another manager, which is this much ahead.
    Wrong(SignedDuration),
    /// Another clock is this much ahead, and no manager's clock has a majority.
    Disputed(SignedDuration),
}

/// Whether two clocks agree. The arguments are their offsets from a third clock.
pub fn agree(one: SignedDuration, other: SignedDuration) -> bool {
    one.saturating_sub(other).unsigned_abs() <= TOLERANCE.unsigned_abs()
}

/// Judges the clock of a manager. `managers` and `workers`: how far the clocks of the other nodes that have answered
/// are ahead of it. `manager_count` includes this manager and those that have not answered.
pub fn judge(managers: &[SignedDuration], manager_count: usize, workers: &[SignedDuration]) -> Verdict {
    let own = SignedDuration::ZERO;
    let managers = || std::iter::once(own).chain(managers.iter().copied());
    let nodes = || managers().chain(workers.iter().copied());
    let of_managers = managers().find(|clock| {
        let votes = managers().filter(|other| agree(*clock, *other)).count();
        votes > 1 && votes * 2 > manager_count
    });
    let of_nodes =
        || managers().find(|clock| nodes().filter(|other| agree(*clock, *other)).count() * 2 > nodes().count());
    match of_managers.or_else(of_nodes) {
        Some(clock) if agree(clock, own) => Verdict::Right,
        Some(clock) => Verdict::Wrong(clock),
        None => nodes().find(|other| !agree(*other, own)).map_or(Verdict::Right, Verdict::Disputed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_decides_which_clock_is_right() {
        let seconds = |all: &[i64]| all.iter().map(|one| SignedDuration::from_secs(*one)).collect::<Vec<_>>();
        let (day, right) = (86_400, Verdict::Right);
        let (wrong, disputed) =
            (Verdict::Wrong(SignedDuration::from_secs(day)), Verdict::Disputed(SignedDuration::from_secs(day)));
        type Row<'a> = (&'a str, &'a [i64], usize, &'a [i64], Verdict);
        let table: [Row<'_>; 14] = [
            ("a single node", &[], 1, &[], right),
            ("the only manager, and a worker that differs", &[], 1, &[0, day], right),
            ("the only manager differs from all workers", &[], 1, &[day, day], disputed),
            ("two managers agree", &[59], 2, &[], right),
            ("two managers differ", &[day], 2, &[], disputed),
            ("a worker agrees with this one of two", &[day], 2, &[0], right),
            ("a worker agrees with the other of two", &[day], 2, &[day], wrong),
            ("workers can't choose a time that no manager has", &[day], 2, &[-day, -day, -day], disputed),
            ("another of three differs", &[0, day], 3, &[], right),
            ("this one of three differs", &[day, day + 5], 3, &[], wrong),
            ("workers can't outvote managers", &[0, day], 3, &[day, day, day, day], right),
            ("all three differ", &[day, -day], 3, &[], disputed),
            ("one of three differs, and one is down", &[day], 3, &[], disputed),
            ("the others are down", &[], 3, &[], right),
        ];
        for (what, managers, count, workers, expected) in table {
            assert_eq!(judge(&seconds(managers), count, &seconds(workers)), expected, "{what}");
        }
    }
}
