//! Changes fields of a node.

use std::sync::Arc;

use skep_proto::v1::{Availability, NodeChange, ObjectKind, Refusal};

use super::put::change;
use super::{CommandContext, not_found};
use crate::change::{Change, Value};
use crate::index::node_addresses;
use crate::tables::{Owner, State};

impl State {
    pub(super) fn change_node(&mut self, now: CommandContext, wanted: &NodeChange) -> Result<Option<Change>, Refusal> {
        let old = self.node(wanted.id()).ok_or_else(|| not_found(ObjectKind::Node, &wanted.id))?;
        let mut new = old.as_ref().clone();
        if let Some(status) = &wanted.status {
            new.status = Some(status.clone());
        }
        if let Some(description) = &wanted.description {
            new.description = Some(description.clone());
        }
        new.attachments.retain(|attachment| !wanted.detach_network_ids.contains(&attachment.network_id));
        for attachment in &wanted.attachments {
            // A node has one address on a network.
            new.attachments.retain(|other| other.network_id != attachment.network_id);
            new.attachments.push(attachment.clone());
        }
        new.attachments.sort_by(|a, b| a.network_id.cmp(&b.network_id));
        if let Some(role) = wanted.certificate_role {
            new.certificate_role = role;
        }
        new.tunnel_number = wanted.tunnel_number.unwrap_or(old.tunnel_number);
        new.reachability = wanted.reachability.unwrap_or(old.reachability);
        new.relays.extend(wanted.relays.clone());
        new.relays.retain(|_, relay| !relay.is_empty());
        if wanted.clear_manager {
            new.manager = None;
        }
        if let Some(manager) = &wanted.manager {
            new.manager = Some(manager.clone());
        }
        if wanted.drain {
            let spec = new.spec.get_or_insert_default();
            spec.set_availability(Availability::Drain);
            spec.drain_start_first = wanted.drain_start_first;
        }
        if new == *old {
            return Ok(None);
        }
        let owner = Owner::Node(wanted.id().to_owned());
        self.check_addresses(ObjectKind::Node, &wanted.id, node_addresses(&new), &owner)?;
        new.meta = now.meta(old.meta.as_ref());
        if let Some(meta) = new.meta.as_mut().filter(|_| wanted.drain) {
            // An update that a client has prepared before must not undo the drain.
            meta.spec_index = meta.version;
        }
        let new = Arc::new(new);
        self.insert_node(Arc::clone(&new));
        Ok(Some(change(ObjectKind::Node, &wanted.id, Some(Value::Node(old)), Value::Node(new))))
    }
}
