//! Runs the health checks of containers. `skep-lifecycle` decides when a probe runs, and evaluates the results.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use skep_lifecycle::{Check, Health, HealthStatus, Probe};
use skep_proto::time::unix_ns;
use skep_runtime::{ExecSpec, Runtime};
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

/// Label under which a container's record keeps its check.
pub const HEALTH_LABEL: &str = "io.skep.health";
/// Bytes of a probe's output that are kept.
const MAX_OUTPUT: u64 = 4096;
/// The health checks of running containers, and the last results of users' containers that have exited.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    running: Mutex<HashMap<String, RunningCheck>>,
    ended: Mutex<HashMap<String, Health>>,
}

#[derive(Debug)]
struct RunningCheck {
    health: watch::Receiver<Health>,
    _work: AbortOnDropHandle<()>,
}

impl Checks {
    /// The health of a container that has a check and runs.
    pub(crate) fn health(&self, container: &str) -> Option<watch::Receiver<Health>> {
        self.running.lock().get(container).map(|running| running.health.clone())
    }

    /// Starts the health check of a container. `changed` is called with each new status.
    pub(crate) fn start(
        &self,
        runtime: &Arc<Runtime>,
        container: &str,
        check: Check,
        changed: impl Fn(HealthStatus) + Send + 'static,
    ) {
        let (sender, health) = watch::channel(Health::default());
        let (runtime, id) = (Arc::clone(runtime), container.to_owned());
        let work = tokio::spawn(async move { run(&runtime, &id, &check, &sender, changed).await }.in_current_span());
        let running = RunningCheck { health, _work: AbortOnDropHandle::new(work) };
        self.running.lock().insert(container.to_owned(), running);
        self.ended.lock().remove(container);
    }

    /// Stops the health check of a container, and keeps the last result until [`Checks::forget`].
    pub(crate) fn end(&self, container: &str) {
        let running = self.running.lock().remove(container);
        if let Some(running) = running {
            let health = Health { status: HealthStatus::Unhealthy, ..running.health.borrow().clone() };
            self.ended.lock().insert(container.to_owned(), health);
        }
    }

    /// The last health of a container that has exited.
    pub(crate) fn last(&self, container: &str) -> Option<Health> {
        self.ended.lock().get(container).cloned()
    }

    /// Discards the check and the last result of a container.
    pub(crate) fn forget(&self, container: &str) {
        self.running.lock().remove(container);
        self.ended.lock().remove(container);
    }
}

async fn run(
    runtime: &Runtime,
    id: &str,
    check: &Check,
    health: &watch::Sender<Health>,
    changed: impl Fn(HealthStatus) + Send,
) {
    let started = tokio::time::Instant::now();
    let mut pause = Duration::ZERO;
    loop {
        let status = health.borrow().status;
        pause = check.pause(status, started.elapsed(), pause);
        tokio::time::sleep(pause).await;
        // A paused container neither starts a probe nor answers one.
        if runtime.is_paused(id) {
            continue;
        }
        let probe = probe(runtime, id, check).await;
        if runtime.is_paused(id) {
            continue;
        }
        health.send_modify(|health| health.after(probe, check, started.elapsed()));
        let now = health.borrow().status;
        if now != status {
            tracing::info!(container.id = id, health = now.word(), "the container's health has changed");
            changed(now);
        }
    }
}

/// Runs the check once.
async fn probe(runtime: &Runtime, id: &str, check: &Check) -> Probe {
    let started_ns = unix_ns(SystemTime::now());
    let run = async {
        let wanted = ExecSpec { args: check.args.clone(), ..ExecSpec::default() };
        super::stream_thread::admit(id, std::time::Instant::now())?;
        let mut exec = runtime.exec(id, &wanted).await?;
        let (stdin, stdout, stderr) = (exec.stdin.take(), exec.stdout.take(), exec.stderr.take());
        let (streams, _guard) = super::stream_thread::spawn(id, async {
            drop(stdin);
            tokio::join!(output(stdout), output(stderr))
        })?;
        let (out, err) = streams.await?;
        let code = exec.wait().await?;
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>((code, out + &err))
    };
    let (exit_code, output) = match tokio::time::timeout(check.timeout, run).await {
        Ok(Ok(done)) => done,
        Ok(Err(error)) => (-1, error.to_string()),
        Err(_) => (-1, format!("Health check exceeded timeout ({} s)", check.timeout.as_secs_f32())),
    };
    Probe { started_ns, ended_ns: unix_ns(SystemTime::now()), exit_code, output }
}

/// Returns the beginning of a stream. Reads the rest too, so that the probe does not block.
async fn output(stream: Option<impl tokio::io::AsyncRead + Unpin>) -> String {
    let Some(mut stream) = stream else { return String::new() };
    let mut kept = Vec::new();
    if (&mut stream).take(MAX_OUTPUT).read_to_end(&mut kept).await.is_ok() {
        // The rest of the output is discarded.
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    }
    String::from_utf8_lossy(&kept).into_owned()
}
