//! A slow link between two nodes of a lab. Unlike [`Lab::link`], it needs no network emulator in the kernel: the
//! packets pass through this process.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use skep_lab::Lab;
use skep_net_kernel::ns::Namespace;
use skep_net_kernel::tap::Tap;

/// The name of the interface in both nodes.
const INTERFACE: &str = "slow";
/// The precision of the delay.
const TICK: Duration = Duration::from_millis(5);
/// Enough for a packet with segmentation offload, and its headers.
const MAX_PACKET: usize = 128 << 10;

/// Delays all packets between two nodes, until it is dropped.
#[derive(Debug)]
pub struct SlowLink {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl SlowLink {
    /// Adds half of `round_trip` to each direction.
    pub fn between(lab: &Lab, [one, other]: [&str; 2], round_trip: Duration) -> Result<Self> {
        let (near, far) = (divert(lab, one, other)?, divert(lab, other, one)?);
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut directions = [Direction::new(&near, &far), Direction::new(&far, &near)];
            while !is_stopped.load(Ordering::Relaxed) {
                directions.iter_mut().for_each(|direction| direction.forward(round_trip / 2));
                std::thread::sleep(TICK);
            }
        });
        Ok(Self { stop, thread: Some(thread) })
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        // The interfaces and their routes end with the thread.
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// The packets on their way from one node to the other.
struct Direction<'a> {
    from: &'a Tap,
    to: &'a Tap,
    buffer: Vec<u8>,
    /// With the times at which they were sent, the oldest first.
    in_flight: VecDeque<(Instant, Vec<u8>)>,
}

impl<'a> Direction<'a> {
    fn new(from: &'a Tap, to: &'a Tap) -> Self {
        Self { from, to, buffer: vec![0; MAX_PACKET], in_flight: VecDeque::new() }
    }

    fn forward(&mut self, delay: Duration) {
        while let Ok(length) = self.from.read(&mut self.buffer) {
            self.in_flight.push_back((Instant::now(), self.buffer[..length].to_vec()));
        }
        let arrived = self.in_flight.partition_point(|(sent_at, _)| sent_at.elapsed() >= delay);
        for (_, packet) in self.in_flight.drain(..arrived) {
            // A packet that the kernel refuses is lost, as on any link.
            let _ = self.to.write(&packet);
        }
    }
}

/// Routes the packets of a node for another one through a new interface.
fn divert(lab: &Lab, from: &str, to: &str) -> Result<Tap> {
    let namespace = Namespace::open(&PathBuf::from(format!("/proc/{}/ns/net", lab.init(from)?.pid)))?;
    let tap = Tap::create(&namespace, INTERFACE)?;
    let (source, destination) = (lab.swarm_address(from)?, lab.swarm_address(to)?);
    for command in [
        format!("link set {INTERFACE} address {} arp off up", Tap::MAC),
        format!("route add {destination} dev {INTERFACE} src {source}"),
    ] {
        ensure!(lab.exec(from, "ip")?.args(command.split(' ')).status()?.success(), "ip {command} failed on {from}");
    }
    Ok(tap)
}
