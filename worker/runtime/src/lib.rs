//! Containers: the shim, which supervises one container, and the client, with which the daemon creates, watches and
//! removes containers.
//!
//! This crate isolates containers and stores their state, so that it survives a crash of the daemon. It doesn't know
//! tasks, images or networks: the caller passes directories of layers and a network namespace. The daemon uses
//! [`Runtime`]. The `skep` binary calls [`shim_main`] first when its first argument is `shim`. The two sides only
//! communicate through files and a socket.
//!
//! This crate contains unsafe code, because namespaces, exec and signals need it. Each block has a reason.

mod allocator;
pub mod btrfs;
mod cdi;
mod cgroup;
mod client;
mod device_filter;
mod exec;
mod isolation;
mod kept_logs;
mod limits;
mod log_files;
mod log_reader;
mod output;
mod rootfs;
mod security;
mod shim;
mod spec;
mod state;
mod usage;
mod volume;
mod workloads;

pub use allocator::{Allocator, release_large_blocks};
pub use cdi::{DIRECTORIES as DEVICE_DESCRIPTIONS, Error as DeviceError};
pub use cgroup::Error as CgroupError;
pub use client::{ANSWER_TIMEOUT, Config, Error, LimitHit, Runtime, Started, State};
pub use exec::{Exec, ExecProcess, ExecSpec, resize_terminal};
pub use isolation::{merge_variables, network_files};
pub use kept_logs::{KeptLogs, KeptTask, LogRetention};
pub use limits::CPU_PERIOD;
pub use log_reader::{LineGrouping, LinePattern, LogLine, LogReader, MAX_CONTEXT_LINES, PatternError, Stream};
pub use output::{Forward as LogForward, LogFormat, LogOptions};
pub use rootfs::{merge, renew_file_mount};
pub use security::apparmor::Error as AppArmorError;
pub use security::caps::Error as CapabilityError;
pub use security::seccomp::Error as SeccompError;
pub use security::selinux::{Error as SeLinuxError, Labels, PolicyError as SeLinuxPolicyError, Relabel};
pub use shim::protocol::Attach;
pub use shim::shim_main;
pub use shim::user_namespace::creating_as;
pub use spec::{
    ContainerSpec, Device, DeviceRate, Error as SpecError, Fence, FileSystem, Ids, InjectedFile, MAX_FILES_BYTES,
    MAX_LAYERS, Mount, Names, Namespace, Namespaces, ProcessSpec, Propagation, Resources, Seccomp, Security, Streams,
    Tree, Ulimit, valid_id,
};
pub use state::{Exit, Record};
pub use usage::{DeviceUsage, Usage as Stats};
pub use volume::{Error as VolumeError, Source as VolumeSource, mount as mount_volume, unmount as unmount_volume};
pub use workloads::{Reserve, Resource, StackLimits};
