//! Tests of the requests of an append stream.

use super::super::types::{Entry, LeaderId, LogId, Payload};
use super::*;

#[tokio::test]
async fn a_request_with_a_gap_ends_the_stream_with_an_error() {
    let id = |index| LogId { leader_id: LeaderId { term: 2, node_id: 1 }, index };
    let request = |prev, index| AppendEntriesRequest {
        vote: Vote::new_committed(2, 1),
        prev_log_id: Some(id(prev)),
        entries: vec![Entry { log_id: id(index), payload: Payload::Blank }],
        leader_commit: None,
    };
    for (input, expected, has_gap) in [
        (vec![request(7, 8), request(8, 9)], 2, false),
        (vec![request(7, 8), request(8, 50), request(50, 51)], 1, true),
    ] {
        let (sent, stream_error) = (Arc::default(), StreamError::default());
        let messages: Vec<_> = requests(4, futures::stream::iter(input), &sent, &stream_error).collect().await;
        assert_eq!((messages.len(), sent.load(Ordering::Relaxed)), (expected, expected as u64));
        assert_eq!(stream_error.get().is_some_and(|error| error.to_string().contains("gap")), has_gap);
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_travels_with_the_next_entries_or_alone() {
    let id = |index| LogId { leader_id: LeaderId { term: 2, node_id: 1 }, index };
    // The previous entry, the number of entries, and the committed one.
    let request = |(prev, entries, committed): (u64, u64, u64)| AppendEntriesRequest {
        vote: Vote::new_committed(2, 1),
        prev_log_id: Some(id(prev)),
        entries: (1..=entries).map(|offset| Entry { log_id: id(prev + offset), payload: Payload::Blank }).collect(),
        leader_commit: Some(id(committed)),
    };
    for (input, expected) in [
        (vec![(7, 1, 7), (8, 0, 8), (8, 2, 8), (10, 0, 10)], vec![1, 2, 0]),
        (vec![(8, 0, 8), (3, 1, 8)], vec![0, 1]),
        (vec![(8, 0, 8), (8, 1, 7)], vec![0, 1]),
    ] {
        let open = futures::stream::iter(input).map(request).chain(futures::stream::pending());
        let sent = merge_commits(open).take_until(tokio::time::sleep(COMMIT_DELAY * 10));
        assert_eq!(sent.map(|request| request.entries.len()).collect::<Vec<_>>().await, expected);
    }
}
