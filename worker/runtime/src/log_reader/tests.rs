//! Tests of the log reader with logs that the shim's writer creates.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use super::cursor::{Cursor, GAP_NOTICE};
use super::records::parse;
use super::search::MAX_LINE_BYTES;
use super::seek::Seek;
use super::*;
use crate::output::LogOptions;
use crate::shim::logs::{Lines, LogWriter, MAX_LINE};

struct Fixture {
    dir: tempfile::TempDir,
    writer: LogWriter,
    lines: Lines,
}

impl Fixture {
    fn new(max_size: u64, max_files: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let writer =
            LogWriter::new(dir.path().join("log"), LogOptions { max_size, max_files, ..LogOptions::default() })
                .unwrap();
        Fixture { dir, writer, lines: Lines::new("stdout") }
    }

    fn reader(&self) -> LogReader {
        LogReader::new(Dirs { run: self.dir.path().join("run"), state: self.dir.path().to_owned() })
    }

    fn print(&mut self, text: &str) {
        self.lines.push(text.as_bytes(), Timestamp::now(), &mut self.writer);
    }

    fn end(&mut self) {
        self.lines.finish(Timestamp::now(), &mut self.writer);
        std::fs::write(self.dir.path().join("exit.json"), "{}").unwrap();
    }
}

async fn drain(mut reader: LogReader) -> Vec<String> {
    let mut out = Vec::new();
    while let Some(line) = reader.next().await {
        out.push(String::from_utf8(line.unwrap().bytes).unwrap());
    }
    out
}

#[tokio::test]
async fn tail_over_files() {
    let mut fixture = Fixture::new(4096, 8);
    for n in 0..200 {
        fixture.print(&format!("{n}\n"));
    }
    let all: Vec<String> = (0..200).map(|n| n.to_string()).collect();
    assert_eq!(drain(fixture.reader()).await, all);
    for tail in [0usize, 1, 2, 59, 60, 61, 120, 199, 200, 500] {
        let expected = &all[200usize.saturating_sub(tail)..];
        assert_eq!(drain(fixture.reader().tail(Some(tail))).await, expected, "tail {tail}");
    }
}

/// Otherwise a container that writes quickly would keep the reader busy for ever.
#[tokio::test]
async fn reading_without_follow_ends_at_the_current_end() {
    for max_size in [4096, 1 << 20] {
        let mut fixture = Fixture::new(max_size, 64);
        for n in 0..200 {
            fixture.print(&format!("{n}\n"));
        }
        let open = |tail, follow| {
            let selection = Selection { tail, follow, ..Default::default() };
            let mut seek = Seek::new(fixture.reader().files, selection).unwrap().unwrap();
            while seek.advance().unwrap() {}
            seek.finish().unwrap().unwrap()
        };
        let (cursors, following) = ([open(None, false), open(Some(3), false)], open(Some(3), true));
        for n in 200..2000 {
            fixture.print(&format!("{n}\n"));
        }
        let read = |mut cursor: Cursor| {
            let mut out = Vec::new();
            while cursor.read(&mut out).unwrap() {}
            out.into_iter().map(|line| String::from_utf8(line.bytes).unwrap()).collect::<Vec<_>>()
        };
        let [whole, tail] = cursors.map(read);
        assert_eq!((whole.len(), whole.last().map(String::as_str)), (200, Some("199")), "{max_size}");
        assert_eq!(tail, ["197", "198", "199"], "{max_size}");
        assert_eq!(read(following).len(), 1803, "{max_size}");
    }
}

#[tokio::test]
async fn lines_since_a_time() {
    let mut fixture = Fixture::new(1 << 20, 1);
    fixture.print("old\n");
    let moment = Timestamp::now();
    fixture.print("new\n");
    assert_eq!(drain(fixture.reader().since(Some(moment))).await, ["new"]);
}

