//! The only crate that configures the kernel's network: namespaces, links and addresses (rtnetlink), nftables and
//! connection tracking (netfilter netlink), and IPVS.
//!
//! It translates plain values into kernel calls and the kernel's answers into plain values, with typed errors. The pure
//! crate `skep-net-plan` decides what should exist; the driver's reconcile loop calls this crate.
//!
//! Rules: change the network namespace only of threads that this crate started, because other tasks run on the threads
//! of the async runtime. Every wait has a deadline. Change only objects that the caller named.

pub mod clock;
pub mod conntrack;
pub mod disk;
pub mod echo;
pub mod inherited;
pub mod ipvs;
pub mod link;
mod netlink;
pub mod nft;
pub mod ns;
pub mod packet;
pub mod path;
pub mod rtnl;
pub mod tap;
pub mod watch;
