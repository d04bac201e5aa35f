//! Receives the kernel's notifications about changes in the node's own namespace and the balancers.
//!
//! Containers' namespaces are not watched: only an administrator can change them from outside, and when a link of
//! theirs is removed, the kernel also reports its other end. Without notifications, scheduled resyncs find all changes.

use std::collections::{BTreeMap, BTreeSet};

use skep_net_kernel::watch::{Token, Watcher};
use skep_net_plan::NamespaceId;

use crate::apply::OpenNamespaces;

#[derive(Debug)]
pub(crate) struct Watches {
    watcher: Option<Watcher>,
    /// `None`: the namespace can't be watched.
    tokens: BTreeMap<NamespaceId, Option<Token>>,
}

impl Watches {
    pub(crate) fn new() -> Self {
        let watcher = Watcher::new();
        let watcher = watcher
            .inspect_err(
                |error| tracing::warn!(%error, "can't subscribe to kernel network events; using periodic checks"),
            )
            .ok();
        Self { watcher, tokens: BTreeMap::new() }
    }

    /// Watches all open namespaces, except those of containers and the tunnel.
    pub(crate) fn follow(&mut self, open_namespaces: &OpenNamespaces) {
        let Some(watcher) = &mut self.watcher else { return };
        for (namespace, netns) in open_namespaces {
            if matches!(namespace, NamespaceId::Sandbox(_) | NamespaceId::Tunnel) || self.tokens.contains_key(namespace)
            {
                continue;
            }
            // Without neighbour entries in the node's own namespace, because Skep doesn't manage them.
            let added = watcher.add(&netns.namespace, *namespace != NamespaceId::Host);
            let added = added.inspect_err(|error| {
                tracing::warn!(
                    namespace = %namespace, %error,
                    "failed to watch a network namespace for changes; polling instead"
                )
            });
            self.tokens.insert(namespace.clone(), added.ok());
        }
    }

    /// Stops watching a namespace that was closed.
    pub(crate) fn forget(&mut self, namespace: &NamespaceId) {
        if let (Some(Some(token)), Some(watcher)) = (self.tokens.remove(namespace), &mut self.watcher) {
            watcher.remove(token);
        }
    }

    /// Waits until [`Watches::collect`] may return something.
    pub(crate) async fn notified(&self) {
        let failed = match &self.watcher {
            Some(watcher) => watcher.changed().await.is_err(),
            None => true,
        };
        if failed {
            std::future::pending::<()>().await;
        }
    }

    /// The namespaces in which something was removed or changed since the last call.
    pub(crate) fn collect(&mut self) -> BTreeSet<NamespaceId> {
        let notified = self.watcher.as_mut().map(Watcher::collect).unwrap_or_default();
        let of = |token: &Token| {
            self.tokens.iter().find(|(_, watched)| watched.as_ref() == Some(token)).map(|(path, _)| path.clone())
        };
        notified.iter().filter_map(of).collect()
    }
}
