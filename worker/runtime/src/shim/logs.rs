//! Writes a container's output as JSON lines to a limited number of files with a limited size.
//!
//! The container never waits for a log reader or a full disk: output that can't be written is dropped, and the log
//! later says how much.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;

use jiff::Timestamp;
use serde::Serialize;

use super::forward::Forwarder;
use crate::log_files::{file_name, keep, numbers};
use crate::output::LogOptions;

/// Longer lines are written in parts of this size.
pub(crate) const MAX_LINE: usize = 16 << 10;

/// Short records are written together, up to this size. Each shim keeps that much memory.
const WRITE_BYTES: usize = 4 << 10;

/// The most bytes and files that wait in the kept logs for the daemon to compress them. It may be down, or slower than
/// the container.
const MAX_WAITING_BYTES: u64 = 128 << 20;
const MAX_WAITING_FILES: u64 = 64;

/// One line of a log file.
#[derive(Serialize)]
struct RecordRef<'a> {
    log: &'a str,
    stream: &'a str,
    time: &'a str,
}

/// Writes the log of one container.
pub(crate) struct LogWriter {
    directory: PathBuf,
    options: LogOptions,
    file: Option<File>,
    number: u64,
    size: u64,
    /// Bytes of output that were dropped since the last successful write.
    dropped: u64,
    forwarder: Option<Forwarder>,
}

impl LogWriter {
    /// Continues the log of the container's previous run, if there is one.
    pub(crate) fn new(directory: PathBuf, options: LogOptions) -> io::Result<Self> {
        fs::create_dir_all(&directory)?;
        let number = numbers(&directory)?.last().copied().unwrap_or(0);
        let forwarder = options.forward.clone().map(Forwarder::new);
        let mut writer = LogWriter { directory, options, file: None, number, size: 0, dropped: 0, forwarder };
        if number == 0 || !writer.reopen_newest()? {
            writer.rotate()?;
        }
        Ok(writer)
    }

    /// Opens the newest file again. Returns `false` if its last record is incomplete, because the next record must not
    /// be appended to it.
    fn reopen_newest(&mut self) -> io::Result<bool> {
        let path = self.directory.join(file_name(self.number));
        let file = OpenOptions::new().read(true).append(true).open(path)?;
        self.size = file.metadata()?.len();
        let mut last = *b"\n";
        if let Some(at) = self.size.checked_sub(1) {
            file.read_exact_at(&mut last, at)?;
        }
        self.file = Some(file);
        Ok(last == *b"\n")
    }

    /// Writes records (text, and whether the line is complete) of one stream, all with the same time.
    fn write(&mut self, stream: &str, time: &str, records: &[(&[u8], bool)]) {
        if self.options.discard {
            return;
        }
        if let Some(forwarder) = &mut self.forwarder {
            records.iter().for_each(|(text, complete)| forwarder.send(stream == "stderr", time, text, *complete));
        }
        if self.dropped > 0 {
            let note = format!("[skep: {} bytes of output lost, the log could not be written]", self.dropped);
            if self.append("stderr", time, &[(note.as_bytes(), true)]).is_err() {
                self.dropped += records.iter().map(|(text, _)| text.len() as u64).sum::<u64>();
                return;
            }
            self.dropped = 0;
        }
        let mut rest = records;
        while let [(first, _), others @ ..] = rest {
            rest = match self.append(stream, time, rest) {
                Ok(count) => &rest[count..],
                Err(_) => {
                    self.dropped += first.len() as u64;
                    others
                }
            };
        }
    }

    /// Writes the first records with one system call, and returns their number: at least one.
    fn append(&mut self, stream: &str, time: &str, records: &[(&[u8], bool)]) -> io::Result<usize> {
        let (mut out, mut log, mut count) = (Vec::new(), String::new(), 0);
        // After an error, each record has an attempt of its own.
        let limit = if self.dropped > 0 { 1 } else { WRITE_BYTES };
        for (text, complete) in records {
            let before = out.len();
            log.clear();
            log.extend([&*String::from_utf8_lossy(text), if *complete { "\n" } else { "" }]);
            serde_json::to_writer(&mut out, &RecordRef { log: &log, stream, time })?;
            out.push(b'\n');
            let is_full = self.size + out.len() as u64 > self.options.max_size;
            if count > 0 && (is_full || out.len() > limit) {
                out.truncate(before);
                break;
            }
            if self.file.is_none() || (self.size > 0 && is_full) {
                self.rotate()?;
            }
            count += 1;
        }
        let Some(file) = &mut self.file else { return Err(io::ErrorKind::NotFound.into()) };
        match file.write_all(&out) {
            Ok(()) => {
                self.size += out.len() as u64;
                Ok(count)
            }
            Err(error) => {
                // Removes a partly written record.
                let _ = file.set_len(self.size);
                Err(error)
            }
        }
    }

    fn rotate(&mut self) -> io::Result<()> {
        let next = self.number + 1;
        // The oldest file is removed first, because a full disk needs its space for the new file.
        if let Some(oldest) = next.checked_sub(u64::from(self.options.max_files)).filter(|number| *number > 0) {
            if let Some(kept) = &self.options.keep {
                let waiting = (MAX_WAITING_BYTES / self.options.max_size.max(1)).clamp(1, MAX_WAITING_FILES);
                let _ = fs::remove_file(kept.join(file_name(oldest.saturating_sub(waiting))));
                let _ = keep(&self.directory, oldest, kept);
            }
            let _ = fs::remove_file(self.directory.join(file_name(oldest)));
        }
        let path = self.directory.join(file_name(next));
        self.file = Some(OpenOptions::new().append(true).create(true).mode(0o640).open(path)?);
        self.number = next;
        self.size = 0;
        Ok(())
    }
}

