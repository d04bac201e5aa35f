//! The steps of a round for the DNS resolver and for the proxy for IPv6 clients.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_net_plan::{NameTable, NamespaceId, Scope, may_forward_dns};

use super::Reconciler;
use crate::apply::Failure;
use crate::error::{Error, Result};

impl Reconciler {
    /// Makes the resolver answer in every attached sandbox.
    pub(super) async fn resolve(&mut self, names: NameTable) -> Vec<Failure> {
        let wanted = self.desired.attachments.iter().filter_map(|(id, sandbox)| {
            let netns = self.open_namespaces.get(&NamespaceId::Sandbox(id.clone()))?;
            let mut scope = Scope::of(sandbox, &self.desired.resolvers);
            scope.servers.retain(|server| may_forward_dns(&self.desired, id, *server));
            Some((id.clone(), netns.namespace.clone(), scope))
        });
        let wanted: Vec<_> = wanted.collect();
        let failure = |id: String, error| Failure::of(NamespaceId::Sandbox(id), error);
        match self.resolver.resolve(names, wanted).await {
            Ok(failed) => failed.into_iter().map(|(id, error)| failure(id, Error::Dns(Arc::new(error)))).collect(),
            // The failure belongs to the sandboxes, so that it does not delay the acknowledgement of balancers.
            Err(error) => {
                let error = Arc::new(error);
                self.desired.attachments.keys().map(|id| failure(id.clone(), Error::Dns(error.clone()))).collect()
            }
        }
    }

    /// Makes the proxy listen on the published ports. After a failure, IPv4 works, and a later round tries again.
    pub(super) async fn forward(&mut self) {
        self.status.proxies = self.proxy.forward(&self.desired.proxies).await.unwrap_or_else(|error| {
            tracing::error!(error = %Error::Proxy(error), "step failed");
            BTreeSet::new()
        });
    }

    /// Ends the resolver and the proxy.
    pub(crate) async fn stop_processes(&mut self) -> Result<()> {
        let resolver = self.resolver.teardown().await.map_err(|error| Error::Dns(Arc::new(error)));
        resolver.and(self.proxy.teardown().await.map_err(Error::Proxy))
    }
}
