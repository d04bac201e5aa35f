//! `whoami`: a small program for containers in demos and tests. Over HTTP and UDP it returns the container's name and
//! the client's address. It can also be the client.
//!
//! It is a static binary that needs no other file. SIGTERM stops the server: running requests get five seconds to
//! finish, and the exit code is 0. Process 1 of a container has no default actions for signals, so the client handles
//! them too.
#![forbid(unsafe_code)]

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::Duration;

mod client;
mod duration;
mod host;
mod http;
mod server;
mod udp;

const USAGE: &str = "\
usage: whoami [--port N] [--address IP] [--delay 1s]  serve HTTP and UDP (port 80, all addresses), after the delay
       whoami client URL [--interval 1s] [--timeout 5s]  request URL for ever, a line for each
       whoami get URL [--timeout 5s]              request URL once; exit code 0 for a 2xx answer";

enum Command {
    Serve { address: Option<IpAddr>, port: u16, delay: Duration },
    Client { url: String, interval: Duration, timeout: Duration },
    Get { url: String, timeout: Duration },
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let outcome = parse(&args).and_then(run);
    match outcome {
        Ok(code) => code,
        Err(error) => {
            // Ignored: standard error may be closed.
            let _ = writeln!(io::stderr(), "whoami: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> io::Result<ExitCode> {
    match command {
        Command::Serve { address, port, delay } => {
            let mut signals = signals()?;
            if signal_within(delay, &mut signals)? {
                return Ok(ExitCode::SUCCESS);
            }
            server::serve(server::Config { address, port, identity: host::Identity::new() }, signals)
        }
        Command::Client { url, interval, timeout } => {
            exit_on_signal(signals()?)?;
            client::repeat(&url, interval, timeout)
        }
        Command::Get { url, timeout } => {
            exit_on_signal(signals()?)?;
            Ok(client::once(&url, timeout))
        }
    }
}

fn parse(args: &[String]) -> io::Result<Command> {
    let mut words = Vec::new();
    let (mut address, mut port, mut delay) = (None, 80, Duration::ZERO);
    let (mut interval, mut timeout) = (Duration::from_secs(1), Duration::from_secs(5));
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        let (name, inline) = match arg.split_once('=') {
            Some((name, value)) if name.starts_with("--") => (name, Some(value.to_owned())),
            _ => (arg.as_str(), None),
        };
        if !name.starts_with('-') {
            words.push(arg.as_str());
            continue;
        }
        let value = inline.or_else(|| rest.next().cloned()).ok_or_else(|| io::Error::other(USAGE))?;
        let bad = || io::Error::other(format!("invalid value {value:?} for {name}\n{USAGE}"));
        match name {
            "--port" => port = value.parse().map_err(|_| bad())?,
            "--address" => address = Some(value.parse().map_err(|_| bad())?),
            "--delay" => delay = duration::parse(&value).ok_or_else(bad)?,
            "--interval" => interval = duration::parse(&value).ok_or_else(bad)?,
            "--timeout" => timeout = duration::parse(&value).filter(|duration| !duration.is_zero()).ok_or_else(bad)?,
            _ => return Err(io::Error::other(format!("unknown option {name}\n{USAGE}"))),
        }
    }
    match words.as_slice() {
        [] => Ok(Command::Serve { address, port, delay }),
        ["client", url] => Ok(Command::Client { url: (*url).to_owned(), interval, timeout }),
        ["get", url] => Ok(Command::Get { url: (*url).to_owned(), timeout }),
        _ => Err(io::Error::other(USAGE)),
    }
}

/// Returns a stream that receives a byte for each SIGTERM and SIGINT.
fn signals() -> io::Result<UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    for signal in [signal_hook::consts::SIGTERM, signal_hook::consts::SIGINT] {
        signal_hook::low_level::pipe::register(signal, theirs.try_clone()?)?;
    }
    Ok(ours)
}

/// Simulates a slow start. Returns whether a signal arrived during the delay.
fn signal_within(delay: Duration, signals: &mut UnixStream) -> io::Result<bool> {
    if delay.is_zero() {
        return Ok(false);
    }
    signals.set_read_timeout(Some(delay))?;
    let ended = signals.read(&mut [0]).is_ok();
    signals.set_read_timeout(None)?;
    Ok(ended)
}

fn exit_on_signal(mut signals: UnixStream) -> io::Result<()> {
    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        // If the signal stream fails, also exit: the process could not be stopped any more.
        let _ = signals.read(&mut [0]);
        std::process::exit(0);
    })?;
    Ok(())
}

/// Replaces the unspecified address with the loopback address of the same family.
fn loopback_if_unspecified(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(any) if any.is_unspecified() => IpAddr::V4(std::net::Ipv4Addr::LOCALHOST),
        IpAddr::V6(any) if any.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        other => other,
    }
}
