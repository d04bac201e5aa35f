//! The JSON bodies of the Engine API. The server and the client use the same types.
#![forbid(unsafe_code)]
