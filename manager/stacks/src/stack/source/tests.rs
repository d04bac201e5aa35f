//! Tables for the attempts and the settings of a source.

use skep_proto::v1::SourceSettings;

use super::*;

fn at(seconds: u64) -> UnixTime {
    UnixTime::EPOCH + Duration::from_secs(seconds)
}

fn found(commit: &str) -> SourcePoll {
    SourcePoll { commit: commit.to_owned(), ..SourcePoll::default() }
}

fn refusal(attempt: u64, is_final: bool) -> SourceRefusal {
    SourceRefusal { attempt, cause: "no image".to_owned(), is_final }
}

/// Returns the attempt that the Git sync service gets.
fn poll(source: &mut StackSource, poll: &SourcePoll, seconds: u64) -> Option<u64> {
    record_poll(source, poll, at(seconds));
    deliver(source, at(seconds))
}

#[test]
fn only_another_commit_or_other_variables_begin_an_attempt() {
    let mut deployed = StackSource::default();
    assert_eq!(poll(&mut deployed, &found("a"), 1), Some(1));
    deployed.attempt.get_or_insert_default().revision = 7;
    for (next, expected) in [
        (found("a"), None),
        (found("b"), Some(2)),
        (SourcePoll { variables_id: "new".to_owned(), ..found("a") }, Some(2)),
        (SourcePoll { error: "no branch".to_owned(), ..found("") }, None),
    ] {
        assert_eq!(poll(&mut deployed.clone(), &next, 2), expected, "{next:?}");
    }
    let mut paused = StackSource { is_paused: true, ..deployed };
    assert_eq!((poll(&mut paused, &found("b"), 2), paused.attempt().commit.as_str()), (None, "b"));
}

#[test]
fn a_commit_without_a_revision_is_tried_a_limited_number_of_times() {
    for (answer, expected) in [(Some(false), &[0, 5, 35, 215, 815][..]), (Some(true), &[0]), (None, &[0, 1, 2])] {
        let (mut source, mut attempts) = (StackSource::default(), Vec::new());
        for now in 0..10_000 {
            let Some(attempt) = poll(&mut source, &found("a"), now) else { continue };
            answer.into_iter().for_each(|is_final| note_refusal(&mut source, &refusal(attempt, is_final), at(now)));
            attempts.push(now);
        }
        assert_eq!((attempts.as_slice(), source.attempt().refusal.is_empty()), (expected, false), "{answer:?}");
        record_poll(&mut source, &found("b"), at(10_000));
        note_refusal(&mut source, &refusal(1, true), at(10_000));
        assert_eq!(deliver(&mut source, at(10_000)), Some(2), "that refusal is for the commit before");
    }
}

#[test]
fn settings_are_validated() {
    let good = SourceSettings {
        url: "https://git.example.com/shop.git".to_owned(),
        interval_ns: 60_000_000_000,
        ..SourceSettings::default()
    };
    assert_eq!(settings::check("shop", &good), Ok(()));
    let with_url = |url: &str| SourceSettings { url: url.to_owned(), ..good.clone() };
    for (bad, expected) in [
        (with_url("https://ada:sesame@git.example.com/shop.git"), "contains credentials"),
        (with_url("https://ada:ses/ame@git.example.com/shop.git"), "contains credentials"),
        (with_url("git@git.example.com:shop.git"), "invalid repository URL"),
        (with_url("https://git.example.com/shop.git#main"), "invalid repository URL"),
        (with_url("file:///etc"), "invalid repository URL"),
        (SourceSettings { paths: vec!["a/../../b".to_owned()], ..good.clone() }, "outside the repository"),
        (SourceSettings { interval_ns: -1, ..good.clone() }, "invalid interval"),
        (SourceSettings { webhook_host: "a.example,b.example".to_owned(), ..good.clone() }, "invalid host name"),
    ] {
        assert!(settings::check("shop", &bad).is_err_and(|error| error.to_string().contains(expected)), "{bad:?}");
    }
}
