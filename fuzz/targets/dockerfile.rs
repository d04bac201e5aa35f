//! Dockerfiles, built without commands, mounts and base images, and the patterns of `.dockerignore`.
//!
//! The work has a small budget, so a loop that lacks a checkpoint exceeds the fuzzer's limit of time or memory.
#![no_main]

use std::future::ready;
use std::io::{ErrorKind::Unsupported, Result};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use skep_budget::Budget;
use skep_build::{Dockerfile, Event, Excluded, Execution, BuildBackend, Options, Plan, Printer, Progress, Repository};

#[global_allocator]
static ALLOCATOR: skep_runtime::Allocator = skep_runtime::Allocator;

type Answer<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

fn refused<'a, T>() -> Answer<'a, Result<T>> {
    Box::pin(async { Err(Unsupported.into()) })
}

struct EmptyNode;

impl Progress for EmptyNode {
    fn event(&self, _: usize, _: Event) {}
}

impl BuildBackend for EmptyNode {
    fn merge(&self, _: &[PathBuf], upper: &Path, _: &Path) -> Result<OwnedFd> {
        Ok(std::fs::File::open(upper)?.into())
    }
    fn run<'a>(&'a self, _: Execution, changes: &'a Path, _: Printer) -> Answer<'a, Result<i32>> {
        Box::pin(ready(std::fs::create_dir(changes).map(|()| 0)))
    }
    fn admit_image<'a>(&'a self, _: &'a str) -> Answer<'a, Result<()>> {
        refused()
    }
    fn listed_image<'a>(&'a self, _: &'a str) -> Answer<'a, Option<String>> {
        Box::pin(ready(None))
    }
    fn swarm_image<'a>(&'a self, _: &'a str) -> Answer<'a, Result<Option<String>>> {
        refused()
    }
    fn fetch_image<'a>(&'a self, _: &'a str, _: bool, _: &'a str) -> Answer<'a, Result<()>> {
        refused()
    }
    fn download<'a>(&'a self, _: &'a str, _: &'a Path) -> Answer<'a, Result<Option<String>>> {
        refused()
    }
    fn checkout<'a>(&'a self, _: &'a Repository, _: &'a Path) -> Answer<'a, Result<String>> {
        refused()
    }
    fn secret<'a>(&'a self, _: &'a str) -> Answer<'a, Result<Option<Vec<u8>>>> {
        refused()
    }
    fn ssh_agent<'a>(&'a self, _: &'a str) -> Answer<'a, Result<Option<PathBuf>>> {
        refused()
    }
}

fn evaluate(text: &str) {
    let (budget, options) = (Budget::new(Duration::from_millis(500), 32 << 20), Options::default());
    let _ = budget.run(|| Excluded::parse(text).map(|excluded| excluded.contains("a/b/c.txt")));
    let Ok(Ok(plan)) = budget.run(|| Plan::new(Dockerfile::parse(text)?, &options)) else { return };
    // In memory, because the store syncs its file system.
    let root = tempfile::tempdir_in("/dev/shm").unwrap();
    let workspace = Arc::new(skep_image::Store::open(root.path()).unwrap().workspace().unwrap());
    let (context, node) = (workspace.directory().unwrap(), Arc::new(EmptyNode));
    let build = skep_build::build(plan, options, context, workspace, node.clone(), node, budget);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let _ = runtime.block_on(build);
}

fuzz_target!(|text: &str| evaluate(text));
