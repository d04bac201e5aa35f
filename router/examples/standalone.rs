//! A router without a cluster, for the benchmark and for scanners: `standalone DIRECTORY`, as root.
//!
//! It takes the daemon's place, and starts the same process on ports 80 and 443 of its network namespace. Each line of
//! standard input is a configuration in JSON. The router stops at the end of the input.

use std::path::Path;

use anyhow::{Result, anyhow, bail};
use skep_router::{Host, Places, RouterStatus, Wanted};
use tokio::sync::watch;

fn main() -> Result<()> {
    match &std::env::args_os().collect::<Vec<_>>()[..] {
        [_, verb, directory] if verb == skep_router::COMMAND => Ok(skep_router::run(directory.as_ref())?),
        [_, directory] => supervise(directory.as_ref()),
        _ => bail!("usage: standalone DIRECTORY < CONFIGURATIONS"),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn supervise(directory: &Path) -> Result<()> {
    let places = Places {
        directory: directory.join("router"),
        access_log: directory.join("access.log"),
        host: Host::Process,
        traffic: Default::default(),
    };
    let ((wanted, changes), (status, mut reports)) =
        (watch::channel(Wanted::Unknown), watch::channel(RouterStatus::default()));
    let reader = std::thread::spawn(move || {
        std::io::stdin().lines().try_for_each(|line| {
            let config = serde_json::from_str(&line?)?;
            anyhow::Ok(wanted.send(Wanted::Running { config, namespace: "/proc/self/ns/net".into() })?)
        })
    });
    let problem = tokio::select! {
        () = skep_router::supervise(places.clone(), changes, status) => None,
        Ok(report) = reports.wait_for(|report| report.problem.is_some()) => report.problem.clone(),
    };
    skep_router::stop(&places).await?;
    match problem {
        Some(problem) => bail!(problem),
        None => reader.join().map_err(|_| anyhow!("the input can't be read"))?,
    }
}
