//! The daemon's side, with routers as threads in a network namespace of the test.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::unix::fs::{FileTypeExt, MetadataExt, chown};
use std::path::PathBuf;

use anyhow::{Context, Result};
use skep_net_plan::ROUTER_USER;
use skep_net_testkit::{DEADLINE, Node, until};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::rig::{ManualTask, OK, Wire, config, get, has, mirror, site};
use crate::{Host, Places, RouterConfig, RouterStatus, Wanted, stop, supervise};

const HTTP: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 80));

struct TestDaemon {
    wanted: watch::Sender<Wanted>,
    status: watch::Receiver<RouterStatus>,
    _task: AbortOnDropHandle<()>,
}

impl TestDaemon {
    fn start(places: &Places) -> Self {
        let ((wanted, changes), (reports, status)) =
            (watch::channel(Wanted::Unknown), watch::channel(RouterStatus::default()));
        Self {
            wanted,
            status,
            _task: AbortOnDropHandle::new(tokio::spawn(supervise(places.clone(), changes, reports))),
        }
    }

    async fn route(&mut self, generation: u64, task: SocketAddr) -> Result<RouterStatus> {
        let config = RouterConfig { generation, access_log: true, ..config([site("a", &[task])]) }.into();
        self.wanted.send(Wanted::Running { config, namespace: "/proc/thread-self/ns/net".into() })?;
        self.reports(|status| status.applied == generation).await
    }

    async fn reports(&mut self, condition: impl FnMut(&RouterStatus) -> bool) -> Result<RouterStatus> {
        Ok(timeout(DEADLINE, self.status.wait_for(condition)).await??.clone())
    }
}

#[expect(clippy::print_stdout, reason = "`make test` lists this line")]
async fn in_namespace(test: impl AsyncFnOnce(&Places) -> Result<()> + Send) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        println!("UNTESTED: the supervision of the router (needs root)");
        return Ok(());
    }
    let root = tempfile::tempdir()?;
    let places = Places {
        directory: root.path().join("run"),
        access_log: root.path().join("log"),
        host: Host::Thread,
        traffic: Default::default(),
    };
    Node::alone("router")
        .await?
        .run(|| tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(test(&places)))?
}

fn sockets(places: &Places) -> Vec<PathBuf> {
    fs::read_dir(&places.directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// The sockets of this process that a firewall admits.
fn marked_listeners() -> Vec<PathBuf> {
    let open = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten().map(|entry| entry.path());
    let is_marked = |file: fs::Metadata| file.file_type().is_socket() && file.uid() == ROUTER_USER;
    open.filter(|path| fs::metadata(path).is_ok_and(is_marked)).collect()
}

async fn visit() -> Result<String> {
    Wire::open(1, HTTP, get("a/path?secret", "")).await?.message().await
}

#[tokio::test]
async fn a_router_waits_for_its_port_is_started_again_and_stops() -> Result<()> {
    in_namespace(async |places| {
        let (task, other_program) = (mirror("web").await?.0, std::net::TcpListener::bind(HTTP)?);
        let mut daemon = TestDaemon::start(places);
        has(&daemon.route(1, task).await?.problem.context("no problem")?, "port 80 is in use");
        drop(other_program);
        daemon.reports(|status| status.problem.is_none()).await?;
        let mut client = Wire::open(1, HTTP, get("a/path?secret", "")).await?;
        has(&client.message().await?, "web: ");
        until("a line in the log", || fs::read(&places.access_log).is_ok_and(|log| log.ends_with(b"\n"))).await;
        has(&fs::read_to_string(&places.access_log)?, r#""host":"a","path":"/path","status":200|!secret"#);

        // This ends the router.
        fs::remove_dir_all(&places.directory)?;
        client.rest().await?;
        has(&visit().await?, "web: ");

        daemon.wanted.send(Wanted::Stopped { generation: 2 })?;
        daemon.reports(|status| status.applied == 2).await?;
        assert!(visit().await.is_err());
        daemon.route(3, task).await?;
        has(&visit().await?, "web: ");
        drop(daemon);
        stop(places).await?;
        assert!(visit().await.is_err() && !places.directory.exists());
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_router_outlives_its_daemon_and_is_replaced_without_a_failed_request() -> Result<()> {
    in_namespace(async |places| {
        let (slow, old, new) = (ManualTask::new().await?, mirror("old").await?.0, mirror("new").await?.0);
        TestDaemon::start(places).route(1, slow.address).await?;
        let (first, mut waiting) = (sockets(places), Wire::open(1, HTTP, get("a", "")).await?);
        let mut served = slow.answer("").await?;
        // The sockets of an older version belong to root.
        let marked = marked_listeners();
        assert!(!marked.is_empty());
        marked.iter().try_for_each(|listener| chown(listener, Some(0), None))?;
        TestDaemon::start(places).route(2, old).await?;
        assert!(!marked_listeners().is_empty());
        assert_eq!(sockets(places), first);
        let mut kept = Wire::open(1, HTTP, get("a", "")).await?;
        has(&kept.message().await?, "old: |!close");

        let name = first[0].file_name().context("no name")?.to_string_lossy();
        fs::rename(&first[0], places.directory.join(name.replacen('_', "_another-binary", 1)))?;
        let mut daemon = TestDaemon::start(places);
        let status = daemon.status.clone();
        let load = async {
            while status.borrow().applied < 3 {
                has(&visit().await?, "1.1 200");
            }
            Ok(())
        };
        tokio::try_join!(load, daemon.route(3, old))?;
        assert_eq!(sockets(places).len(), 2);

        // A later daemon also finds the replaced router.
        daemon = TestDaemon::start(places);
        assert_eq!(daemon.route(4, new).await?.busy, [slow.address.to_string()].into());
        kept.send(get("a", "")).await?;
        has(&kept.rest().await?, "new: |connection: close");
        served.send(OK).await?;
        has(&waiting.rest().await?, "1.1 200");
        drop((kept, waiting));
        daemon.reports(|status| status.busy.is_empty()).await?;
        until("the replaced router has ended", || sockets(places).len() == 1).await;
        has(&visit().await?, "new: ");
        drop(daemon);
        Ok(stop(places).await?)
    })
    .await
}