#[tokio::test]
async fn lines_until_a_time() {
    let mut fixture = Fixture::new(1 << 20, 1);
    fixture.print("old\n");
    let moment = Timestamp::now();
    assert_eq!(drain(fixture.reader().until(Some(moment)).follow(true)).await, ["old"], "it is over");
    fixture.print("new\n");
    let soon = Timestamp::now() + Duration::from_millis(200);
    let reading = tokio::spawn(drain(fixture.reader().until(Some(soon)).follow(true)));
    // The container still runs, but writes nothing.
    let seen = tokio::time::timeout(Duration::from_secs(10), reading).await.unwrap().unwrap();
    assert_eq!(seen, ["old", "new"]);
    while Timestamp::now() <= soon {
        tokio::task::yield_now().await;
    }
    fixture.print("late\n");
    assert_eq!(drain(fixture.reader().until(Some(soon))).await, ["old", "new"]);
}

#[tokio::test]
async fn following_ends_with_the_container() {
    let mut fixture = Fixture::new(4096, 100);
    fixture.print("0\n");
    let reader = fixture.reader().follow(true);
    let reading = tokio::spawn(drain(reader));
    for n in 1..1000 {
        fixture.print(&format!("{n}\n"));
        if n % 100 == 0 {
            tokio::task::yield_now().await;
        }
    }
    fixture.print("last, without an end");
    fixture.end();
    let seen = tokio::time::timeout(Duration::from_secs(10), reading).await.unwrap().unwrap();
    assert_eq!(seen.len(), 1001);
    assert_eq!(seen.last().unwrap(), "last, without an end");
}

#[tokio::test]
async fn a_missing_log_is_empty() {
    let dir = tempfile::tempdir().unwrap();
    let dirs = Dirs { run: dir.path().join("run"), state: dir.path().join("gone") };
    assert!(drain(LogReader::new(dirs).follow(true)).await.is_empty());
}

#[tokio::test]
async fn a_slow_reader_continues_with_the_oldest_line() {
    let mut fixture = Fixture::new(4096, 2);
    fixture.print("first\n");
    let mut reader = fixture.reader().follow(true);
    assert_eq!(reader.next().await.unwrap().unwrap().bytes, b"first");
    for n in 0..2000 {
        fixture.print(&format!("{n}\n"));
    }
    fixture.end();
    let rest = drain(reader).await;
    assert_eq!(rest.last().unwrap(), "1999");
    assert!(rest.len() < 2000);
    let gap = rest.iter().enumerate().position(|(n, line)| line.parse::<usize>() != Ok(n)).unwrap();
    assert_eq!(rest.iter().rposition(|line| line == GAP_NOTICE), Some(gap));
}

