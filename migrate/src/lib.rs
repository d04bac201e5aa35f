//! Takes over what Docker's engine has on a machine: its swarm, images, volumes, networks and containers.
//!
//! [`swarm`] reads the state that a manager of a Docker Swarm stores, and [`engine`] reads what belongs to the machine.
//! Both only read, limit every length that comes from a file, and return values in the format of the Engine API.
//! [`takeover`] changes the machine: it moves images and volumes to Skep, ends containers, and removes Docker's
//! firewall rules and links. `skep migrate` calls it, and creates the objects through the API of Skep's daemon.
#![forbid(unsafe_code)]

pub mod engine;
mod error;
mod file;
pub mod swarm;
pub mod takeover;

pub use error::{Error, Result};

/// The messages of `proto/docker.proto`.
#[expect(unreachable_pub, clippy::all, reason = "generated; the .proto file has the documentation")]
mod docker {
    include!(concat!(env!("OUT_DIR"), "/docker.rs"));
}
