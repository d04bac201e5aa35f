//! Forwards a container's output to the systemd journal, or to a server for syslog, GELF or Fluentd.
//!
//! No call blocks while the container runs. Lines that the server accepts too slowly are not forwarded; they remain in
//! the log files.

use std::borrow::Cow;
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SendFlags, SocketAddrUnix, SocketFlags, SocketType, connect, send, socket_with};

use skep_common::log_driver::Address;

use crate::output::{Forward, LogFormat};

/// The shortest time between two attempts to connect.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);
/// The most bytes that wait for the server.
const MAX_PENDING: usize = 64 << 10;
/// How long the server may take to accept the last lines after the container has ended.
const FINAL_FLUSH_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };

/// The most bytes of a GELF message in one datagram, so that networks need not split it.
const GELF_PART: usize = 1420;

/// A non-blocking socket to the server.
struct Connection {
    socket: OwnedFd,
    is_stream: bool,
    /// Lines that were not sent yet, and the rest of a partly sent line. Only for stream sockets.
    pending: Vec<u8>,
}

impl Connection {
    fn open(address: &Address) -> io::Result<Self> {
        let new = |family, kind| {
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            socket_with(family, kind, flags, None).map_err(io::Error::from)
        };
        // Lines can be queued while the connection is being established.
        let begun = |connected| match connected {
            Ok(()) | Err(Errno::INPROGRESS) => Ok(()),
            Err(error) => Err(io::Error::from(error)),
        };
        let (socket, is_stream) = match address {
            Address::Unix(path) => {
                let address = SocketAddrUnix::new(path)?;
                let datagrams = new(AddressFamily::UNIX, SocketType::DGRAM)?;
                match connect(&datagrams, &address) {
                    // The server uses a stream socket.
                    Err(Errno::PROTOTYPE) => {
                        let stream = new(AddressFamily::UNIX, SocketType::STREAM)?;
                        begun(connect(&stream, &address))?;
                        (stream, true)
                    }
                    connected => {
                        begun(connected)?;
                        (datagrams, false)
                    }
                }
            }
            Address::Udp(server) | Address::Tcp(server) => {
                let is_stream = matches!(address, Address::Tcp(_));
                let family = if server.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
                let socket = new(family, if is_stream { SocketType::STREAM } else { SocketType::DGRAM })?;
                begun(connect(&socket, server))?;
                (socket, is_stream)
            }
        };
        Ok(Self { socket, is_stream, pending: Vec::new() })
    }

    fn send(&mut self, message: &[u8], format: LogFormat) -> io::Result<()> {
        if !self.is_stream {
            return datagrams(message, format).iter().try_for_each(|datagram| {
                match send(&self.socket, datagram, SendFlags::NOSIGNAL) {
                    Ok(_) | Err(Errno::AGAIN) => Ok(()),
                    Err(error) => Err(error.into()),
                }
            });
        }
        if self.pending.len() + message.len() < MAX_PENDING {
            self.pending.extend_from_slice(message);
            self.pending.extend_from_slice(match format {
                LogFormat::Gelf => b"\0",
                LogFormat::Fluentd => b"",
                LogFormat::Journal | LogFormat::Local | LogFormat::Rfc3164 | LogFormat::Rfc5424 => b"\n",
            });
        }
        debug_assert!(self.pending.len() <= MAX_PENDING, "the lines for a slow log server have a limit");
        self.flush()
    }

