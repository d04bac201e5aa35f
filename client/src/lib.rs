//! A typed client for the Engine API of a Skep node.
#![forbid(unsafe_code)]