/// Splits the output of one stream into lines.
pub(crate) struct Lines {
    stream: &'static str,
    partial: Vec<u8>,
}

impl Lines {
    /// For `stdout` or `stderr`.
    pub(crate) fn new(stream: &'static str) -> Self {
        Lines { stream, partial: Vec::new() }
    }

    /// Writes the complete lines, and parts of lines that are longer than [`MAX_LINE`].
    pub(crate) fn push(&mut self, bytes: &[u8], now: Timestamp, log: &mut LogWriter) {
        let time = now.to_string();
        let held = std::mem::take(&mut self.partial);
        let joined;
        let mut rest = if held.is_empty() {
            bytes
        } else {
            joined = [held.as_slice(), bytes].concat();
            joined.as_slice()
        };
        let mut records: Vec<(&[u8], bool)> = Vec::new();
        loop {
            let window = &rest[..rest.len().min(MAX_LINE + 1)];
            if let Some(end) = window.iter().position(|byte| *byte == b'\n') {
                records.push((&rest[..end], true));
                rest = &rest[end + 1..];
            } else if rest.len() > MAX_LINE {
                let end = character_boundary(rest, MAX_LINE);
                records.push((&rest[..end], false));
                rest = &rest[end..];
            } else {
                break;
            }
        }
        log.write(self.stream, &time, &records);
        self.partial = rest.to_vec();
    }

    /// Writes the last line if it has no newline.
    pub(crate) fn finish(&mut self, now: Timestamp, log: &mut LogWriter) {
        let rest = std::mem::take(&mut self.partial);
        if !rest.is_empty() {
            log.write(self.stream, &now.to_string(), &[(&rest, false)]);
        }
    }
}

/// The last index up to `at` that is not inside a UTF-8 character.
fn character_boundary(bytes: &[u8], at: usize) -> usize {
    let continues = |index: usize| bytes.get(index).is_some_and(|byte| byte & 0xc0 == 0x80);
    (at.saturating_sub(3)..=at).rev().find(|index| !continues(*index)).unwrap_or(at)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
    use std::path::Path;

    use super::*;

    fn all(directory: &Path) -> Vec<serde_json::Value> {
        let mut out = Vec::new();
        for number in numbers(directory).unwrap() {
            let text = fs::read_to_string(directory.join(file_name(number))).unwrap();
            out.extend(text.lines().map(|line| serde_json::from_str(line).unwrap()));
        }
        out
    }

    #[test]
    fn output_is_split_into_lines() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = LogWriter::new(dir.path().join("log"), LogOptions::default()).unwrap();
        let mut lines = Lines::new("stdout");
        let now = Timestamp::now();
        lines.push(b"one\ntw", now, &mut log);
        lines.push(b"o\n\n\xff\"\n", now, &mut log);
        let mut long = vec![b'a'; MAX_LINE - 1];
        long.extend("é".as_bytes());
        long.extend(b"rest");
        lines.push(&long, now, &mut log);
        lines.finish(now, &mut log);
        let texts: Vec<String> =
            all(&dir.path().join("log")).iter().map(|record| record["log"].as_str().unwrap().to_owned()).collect();
        assert_eq!(texts[..4], ["one\n", "two\n", "\n", "\u{fffd}\"\n"]);
        assert_eq!(texts[4].len(), MAX_LINE - 1, "the character is not torn");
        assert_eq!(texts[5], "érest");
    }

    #[test]
    fn the_next_run_continues_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let log_dir = dir.path().join("log");
        let options = LogOptions { max_size: 4096, max_files: 2, ..LogOptions::default() };
        let run = |text: &str| {
            let mut log = LogWriter::new(log_dir.clone(), options.clone()).unwrap();
            Lines::new("stdout").push(text.as_bytes(), Timestamp::now(), &mut log);
        };
        run("first\n");
        run("second\n");
        assert_eq!(numbers(&log_dir).unwrap(), [1], "short runs share a file");
        // A crash leaves the file in this state.
        let mut file = OpenOptions::new().append(true).open(log_dir.join(file_name(1))).unwrap();
        file.write_all(b"{\"log\":\"tor").unwrap();
        run("third\n");
        let read = |number| fs::read_to_string(log_dir.join(file_name(number))).unwrap();
        assert!(read(1).contains("first") && read(1).contains("second") && read(2).contains("third"));
        for n in 0..200 {
            run(&format!("run {n}\n"));
        }
        let files = numbers(&log_dir).unwrap();
        assert_eq!(files.len(), 2, "as bounded as one run");
        for number in files {
            assert!(fs::metadata(log_dir.join(file_name(number))).unwrap().len() <= 4096);
        }
        assert_eq!(all(&log_dir).last().unwrap()["log"], "run 199\n");
    }

    #[test]
    fn the_log_size_is_limited() {
        let dir = tempfile::tempdir().unwrap();
        let log_dir = dir.path().join("log");
        let mut log =
            LogWriter::new(log_dir.clone(), LogOptions { max_size: 4096, max_files: 2, ..LogOptions::default() })
                .unwrap();
        let mut lines = Lines::new("stderr");
        for n in 0..2000 {
            lines.push(format!("line {n}\n").as_bytes(), Timestamp::now(), &mut log);
        }
        let files = numbers(&log_dir).unwrap();
        assert_eq!(files.len(), 2);
        for number in files {
            assert!(fs::metadata(log_dir.join(file_name(number))).unwrap().len() <= 4096);
        }
        assert_eq!(all(&log_dir).last().unwrap()["log"], "line 1999\n");
    }
}