    /// Sends as much as possible without blocking.
    fn flush(&mut self) -> io::Result<()> {
        while !self.pending.is_empty() {
            match send(&self.socket, &self.pending, SendFlags::NOSIGNAL) {
                Ok(sent) => drop(self.pending.drain(..sent)),
                Err(Errno::AGAIN) => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if !self.pending.is_empty() {
            let _ = poll(&mut [PollFd::new(&self.socket, PollFlags::OUT)], Some(&FINAL_FLUSH_TIMEOUT));
            let _ = self.flush();
        }
    }
}

/// Sends log lines to a server.
pub(super) struct Forwarder {
    options: Forward,
    connection: Option<Connection>,
    opened: Instant,
}

impl Forwarder {
    /// Connects before the container starts.
    pub(super) fn new(options: Forward) -> Self {
        let connection = Connection::open(&options.address).ok();
        Self { options, connection, opened: Instant::now() }
    }

    /// Sends a line, or a part of one.
    pub(super) fn send(&mut self, stderr: bool, time: &str, text: &[u8], complete: bool) {
        let message = message(&self.options, stderr, time, text, complete);
        if self.connection.as_mut().is_some_and(|connection| connection.send(&message, self.options.format).is_ok()) {
            return;
        }
        // Pending lines of a broken connection are dropped.
        if let Some(mut broken) = self.connection.take() {
            broken.pending.clear();
        }
        if self.opened.elapsed() >= RECONNECT_INTERVAL {
            self.opened = Instant::now();
            self.connection = Connection::open(&self.options.address).ok();
            if let Some(connection) = &mut self.connection {
                let _ = connection.send(&message, self.options.format);
            }
        }
    }
}

/// The datagrams of a message. Only GELF can split one: each part has a magic number, the id of the message, and its
/// position.
fn datagrams(message: &[u8], format: LogFormat) -> Vec<Cow<'_, [u8]>> {
    if format != LogFormat::Gelf || message.len() <= GELF_PART {
        return vec![Cow::Borrowed(message)];
    }
    let parts = message.chunks(GELF_PART);
    let (id, count) = (random_id(), u8::try_from(parts.len()).unwrap_or(u8::MAX));
    let head = |number: u8| [&[0x1e, 0x0f][..], &id, &[number, count]].concat();
    (0..count).zip(parts).map(|(number, part)| Cow::Owned([&head(number)[..], part].concat())).collect()
}

fn random_id() -> [u8; 8] {
    let mut id = [0; 8];
    // Without random bytes, the server can only mix up parts of two long messages.
    let _ = rustix::rand::getrandom(&mut id, rustix::rand::GetRandomFlags::empty());
    id
}

/// A message in the format of Graylog.
fn gelf(options: &Forward, severity: u8, time: &str, text: &[u8], complete: bool) -> Vec<u8> {
    let time: Timestamp = time.parse().unwrap_or_default();
    let seconds = Duration::from_millis(time.as_millisecond().unsigned_abs()).as_secs_f64();
    let mut message = serde_json::Map::new();
    let mut add = |name: &str, value: serde_json::Value| drop(message.insert(name.to_owned(), value));
    add("version", "1.1".into());
    add("host", options.hostname.as_str().into());
    add("short_message", String::from_utf8_lossy(text).into());
    add("timestamp", seconds.into());
    add("level", severity.into());
    for (name, value) in &options.fields {
        add(name, value.as_str().into());
    }
    if !complete {
        add("_partial_message", "true".into());
    }
    serde_json::Value::Object(message).to_string().into_bytes()
}

/// An event of the forward protocol: tag, time in seconds, and fields.
fn fluentd(options: &Forward, stderr: bool, time: &str, text: &[u8], complete: bool) -> Vec<u8> {
    let time: Timestamp = time.parse().unwrap_or_default();
    let source = if stderr { "stderr" } else { "stdout" };
    let own = options.fields.iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
    let partial = (!complete).then_some(("partial_message", &b"true"[..]));
    let fields: Vec<_> = own.chain([("source", source.as_bytes()), ("log", text)]).chain(partial).collect();
    let mut out = Vec::new();
    let mut write = || -> Result<(), rmp::encode::ValueWriteError> {
        rmp::encode::write_array_len(&mut out, 3)?;
        rmp::encode::write_str(&mut out, &options.tag)?;
        rmp::encode::write_sint(&mut out, time.as_second())?;
        rmp::encode::write_map_len(&mut out, u32::try_from(fields.len()).unwrap_or(0))?;
        for (name, value) in &fields {
            rmp::encode::write_str(&mut out, name)?;
            rmp::encode::write_str(&mut out, &String::from_utf8_lossy(value))?;
        }
        Ok(())
    };
    // Writing to memory can't fail.
    let _ = write();
    out
}

/// Formats a log line for the server.
fn message(options: &Forward, stderr: bool, time: &str, text: &[u8], complete: bool) -> Vec<u8> {
    // The severities "error" and "informational".
    let severity = if stderr { 3 } else { 6 };
    let priority = options.facility * 8 + severity;
    let (tag, host, pid) = (&options.tag, &options.hostname, std::process::id());
    let short = || {
        let time: Timestamp = time.parse().unwrap_or_default();
        time.to_zoned_datetime(TimeZone::system()).strftime("%b %e %H:%M:%S").to_string()
    };
    let head = match options.format {
        LogFormat::Gelf => return gelf(options, severity, time, text, complete),
        LogFormat::Fluentd => return fluentd(options, stderr, time, text, complete),
        LogFormat::Journal => {
            let mut entry = format!("PRIORITY={severity}\nSYSLOG_IDENTIFIER={tag}\nCONTAINER_TAG={tag}\n");
            for (name, value) in &options.fields {
                // A newline would start another field.
                entry.push_str(&format!("{name}={}\n", value.replace('\n', " ")));
            }
            if !complete {
                entry.push_str("CONTAINER_PARTIAL_MESSAGE=true\n");
            }
            return [entry.as_bytes(), b"MESSAGE=", text, b"\n"].concat();
        }
        LogFormat::Local => format!("<{priority}>{} {tag}[{pid}]: ", short()),
        LogFormat::Rfc3164 => format!("<{priority}>{} {host} {tag}[{pid}]: ", short()),
        LogFormat::Rfc5424 => format!("<{priority}>1 {time} {host} {tag} {pid} {tag} - "),
    };
    [head.as_bytes(), text].concat()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::net::UnixDatagram;

    use super::*;

    fn to(address: Address, format: LogFormat) -> Forward {
        let fields = vec![("CONTAINER_NAME".to_owned(), "web".to_owned())];
        Forward { address, format, facility: 3, tag: "t".into(), hostname: "h".into(), fields }
    }

    #[test]
    fn lines_are_formatted_for_the_server() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let server = UnixDatagram::bind(&path).unwrap();
        server.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let receive = || {
            let mut buffer = [0; 1000];
            let length = server.recv(&mut buffer).unwrap();
            String::from_utf8_lossy(&buffer[..length]).into_owned()
        };
        let time = "2026-01-02T03:04:05Z";
        let pid = std::process::id();
        Forwarder::new(to(Address::Unix(path.clone()), LogFormat::Journal)).send(true, time, b"why", false);
        assert_eq!(
            receive(),
            "PRIORITY=3\nSYSLOG_IDENTIFIER=t\nCONTAINER_TAG=t\nCONTAINER_NAME=web\nCONTAINER_PARTIAL_MESSAGE=true\n\
             MESSAGE=why\n"
        );
        Forwarder::new(to(Address::Unix(path), LogFormat::Rfc5424)).send(false, time, b"hi", true);
        assert_eq!(receive(), format!("<30>1 {time} h t {pid} t - hi"));
    }