#[test]
fn a_record_like_the_one_before_is_parsed_like_any_other() {
    let rest = r#","stream":"stdout","time":"2026-01-02T03:04:05Z"}"#;
    let texts = [r#""a\n""#, r#""b,\"stream\":\"stderr\"""#, r#""torn"#, r#""c","stream":"stderr""#, r#""\u00e9\n""#];
    let lines = [r#""plain é\n""#, r#""backslash\\n""#, r#""torn"quote\n""#];
    let mut records: Vec<_> = texts.iter().chain(&lines).map(|text| format!("{{\"log\":{text}{rest}\n")).collect();
    records.push(records[0].replace("stdout", "stderr").replace("05Z", "06Z"));
    let (mut together, mut alone) = (Vec::new(), Vec::new());
    parse(records.concat().as_bytes(), LineGrouping::Single, &mut together);
    records.iter().for_each(|record| parse(record.as_bytes(), LineGrouping::Single, &mut alone));
    assert_eq!((together.len(), &together), (6, &alone));

    let mut writes = Vec::new();
    parse(records.concat().as_bytes(), LineGrouping::ByWrite, &mut writes);
    let bytes = "a\nb,\"stream\":\"stderr\"é\nplain é\nbackslash\\n".into();
    assert_eq!(writes, [LogLine { bytes, partial: true, ..alone[0] }, alone[5].clone()]);
}

/// Needs several seconds for each piece of [`long_lines`].
const EXPENSIVE: &str = "[ab]*a[ab]{200}(?:[ab]?){3000}[^ab]";

/// A log with long lines of `a` and `b` in no order, and the line `last`.
fn long_lines() -> Fixture {
    let mut fixture = Fixture::new(1 << 20, 2);
    let letter = |number: u64| if number.wrapping_pow(7).count_ones() & 1 == 0 { 'a' } else { 'b' };
    fixture.print(&(0..256 << 10).map(letter).collect::<String>());
    fixture.print("\nlast\n");
    fixture
}

#[tokio::test]
async fn expensive_searches_delay_no_other_client_and_end_with_their_reader() {
    let fixture = long_lines();
    let search = |account: &str, text: &str| fixture.reader().account(account).pattern(LinePattern::new(text).ok());
    let expensive = LinePattern::new(EXPENSIVE).unwrap();
    let mut searches = JoinSet::new();
    for tail in [None, Some(1)].repeat(20) {
        let mut reader = fixture.reader().account("token").pattern(Some(expensive.clone())).tail(tail);
        searches.spawn(async move { reader.next().await });
    }
    assert_eq!(drain(fixture.reader().tail(Some(1))).await, ["last"]);
    assert_eq!(drain(search("other", r"^l\w+t$")).await, ["last"]);
    assert!(std::iter::from_fn(|| searches.try_join_next()).count() < 20, "they came first");
    searches.shutdown().await;
    // Together, they would have taken 80 s.
    let next = tokio::time::timeout(Duration::from_secs(20), drain(search("token", "last")));
    assert_eq!(next.await.unwrap(), ["last"]);
}

#[tokio::test]
async fn a_search_that_exceeds_its_budget_says_so() {
    let mut fixture = long_lines();
    fixture.end();
    let search = || fixture.reader().account("slow").pattern(LinePattern::new(EXPENSIVE).ok());
    assert_eq!(search().next().await.unwrap().unwrap_err().to_string(), TOO_SLOW);
    assert_eq!(drain(search().follow(true)).await, [format!("[skep: {TOO_SLOW}]")]);
}

#[tokio::test]
async fn a_cheap_search_is_prompt_beside_expensive_ones_of_the_same_client() {
    let (fixture, expensive) = (long_lines(), LinePattern::new(EXPENSIVE).ok());
    let mut searches = JoinSet::new();
    for tail in [None, Some(1)].repeat(9) {
        let mut reader = fixture.reader().account("same").pattern(expensive.clone()).tail(tail);
        searches.spawn(async move { reader.next().await });
    }
    let mut other = Fixture::new(1 << 20, 1);
    other.print("first\nlast\n");
    for _ in 0..10 {
        assert_eq!(drain(other.reader().account("same").pattern(LinePattern::new("last").ok())).await, ["last"]);
    }
    assert!(searches.try_join_next().is_none(), "none of them has used up its budget yet");
}

/// The output of a search.
async fn grep(fixture: &Fixture, text: &str, tail: Option<usize>) -> String {
    let (mut reader, mut out) = (fixture.reader().pattern(LinePattern::new(text).ok()).tail(tail), Vec::new());
    while let Some(line) = reader.next().await {
        let LogLine { bytes, partial, .. } = line.unwrap();
        out.extend(bytes.into_iter().chain((!partial).then_some(b'\n')));
    }
    String::from_utf8(out).unwrap()
}

#[tokio::test]
async fn a_search_matches_and_returns_whole_lines() {
    let mut fixture = Fixture::new(1 << 20, 1);
    let long = format!("{}NEEDLE{}\n", "x".repeat(MAX_LINE - 3), "y".repeat(5 * MAX_LINE));
    let (start, end) = long.split_at(2 * MAX_LINE);
    fixture.print(&format!("{long}NEEDLE\n{start}"));
    Lines::new("stderr").push(b"between\n", Timestamp::now(), &mut fixture.writer);
    fixture.print(&format!("{end}yes\n"));
    assert!(grep(&fixture, "NEEDLE", None).await == format!("{long}NEEDLE\n{long}"));
    assert!(grep(&fixture, "NEEDLE", Some(2)).await == format!("NEEDLE\n{long}"));
    assert_eq!(grep(&fixture, "^y|between", None).await, "between\nyes\n");
    assert_eq!(grep(&fixture, "^y", Some(5)).await, "yes\n");
}

#[tokio::test]
async fn a_search_joins_a_line_over_files_and_up_to_a_limit() {
    let mut fixture = Fixture::new(100 << 10, 64);
    fixture.print(&format!("a{}", "x".repeat(MAX_LINE_BYTES + MAX_LINE)));
    assert_eq!(grep(&fixture, "^a", None).await.len(), MAX_LINE_BYTES);
    assert_eq!(grep(&fixture, "^x", None).await.len(), MAX_LINE, "the rest has no end yet");
}
