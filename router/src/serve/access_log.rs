//! The access log: one line of JSON for each request. A thread writes it, so a slow disk loses lines and delays no
//! request.

use std::error::Error;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::net::IpAddr;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Instant;

use http::request::Parts;
use parking_lot::RwLock;
use serde::Serialize;

use crate::rules::decide::authority;

/// The size at which the lines move to the second file: about 50,000 requests.
const MAX_SIZE: u64 = 10 << 20;
/// Lines that wait for the disk: a quarter of a second on a busy core.
const MAX_WAITING: usize = 8192;
/// Characters of a method, a host name or a path. Longer ones are cut, so that few requests can't displace the log.
const MAX_FIELD: usize = 1024;
/// The status of a request whose client left before the response, as in nginx.
const CLIENT_LEFT: u16 = 499;

pub(super) struct AccessLog {
    lines: mpsc::SyncSender<Vec<u8>>,
    files: Arc<RwLock<Option<Arc<[File; 2]>>>>,
}

/// A line of the log. It is written when it is dropped. It has no query and no headers, which often contain secrets.
#[derive(Serialize)]
pub(super) struct AccessLine {
    time: String,
    client: IpAddr,
    method: String,
    host: String,
    path: String,
    pub(super) status: u16,
    pub(super) bytes: usize,
    milliseconds: u128,
    pub(super) service: Option<String>,
    pub(super) task: Option<String>,
    /// Why the last task that gave no response has failed. Another one may have answered.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip)]
    start: Instant,
    #[serde(skip)]
    lines: mpsc::SyncSender<Vec<u8>>,
}

impl AccessLog {
    pub(super) fn start() -> io::Result<Self> {
        let (lines, received) = mpsc::sync_channel(MAX_WAITING);
        let log = Self { lines, files: Arc::default() };
        let files = log.files.clone();
        thread::Builder::new().name("router-log".into()).spawn(move || {
            for mut batch in &received {
                received.try_iter().take(256).for_each(|line| batch.extend(line));
                let Some(files) = files.read().clone() else { continue };
                // A replaced router writes to the same files. Nobody can be told about a full disk.
                let _ = files[0].lock().and_then(|()| append(&files, &batch, MAX_SIZE));
                let _ = files[0].unlock();
            }
        })?;
        Ok(log)
    }

    pub(super) fn set_files(&self, files: Option<[File; 2]>) {
        *self.files.write() = files.map(Arc::new);
    }

    /// `None`: the log is off.
    pub(super) fn begin(&self, request: &Parts, client: IpAddr) -> Option<Box<AccessLine>> {
        self.files.read().as_ref()?;
        let cut = |text: &str| text.chars().take(MAX_FIELD).collect::<String>();
        Some(Box::new(AccessLine {
            time: format!("{:.3}", jiff::Timestamp::now()),
            client,
            method: cut(request.method.as_str()),
            host: authority(request).and_then(|host| host.to_str().ok().map(cut)).unwrap_or_default(),
            path: cut(request.uri.path()),
            status: CLIENT_LEFT,
            bytes: 0,
            milliseconds: 0,
            service: None,
            task: None,
            error: None,
            start: Instant::now(),
            lines: self.lines.clone(),
        }))
    }
}

impl AccessLine {
    pub(super) fn note_failure(&mut self, task: &str, error: &dyn Error) {
        let causes: Vec<_> =
            std::iter::successors(Some(error), |&error| error.source()).map(ToString::to_string).collect();
        self.error = Some(format!("task {task}: {:.MAX_FIELD$}", causes.join(": ")));
    }
}

impl Drop for AccessLine {
    fn drop(&mut self) {
        self.milliseconds = self.start.elapsed().as_millis();
        if let Ok(mut line) = serde_json::to_vec(self) {
            line.push(b'\n');
            let _ = self.lines.try_send(line);
        }
    }
}

/// Rotates by copying, because the process can't rename files.
fn append(files: &[File; 2], lines: &[u8], max_size: u64) -> io::Result<()> {
    let [mut current, mut older] = files.each_ref();
    if current.metadata()?.len() + lines.len() as u64 > max_size {
        older.set_len(0)?;
        current.rewind()?;
        io::copy(&mut current, &mut older)?;
        current.set_len(0)?;
    }
    current.write_all(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_keeps_the_latest_lines_in_two_bounded_files() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let open = |name| File::options().read(true).append(true).create(true).open(directory.path().join(name));
        let files = [open("current")?, open("older")?];
        (1..=7).try_for_each(|number| append(&files, format!("{number}\n").as_bytes(), 4))?;
        let read = |name| std::fs::read_to_string(directory.path().join(name));
        assert_eq!([read("older")?, read("current")?], ["5\n6\n", "7\n"]);
        Ok(())
    }
}