    #[test]
    fn log_collectors_get_their_formats() {
        let server = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        server.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let receive = || {
            let mut buffer = [0; 2000];
            let length = server.recv(&mut buffer).unwrap();
            buffer[..length].to_vec()
        };
        let time = "2026-01-02T03:04:05.5Z";
        let mut forwarder = Forwarder::new(to(Address::Udp(server.local_addr().unwrap()), LogFormat::Gelf));
        forwarder.send(true, time, b"why", true);
        let entry: serde_json::Value = serde_json::from_slice(&receive()).unwrap();
        let expected = serde_json::json!({
            "version": "1.1", "host": "h", "short_message": "why", "timestamp": 1_767_323_045.5, "level": 3,
            "CONTAINER_NAME": "web",
        });
        assert_eq!(entry, expected);
        forwarder.send(false, time, &[b'x'; 3000], true);
        let parts = [receive(), receive(), receive()];
        for (number, part) in parts.iter().enumerate() {
            assert_eq!((&part[..2], usize::from(part[10]), part[11]), (&[0x1e, 0x0f][..], number, 3));
        }
        let whole: Vec<u8> = parts.iter().flat_map(|part| part[12..].to_vec()).collect();
        assert!(serde_json::from_slice::<serde_json::Value>(&whole).is_ok());

        let options = to(Address::Unix("/x".into()), LogFormat::Fluentd);
        let event = message(&options, false, time, b"hi", true);
        // An array of three: tag, time, and a map of three fields.
        assert_eq!(event[..4], [0x93, 0xa1, b't', 0xce]);
        assert_eq!((u32::from_be_bytes(event[4..8].try_into().unwrap()), event[8]), (1_767_323_045, 0x83));
        assert!(event.ends_with(b"\xa3log\xa2hi"));
    }

    #[test]
    fn the_forwarder_reconnects() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let mut forwarder = Forwarder::new(to(Address::Unix(path.clone()), LogFormat::Local));
        let server = UnixDatagram::bind(&path).unwrap();
        server.set_nonblocking(true).unwrap();
        forwarder.send(false, "", b"lost", true);
        assert!(server.recv(&mut [0; 10]).is_err());
        forwarder.opened = Instant::now().checked_sub(RECONNECT_INTERVAL).unwrap();
        forwarder.send(false, "", b"seen", true);
        assert!(server.recv(&mut [0; 100]).is_ok());
    }

    #[test]
    fn a_server_that_does_not_read_never_blocks() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut forwarder = Forwarder::new(to(Address::Tcp(server.local_addr().unwrap()), LogFormat::Rfc5424));
        let line = [b'x'; 1000];
        // Far more than the sockets hold: if each waited, this would take hours.
        for _ in 0..50_000 {
            forwarder.send(false, "t", &line, true);
        }
        assert!(forwarder.connection.as_ref().is_some_and(|connection| connection.pending.len() <= MAX_PENDING));
        let (stream, _) = server.accept().unwrap();
        let reader = std::thread::spawn(move || std::io::read_to_string(stream).unwrap());
        drop(forwarder);
        let seen = reader.join().unwrap();
        let lines: Vec<&str> = seen.lines().collect();
        assert!(lines.len() < 50_000 && lines[..lines.len() - 1].iter().all(|line| line.starts_with("<30>1 t h t ")));
    }
}
