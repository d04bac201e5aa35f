//! The rights of a service's socket of the API.

use super::value::{Invalid, Value, expected};

/// Where a container has its socket: where clients of the Engine API look first.
pub const SOCKET_PATH: &str = "/var/run/docker.sock";

/// Where a container has the node's binary.
pub const BINARY_PATH: &str = "/skep";

/// What a socket allows besides viewing. There is no role `admin`: it would give the whole swarm to the task's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SocketRights {
    /// It has the role `deploy`.
    pub deploy: bool,
    /// It reads logs.
    pub logs: bool,
    /// It reaches processes and files of containers.
    pub exec: bool,
}

impl Value for SocketRights {
    fn syntax() -> String {
        "view or deploy, optionally with logs and exec, such as view,logs".to_owned()
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        match text.split(',').map(str::trim).collect::<Vec<_>>().as_slice() {
            [role @ ("view" | "deploy"), more @ ..] if more.iter().all(|right| ["logs", "exec"].contains(right)) => {
                Ok(Self { deploy: *role == "deploy", logs: more.contains(&"logs"), exec: more.contains(&"exec") })
            }
            _ => Err(expected::<Self>()),
        }
    }
}
