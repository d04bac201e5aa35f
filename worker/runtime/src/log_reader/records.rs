//! Parses the records of log files.

use jiff::Timestamp;
use serde::Deserialize;

use super::{LineGrouping, LogLine, Stream};

/// A record of the log files.
#[derive(Deserialize)]
struct LogRecord {
    log: String,
    stream: Stream,
    #[serde(with = "crate::state::time")]
    time: Timestamp,
}

/// The text of a JSON string whose only escape is the newline at its end, without that newline. The parser would copy
/// it twice.
fn plain_line(json: &[u8]) -> Option<&str> {
    let text = json.strip_prefix(b"\"")?.strip_suffix(br#"\n""#)?;
    let is_plain = text.iter().all(|byte| !matches!(byte, ..b' ' | b'"' | b'\\'));
    str::from_utf8(text).ok().filter(|_| is_plain)
}

/// Parses whole records. Skips those that are damaged, for example after a crash.
pub(super) fn parse(records: &[u8], grouping: LineGrouping, out: &mut Vec<LogLine>) {
    // The lines of one write of the container differ only in their text. The rest of a record takes most of the time.
    let (mut start, mut last_rest) = (0, None);
    for end in memchr::memchr_iter(b'\n', records) {
        let record = &records[std::mem::replace(&mut start, end + 1)..end];
        let json = last_rest.and_then(|rest: &[u8]| record.strip_prefix(br#"{"log":"#)?.strip_suffix(rest));
        if let Some(text) = json.and_then(plain_line) {
            continue_write(out, grouping, (text, false));
        } else if let Some(log) = json.and_then(|json| serde_json::from_slice::<String>(json).ok()) {
            continue_write(out, grouping, without_newline(&log));
        } else if let Ok(LogRecord { log, stream, time }) = serde_json::from_slice(record) {
            last_rest = memchr::memmem::rfind(record, br#","stream":"#).map(|at| &record[at..]);
            let mut bytes = log.into_bytes();
            let partial = bytes.pop_if(|byte| *byte == b'\n').is_none();
            out.push(LogLine { stream, time, bytes, partial });
        }
    }
}

/// The text of a line, and whether it is partial.
fn without_newline(log: &str) -> (&str, bool) {
    log.strip_suffix('\n').map_or((log, true), |text| (text, false))
}

/// Adds a line with the stream and the time of the last one.
fn continue_write(out: &mut Vec<LogLine>, grouping: LineGrouping, (text, partial): (&str, bool)) {
    let Some(last) = out.last_mut() else { return };
    match grouping {
        LineGrouping::ByWrite => {
            if !std::mem::replace(&mut last.partial, partial) {
                last.bytes.push(b'\n');
            }
            last.bytes.extend_from_slice(text.as_bytes());
        }
        LineGrouping::Single => {
            // Most callers append a newline, so the buffer reserves one more byte.
            let mut bytes = Vec::with_capacity(text.len() + 1);
            bytes.extend_from_slice(text.as_bytes());
            let line = LogLine { bytes, partial, ..*last };
            out.push(line);
        }
    }
}
