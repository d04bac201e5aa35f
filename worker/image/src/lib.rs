//! The image store of a node: blobs, unpacked layers and names of images.
//!
//! An archive is read into a private staging directory, where every digest and every layer is verified. Then the image
//! becomes visible in one atomic step, under a lock. After an interrupted load or a crash, later calls see nothing of
//! it.
//!
//! Archives are untrusted: paths never lead out of the layer's directory, stated sizes and digests are verified, memory
//! use is limited, and nothing from an image is executed.
//!
//! All functions block; async callers use `spawn_blocking`. The worker uses the store for tasks, the daemon for the
//! Engine API.
//!
//! On disk, below the store's root:
//!
//! | path | content |
//! |---|---|
//! | `lock` | locked while visible files are changed |
//! | `blobs/sha256/HEX[.zst]` | configs, manifests and layer tars by digest; `.zst`: a tar that was received
//! uncompressed |
//! | `layers/HEX/diff` | one unpacked layer, ready as an overlayfs lower directory; `HEX` is half of the chain id, so that many lower directories fit in one mount option |
//! | `layers/HEX/layer.json` | chain id, diff id and size of that layer |
//! | `images/HEX.json` | one image: its manifest, layers and their blobs |
//! | `references.json` | name -> image id |
//! | `downloads/HEX[.part]` | blobs from a registry, until their image is complete |
//! | `cache-mounts/` | cache directories of build steps |
//! | `cache/HEX.json` | the result of a build step, by the digest of its inputs |
//! | `tmp/` | staging directories, each locked by its owner; unlocked ones are removed when the store is opened |
#![forbid(unsafe_code)]

mod adopt;
pub mod archive;
mod cache;
mod change;
mod codec;
mod config;
mod digest;
mod error;
mod limits;
mod load;
mod manifest;
mod pack;
mod parallel;
mod proof;
pub mod reference;
mod snapshot;
mod store;
mod tarstream;
mod transfer;
mod unpack;

pub use adopt::{Adoption, UnpackedLayer};
pub use cache::mount::{CacheMount, DirectoryAccess};
pub use cache::{CacheEntry, CacheItem, Pruned};
pub use config::{Healthcheck, History, ImageConfig, host_architecture};
pub use digest::{Digest, Digester, chain_ids};
pub use error::{Error, Result};
pub use limits::{LimitExceeded, Limits};
pub use load::Source;
pub use manifest::{Descriptor, Index, Platform, choose, is_index, platforms};
pub use pack::{PackEntry, pack_entries};
pub use proof::{LayerDigests, Proven};
pub use reference::Reference;
pub use skep_tree::{check_room, check_room_for_tree};
pub use snapshot::{CancelOnDrop, Snapshot, Workspace, digest_of, extract_files, is_archive, pack_files};
pub use store::remove::{Collected, Removed};
pub use store::usage::{ImageUse, Layer};
pub use store::{Image, Loaded, Store};
pub use transfer::download::Download;
pub use transfer::fetched::Fetched;
pub use transfer::portable::Portable;
pub use unpack::Owners;
