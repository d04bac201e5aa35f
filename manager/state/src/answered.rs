//! Responses of API calls that changed the state, for clients that repeat a call because its response was lost.
//!
//! The responses do not affect which commands are applied: if a command is proposed twice, the versions of its objects
//! refuse the second one.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use imbl::{OrdMap, OrdSet};
use skep_proto::time::UnixTime;
use skep_proto::v1::{AnsweredCall, ApiCall};

/// How long a response is kept. Managers repeat a call for 30 s at most.
const RESPONSE_TTL: Duration = Duration::from_secs(120);
/// Maximum number of responses. A call that is repeated after so many others counts as a new one.
const MAX_CALLS: usize = 10_000;
/// Maximum size of all responses in bytes. Most responses have 30 bytes. All of them have to fit into one record of a
/// snapshot.
const MAX_BYTES: usize = 4 << 20;
/// Memory in bytes for a call in addition to its response.
const OVERHEAD: usize = 64;

/// The latest responses.
#[derive(Debug, Clone, Default)]
pub(crate) struct Answered {
    /// The calls with the times of their commands.
    by_index: OrdMap<u64, (UnixTime, Arc<ApiCall>)>,
    /// The hash of each call's id, with its index. Each change copies some leaves, and numbers need no reference
    /// counts.
    indexes: OrdSet<(u64, u64)>,
    bytes: usize,
}

impl Answered {
    /// Stores the response of a call, which the command at this index and time executed. Removes old responses.
    pub(crate) fn keep(&mut self, index: u64, at: UnixTime, call: &ApiCall) {
        if call.id.is_empty() || self.get(&call.id).is_some() {
            return;
        }
        self.bytes += size(call);
        self.indexes.insert((hash(&call.id), index));
        self.by_index.insert(index, (at, Arc::new(call.clone())));
        while let Some((index, (oldest_at, oldest))) = self.by_index.get_min().cloned() {
            let is_old = oldest_at < at - RESPONSE_TTL;
            if !is_old && self.by_index.len() <= MAX_CALLS && self.bytes <= MAX_BYTES {
                return;
            }
            self.by_index.remove(&index);
            self.indexes.remove(&(hash(&oldest.id), index));
            self.bytes -= size(&oldest);
        }
    }

    /// A call with the index of its command.
    pub(crate) fn get(&self, id: &str) -> Option<(u64, &ApiCall)> {
        let hash = hash(id);
        let next = |from| self.indexes.get_next(&(hash, from)).filter(|key| key.0 == hash).map(|key| key.1);
        let indexes = std::iter::successors(next(0), |index| next(index.checked_add(1)?));
        indexes.filter_map(|index| Some((index, self.by_index.get(&index)?.1.as_ref()))).find(|(_, call)| call.id == id)
    }

    /// All calls, the oldest first.
    pub(crate) fn to_list(&self) -> Vec<AnsweredCall> {
        debug_assert!(self.by_index.len() <= MAX_CALLS, "the responses would not fit into one record of a snapshot");
        let calls = self.by_index.iter();
        calls
            .map(|(index, (at, call))| AnsweredCall { index: *index, call: Some((**call).clone()), at_ns: at.as_ns() })
            .collect()
    }

    pub(crate) fn from_list(list: Vec<AnsweredCall>) -> Self {
        let mut answered = Self::default();
        for AnsweredCall { index, call, at_ns } in list {
            answered.keep(index, UnixTime::from_ns(at_ns), &call.unwrap_or_default());
        }
        answered
    }
}

/// May differ between versions of the binary; no result depends on it.
fn hash(id: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(id)
}

fn size(call: &ApiCall) -> usize {
    OVERHEAD + call.id.len() + call.answer.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(id: u64, bytes: usize) -> ApiCall {
        ApiCall { id: format!("call-{id}"), answer: vec![7; bytes].into() }
    }

    #[test]
    fn the_latest_responses_are_kept_up_to_a_limit() {
        for (bytes, least, last) in [(30, MAX_CALLS, 12_000), (1 << 20, 3, 9), (MAX_BYTES, 0, 2)] {
            let mut answered = Answered::default();
            (1..=last).for_each(|index| answered.keep(index, UnixTime::EPOCH, &call(index, bytes)));
            let kept = answered.to_list();
            assert_eq!(kept.len(), least, "answers of {bytes} bytes");
            assert_eq!(answered.indexes.len(), least);
            assert!(kept.iter().rev().zip((1..=last).rev()).all(|(call, index)| call.index == index));
            assert!(answered.bytes <= MAX_BYTES);
            assert_eq!(Answered::from_list(kept.clone()).to_list(), kept);
        }
    }

    #[test]
    fn the_first_response_of_a_call_is_kept() {
        let mut answered = Answered::default();
        answered.keep(5, UnixTime::EPOCH, &call(1, 1));
        answered.keep(6, UnixTime::EPOCH, &call(1, 2));
        answered.keep(7, UnixTime::EPOCH, &ApiCall::default());
        assert_eq!(answered.get("call-1"), Some((5, &call(1, 1))));
        assert_eq!(answered.to_list().len(), 1);
        assert_eq!(answered.get(""), None);
    }

    #[test]
    fn old_responses_are_forgotten() {
        let mut answered = Answered::default();
        for (index, later) in [(1, Duration::ZERO), (2, RESPONSE_TTL / 2), (3, RESPONSE_TTL + Duration::from_nanos(1))]
        {
            answered.keep(index, UnixTime::EPOCH + later, &call(index, 1));
        }
        assert_eq!(answered.to_list().iter().map(|call| call.index).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(Answered::from_list(answered.to_list()).to_list().len(), 2);
    }
}
