//! Tests of a whole router on the loopback link, with clients and tasks that read and write raw bytes.

mod access;
mod failures;
mod http2;
mod long;
mod releases;
mod requests;
mod rig;
mod streams;
mod supervision;
