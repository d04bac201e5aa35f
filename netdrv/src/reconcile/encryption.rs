//! The steps of a round for the encrypted tunnel.

use skep_net_plan::NamespaceId;

use super::Reconciler;
use crate::apply::Failure;
use crate::error::Result;
use crate::pins;
use crate::tunnel::settings;

impl Reconciler {
    /// Opens the namespace that sends the VXLAN packets of encrypted networks, or removes it if it is not needed.
    pub(super) async fn open_tunnel(&mut self) -> Result<()> {
        let wanted = self.desired.needs_tunnel();
        // Without encryption settings, encrypted networks were removed from the desired state.
        let Some(tunnel) = &mut self.tunnel else { return Ok(()) };
        let open = self.open_namespaces.contains_key(&NamespaceId::Tunnel);
        if wanted && !open {
            let opened = pins::open_or_create(tunnel.pin.clone()).await?;
            tunnel.namespace.send_replace(Some(opened.netns.namespace.clone()));
            self.open_namespaces.insert(NamespaceId::Tunnel, opened.netns);
        } else if !wanted && (open || tunnel.pin.exists()) {
            tunnel.namespace.send_replace(None);
            tunnel.stop().await;
            self.cached.remove(&NamespaceId::Tunnel);
            pins::remove(tunnel.pin.clone(), self.open_namespaces.remove(&NamespaceId::Tunnel)).await?;
        }
        Ok(())
    }

    /// Sends the settings to the tunnel's process, and starts the process if it doesn't run.
    pub(super) async fn configure_tunnel(&mut self, mtu: u32) -> Option<Failure> {
        let tunnel = self.tunnel.as_mut().filter(|_| self.open_namespaces.contains_key(&NamespaceId::Tunnel))?;
        let error = tunnel.set(settings(&self.desired, tunnel.key, mtu)).await.err()?;
        Some(Failure::of(NamespaceId::Tunnel, error))
    }
}
