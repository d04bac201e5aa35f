//! A running tunnel: gives WireGuard its peers, and probes their paths.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use skep_net_kernel::echo::{self, EchoSocket};
use skep_net_kernel::ns::Namespace;
use skep_net_paths::probes::{Echo, Probes};
use skep_net_paths::routes::{self, Changes, PeerChange, Routes};
use skep_net_paths::{Nat, probe_address};

use crate::device::{self, Device};
use crate::endpoints::{Endpoints, StoredEndpoints};
use crate::kernel::Kernel;
use crate::settings::{Own, Settings};

/// File names of the namespace and of the learned endpoints in the tunnel's directory.
pub(crate) const NAMESPACE: &str = "ns";
pub(crate) const ENDPOINTS: &str = "endpoints";

/// The implementation that forwards the packets.
enum Backend {
    Kernel(Kernel),
    /// Threads of this process.
    Process(Arc<Device>),
}

impl Backend {
    async fn start(namespace: &Namespace, own: &Own) -> Result<Self> {
        match Kernel::start(namespace, own).await {
            Ok(kernel) => Ok(Self::Kernel(kernel)),
            // `device` works with every kernel, so the reason is not needed.
            Err(_) => device::start(namespace, own).await.map(Self::Process),
        }
    }

    async fn apply(&self, changes: &Changes) -> Result<()> {
        match self {
            Self::Kernel(kernel) => kernel.apply(changes).await,
            Self::Process(device) => {
                device.apply(changes);
                Ok(())
            }
        }
    }

    async fn endpoints(&self) -> Result<Endpoints> {
        match self {
            Self::Kernel(kernel) => kernel.endpoints().await,
            Self::Process(device) => Ok(device.endpoints()),
        }
    }
}

pub(crate) struct Tunnel {
    /// The last settings that were applied.
    settings: Settings,
    routes: Routes,
    namespace: Namespace,
    backend: Backend,
    probes: Probes,
    /// `None`: the data path is plain.
    echoes: Option<EchoSocket>,
    endpoints: StoredEndpoints,
}

impl Tunnel {
    /// Starts with these settings, and with the endpoints that an earlier process has learned.
    pub(crate) async fn start(directory: &Path, settings: Settings) -> Result<Self> {
        let (own, namespace) = (settings.own, Namespace::open(&directory.join(NAMESPACE))?);
        let backend = Backend::start(&namespace, &own).await?;
        let echoes = probe_address(own.address).map(|address| EchoSocket::open(&namespace, address)).transpose()?;
        let endpoints = StoredEndpoints::load(directory.join(ENDPOINTS));
        let routes = routes::routes(&settings.peers, settings.own.port);
        let mut learned = routes.clone();
        for (key, route) in &mut learned {
            route.endpoint = endpoints.get(key).or(route.endpoint);
        }
        backend.apply(&routes::changes(&Routes::new(), &learned)).await?;
        set_forwarding(&namespace, settings.is_relay)?;
        let mut probes = Probes::default();
        probes.set_peers(&settings.peers);
        Ok(Self { settings, routes, namespace, backend, probes, echoes, endpoints })
    }

    pub(crate) fn own(&self) -> &Own {
        &self.settings.own
    }

    /// Applies settings with the same [`Own`]. The sessions with unchanged peers are not interrupted.
    pub(crate) async fn set(&mut self, settings: Settings) -> Result<()> {
        let routes = routes::routes(&settings.peers, settings.own.port);
        self.backend.apply(&routes::changes(&self.routes, &routes)).await?;
        if settings.is_relay != self.settings.is_relay {
            set_forwarding(&self.namespace, settings.is_relay)?;
        }
        self.probes.set_peers(&settings.peers);
        (self.settings, self.routes) = (settings, routes);
        Ok(())
    }

    /// The tunnel addresses of the peers without a working direct path.
    pub(crate) fn blocked(&self) -> BTreeSet<IpAddr> {
        self.probes.blocked()
    }

    /// Call once a second. Errors are ignored: what has failed is still due in a later round.
    pub(crate) async fn round(&mut self) {
        if let Backend::Process(device) = &self.backend {
            device.update_timers();
        }
        let Some(echoes) = &self.echoes else { return };
        let received: Vec<Echo> = echoes.received().into_iter().map(as_probe).collect();
        let round = self.probes.next_round(&received);
        let renew = |key| Some((key, PeerChange::Create(self.routes.get(&key)?.clone())));
        let _ = self.backend.apply(&round.renew.into_iter().filter_map(renew).collect()).await;
        round.probe.into_iter().for_each(|address| echoes.send(address));
        if self.settings.peers.iter().any(|peer| peer.nat != Nat::Neither)
            && let Ok(endpoints) = self.backend.endpoints().await
        {
            self.endpoints.store(endpoints);
        }
    }

    /// Removes the link of the kernel's WireGuard, which would keep the port until its namespace is gone.
    pub(crate) async fn stop(&self) -> Result<()> {
        match &self.backend {
            Backend::Kernel(kernel) => kernel.remove().await,
            Backend::Process(_) => Ok(()),
        }
    }
}

fn as_probe(echo: echo::Echo) -> Echo {
    match echo {
        echo::Echo::Request(source) => Echo::Request(source),
        echo::Echo::Reply(source) => Echo::Reply(source),
    }
}

/// A relay sends packets back through the link on which they came, which would otherwise cause ICMP redirects.
fn set_forwarding(namespace: &Namespace, is_relay: bool) -> Result<()> {
    Ok(namespace.set_sysctls(&[
        ("net/ipv4/conf/all/send_redirects", "0"),
        (&format!("net/ipv4/conf/{}/send_redirects", device::LINK), "0"),
        ("net/ipv4/ip_forward", if is_relay { "1" } else { "0" }),
    ])?)
}
