//! Compiles every `.proto` under `proto/` with protox, so that building needs no `protoc`.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from("proto");
    let mut files: Vec<PathBuf> = std::fs::read_dir(root.join("skep/v1"))?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    println!("cargo:rerun-if-changed=proto/skep/v1");
    for file in &files {
        println!("cargo:rerun-if-changed={}", file.display());
    }
    let descriptors = protox::compile(&files, [&root])?;
    tonic_prost_build::configure()
        .btree_map(".")
        .bytes(".")
        // Several times as large as a task. Each action of a plan would have this size.
        .boxed(".skep.v1.Object.kind.service")
        // Each endpoint that a node keeps would have this size, almost 2 kB.
        .boxed(".skep.v1.Assignment.kind.task")
        // Most tasks of a list lack it.
        .boxed(".skep.v1.TaskView.spec")
        // The first task of a slot lacks these.
        .boxed(".skep.v1.Task.history")
        .boxed(".skep.v1.Task.replaces")
        .boxed(".skep.v1.Task.failure_reason")
        // Few services have these.
        .boxed(".skep.v1.Service.followed_tag")
        .boxed(".skep.v1.Task.http_listeners")
        .boxed(".skep.v1.ServiceEndpoint.http_listeners")
        .boxed(".skep.v1.TaskChange.failure_reason")
        // It has passwords.
        .skip_debug([".skep.v1.SnapshotSource"])
        .enum_attribute(".skep.v1.Object.kind", "#[derive(derive_more::From)]")
        .enum_attribute(".skep.v1.Action.kind", "#[derive(derive_more::From)]")
        .codec_path("crate::codec::Codec")
        .build_transport(true)
        .compile_fds(descriptors)?;
    Ok(())
}
