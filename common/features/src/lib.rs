//! No code: `Cargo.toml` gives each dependency the features that all crates together need. Without it,
//! `cargo test -p CRATE` would compile most dependencies again with fewer features. `cargo hakari generate` keeps it.
#![forbid(unsafe_code)]
