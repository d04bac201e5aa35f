//! Finds ports that are in use, and the programs that use them.

use procfs::net::{self, TcpState};
use procfs::process::{FDTarget, Process};

use crate::NeededPort;
use crate::machine::{Protocol, UsedPort};

/// The names of the daemon and of the tunnel's process, which are no conflict.
const OWN: [&str; 2] = ["skep", "skep-tunnel"];

/// The wanted ports that other programs use.
pub(super) fn used(wanted: &[NeededPort]) -> Vec<UsedPort> {
    let tcp =
        [net::tcp(), net::tcp6()].into_iter().flatten().flatten().filter(|socket| socket.state == TcpState::Listen);
    let udp = [net::udp(), net::udp6()].into_iter().flatten().flatten();
    let tcp = tcp.map(|socket| ((socket.local_address.port(), Protocol::Tcp), socket.inode));
    let sockets: Vec<_> =
        tcp.chain(udp.map(|socket| ((socket.local_address.port(), Protocol::Udp), socket.inode))).collect();
    let mut used = Vec::new();
    for &NeededPort { port, protocol, .. } in wanted {
        let Some(&(_, inode)) = sockets.iter().find(|(at, _)| *at == (port, protocol)) else { continue };
        let program = owner(inode);
        let is_own = program.as_ref().is_some_and(|(name, _)| OWN.contains(&name.as_str()));
        // The kernel has UDP sockets without a program: those of VXLAN and WireGuard.
        let is_kernels = program.is_none() && protocol == Protocol::Udp;
        if !is_own && !is_kernels {
            used.push(UsedPort { port, protocol, program });
        }
    }
    used
}

/// Name and id of the process that has a socket.
fn owner(inode: u64) -> Option<(String, u32)> {
    let has_it = |process: &Process| {
        process
            .fd()
            .into_iter()
            .flatten()
            .flatten()
            .any(|fd| matches!(fd.target, FDTarget::Socket(socket) if socket == inode))
    };
    let stat = procfs::process::all_processes().ok()?.flatten().find(has_it)?.stat().ok()?;
    Some((stat.comm, stat.pid.cast_unsigned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_of_a_port_is_found() -> anyhow::Result<()> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let port = listener.local_addr()?.port();
        let used = used(&[NeededPort { port, protocol: Protocol::Tcp, purpose: "" }]);
        let program = used.first().and_then(|used| used.program.as_ref());
        assert_eq!(program.map(|(_, pid)| *pid), Some(std::process::id()), "{used:?}");
        Ok(())
    }
}
