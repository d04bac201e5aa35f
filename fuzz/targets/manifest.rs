//! Manifests, indexes and configurations of images, as registries and nodes send them.
#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_image::{Digest, Fetched, Index, Limits, Platform, Proven, choose, platforms};

fuzz_target!(|bytes: &[u8]| {
    let image = Fetched {
        indexes: vec![(bytes.to_vec(), String::new())],
        manifest: bytes.to_vec(),
        manifest_type: String::new(),
        config: bytes.to_vec(),
        references: Vec::new(),
        pinned: Vec::new(),
        for_task: false,
        proven: Proven::default(),
        in_registry: true,
    };
    let _ = image.layers(&Limits::default());
    if let Ok(digest) = Digest::parse(&format!("sha256:{:064}", 0)) {
        assert!(!image.is_named_by(&digest));
    }
    if let Ok(index) = serde_json::from_slice::<Index>(bytes) {
        let _ = (choose(&index.manifests, &Platform::host()), platforms(&index.manifests));
    }
});
