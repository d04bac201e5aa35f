//! `/version`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde_json::{Value, json};
use skep_proto::formats;

use crate::backends::NodeInfo;
use crate::{MAX_VERSION, MIN_VERSION};

pub(crate) async fn version(State(node): State<Arc<dyn NodeInfo>>) -> Json<Value> {
    let facts = node.facts().await;
    let (max, min) = (MAX_VERSION.to_string(), MIN_VERSION.to_string());
    let arch = arch_word(&facts.architecture);
    // Clients show this member as the compiler's version.
    let compiler = "rust";
    Json(json!({
        "Platform": { "Name": "Skep" },
        "Components": [{
            "Name": "Engine", "Version": facts.software.version,
            "Details": {
                "ApiVersion": max, "MinAPIVersion": min, "Arch": arch, "BuildTime": "", "Experimental": "false",
                "GitCommit": facts.software.commit, "GoVersion": compiler, "KernelVersion": facts.software.kernel, "Os": "linux",
                "WireVersion": formats::WIRE.to_string(), "DiskVersion": formats::DISK.to_string(),
            },
        }],
        "Version": facts.software.version, "ApiVersion": max, "MinAPIVersion": min, "GitCommit": facts.software.commit,
        "GoVersion": compiler, "Os": "linux", "Arch": arch, "KernelVersion": facts.software.kernel, "BuildTime": "",
    }))
}

/// The OCI name of an architecture, from the name that `uname -m` prints.
pub(crate) fn arch_word(machine: &str) -> &str {
    match machine {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "i686" | "i586" => "386",
        "armv7l" => "arm",
        other => other,
    }
}
