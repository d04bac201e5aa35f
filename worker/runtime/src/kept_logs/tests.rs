//! Tests of the rules for removal, and of logs on their way from a shim to a compressed file.
#![allow(clippy::unwrap_used)]

use jiff::Timestamp;

use super::*;
use crate::log_files::{file_name, numbers};
use crate::log_reader::{LinePattern, LogReader};
use crate::output::LogOptions;
use crate::shim::logs::{Lines, LogWriter};
use crate::state::Dirs;

fn at(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

#[test]
fn old_files_go_first_and_then_those_of_the_largest_service() {
    let removed = |oldest: u64, limit: u64| {
        let file = |(time, bytes)| KeptFile { modified: at(time), path: format!("{time}").into(), bytes };
        let services = [("web", vec![(1, 60), (5, 60)]), ("db", vec![(6, 50), (8, 50)]), ("mail", vec![(7, 90)])];
        let mut services = services.map(|(name, files)| (name.into(), files.into_iter().map(file).collect())).into();
        let found = expired(&mut services, at(oldest), limit);
        found.iter().map(|(_, file, why)| format!("{} {why:?}", file.path.display())).collect::<Vec<_>>().join(", ")
    };
    assert_eq!(removed(0, 310), "");
    assert_eq!(removed(2, 310), "1 Age");
    assert_eq!(removed(0, 200), "1 Space, 6 Space");
    assert_eq!(removed(2, 0), "1 Age, 6 Space, 7 Space, 5 Space, 8 Space");
    let retention = LogRetention::default();
    // The logs have 40 bytes in 20 files. The reserve is a tenth.
    for (what, free_bytes, (free_inodes, inodes), expected) in [
        ("room", 500, (500, 1000), 50),
        ("no inode count", 500, (0, 0), 50),
        ("few bytes", 120, (500, 1000), 30),
        ("the reserve of bytes is in use", 60, (500, 1000), 0),
        ("few inodes", 500, (100, 1000), 20),
        ("the reserve of inodes is in use", 500, (80, 1000), 0),
    ] {
        let (bytes, inodes) = (Supply { free: free_bytes, total: 1000 }, Supply { free: free_inodes, total: inodes });
        assert_eq!(retention.limit(&DiskUsage { bytes, inodes, free_for_root: 0 }, 40, 20), expected, "{what}");
    }
}

/// The task `t` of the service `s`, which has written a line in each second from 0 to 999.
struct Node {
    top: tempfile::TempDir,
    kept: KeptLogs,
}

impl Node {
    fn new() -> Self {
        Self::with_lines(1000)
    }

    fn with_lines(count: i64) -> Self {
        let top = tempfile::tempdir().unwrap();
        let kept = KeptLogs(top.path().join("kept"));
        let options = LogOptions { max_size: 4096, max_files: 2, keep: kept.of_task("s", "t"), ..Default::default() };
        let mut writer = LogWriter::new(top.path().join("log"), options).unwrap();
        for second in 0..count {
            let time = Timestamp::from_second(second).unwrap();
            Lines::new("stdout").push(Self::line(second).as_bytes(), time, &mut writer);
        }
        Self { top, kept }
    }

    fn line(second: i64) -> String {
        format!("{second} \"GET /{}\"\n", ["a\\b", "Ärger", "tab\t"][second as usize % 3])
    }

    fn reader(&self) -> LogReader {
        let dirs = Dirs { run: self.top.path().join("run"), state: self.top.path().to_owned() };
        LogReader::new(dirs).kept(self.kept.of_task("s", "t"))
    }
}

async fn read(mut reader: LogReader) -> Vec<String> {
    let mut lines = Vec::new();
    while let Some(line) = reader.next().await {
        lines.push(String::from_utf8(line.unwrap().bytes).unwrap() + "\n");
    }
    lines
}

#[tokio::test]
async fn each_selection_gives_the_same_lines_from_plain_and_from_compressed_files() {
    let node = Node::new();
    let time = |second| Timestamp::from_second(second).ok();
    for is_compressed in [false, true] {
        if is_compressed {
            node.kept.compress_and_expire(LogRetention::default(), &|| false).unwrap();
            assert!(!node.kept.of_task("s", "t").unwrap().join(file_name(1)).exists());
        }
        for text in ["", r"^1\d ", r#""GET /a\\b"$"#, "(?i)äRGER", r"\t", "stdout|1970", r"\b99\b|x*5 ", r"\S+ /a\\\w"]
        {
            let (pattern, plain) = (LinePattern::new(text).unwrap(), regex_automata::meta::Regex::new(text).unwrap());
            for (since, until, tail) in [(0, 999, None), (200, 300, None), (0, 500, Some(70)), (990, 999, Some(70))] {
                let all = (since..=until).map(Node::line).filter(|line| plain.is_match(line.trim_end_matches('\n')));
                let mut expected: Vec<_> = all.collect();
                expected.drain(..expected.len().saturating_sub(tail.unwrap_or(usize::MAX)));
                let reader = node.reader().since(time(since)).until(time(until)).tail(tail);
                assert_eq!(read(reader.pattern(Some(pattern.clone()))).await, expected, "{text} {since} {tail:?}");
            }
        }
        assert_eq!(read(node.reader().tail(Some(900))).await[0], Node::line(100));
    }
}

#[tokio::test]
async fn lost_lines_are_never_missing_in_silence() {
    let node = Node::new();
    let (directory, keep_all) = (node.kept.of_task("s", "t").unwrap(), LogRetention::default());
    let last_line = SystemTime::now() - keep_all.age * 2;
    File::open(directory.join(file_name(1))).unwrap().set_modified(last_line).unwrap();
    assert_eq!(node.kept.removed_until("s").unwrap(), None);
    node.kept.compress_and_expire(keep_all, &|| false).unwrap();
    assert_eq!((numbers(&directory).unwrap()[0], node.kept.removed_until("s").unwrap()), (2, Some(last_line)));

    fs::write(directory.join(file_name(3) + COMPRESSED), "damaged").unwrap();
    let lines = read(node.reader()).await;
    assert_eq!(lines.iter().filter(|line| line.starts_with("[skep: ")).count(), 2, "for the first and the third file");
    assert_eq!(lines.last(), Some(&Node::line(999)));

    assert_eq!(node.kept.tasks("s").unwrap()[0].directory, directory);
    fs::write(node.kept.0.join("all.txt"), "of an administrator").unwrap();
    node.kept.compress_and_expire(LogRetention { percent: 0, ..keep_all }, &|| false).unwrap();
    assert!(
        node.kept.removed_until("s").unwrap() > Some(last_line)
            && node.kept.removed_until("other").unwrap() == Some(last_line)
    );
    assert!(node.kept.tasks("s").unwrap().is_empty());
    node.kept.compress_and_expire(LogRetention { age: Duration::ZERO, ..keep_all }, &|| false).unwrap();
    assert!(directories(&node.kept.0).unwrap().is_empty());
}

#[tokio::test]
async fn files_that_wait_too_long_for_the_daemon_give_way_to_a_notice() {
    let node = Node::with_lines(6000);
    assert_eq!(files_in(&node.kept.tasks("s").unwrap()[0].directory).unwrap().len(), 64);
    let lines = read(node.reader()).await;
    assert!(lines[0].starts_with("[skep: lines are missing") && lines.last() == Some(&Node::line(5999)));
}
