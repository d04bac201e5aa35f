//! Changes of membership: demotes, promotes and removes nodes, and lets them join again.

use anyhow::{Context, Result, ensure};

use crate::faults::{Injector, retry};

impl Injector<'_> {
    /// Runs `skep` on any manager except one.
    fn on_manager(&self, except: &str, args: &[&str]) -> Result<String> {
        // Managers come first in the list, and their errors are more useful than "not a manager".
        let mut failed = None;
        for node in self.lab.nodes().iter().filter(|node| *node != except) {
            match self.lab.skep_ok(node, args) {
                Ok(text) => return Ok(text),
                Err(error) => drop(failed.get_or_insert(error)),
            }
        }
        Err(failed.context("there is no other node")?)
    }

    pub(crate) fn set_role(&self, node: &str, manager: bool) -> Result<()> {
        let id = self.own_id(node)?;
        self.on_manager(node, &["node", if manager { "promote" } else { "demote" }, &id]).map(drop)
    }

    /// Waits until exactly the original managers vote. A change of role takes effect later than its command returns,
    /// and a forced leave of one of two voters loses the quorum for good.
    pub(crate) fn wait_for_group(&self) -> Result<()> {
        let begun = self.begun.elapsed();
        retry(|| {
            let list = self.on_manager("", &["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"])?;
            let members = list.lines().filter_map(|line| line.trim().split_once(' '));
            ensure!(members.map(|(node, _)| node).eq(self.managers), "the managers are not the original ones: {list}");
            Ok(())
        })?;
        let waited = self.begun.elapsed() - begun;
        println!("{:7.2} s  the original managers vote after {:.1} s", begun.as_secs_f64(), waited.as_secs_f64());
        Ok(())
    }

    /// Lets a node leave the swarm, and removes it from the list of nodes.
    pub(crate) fn remove(&self, node: &str) -> Result<()> {
        let id = self.own_id(node)?;
        self.lab.skep_ok(node, &["swarm", "leave", "--force"])?;
        self.on_manager(node, &["node", "rm", "--force", &id]).map(drop)
    }

    /// Lets a node join again in its original role, and removes its earlier entries from the list of nodes.
    pub(crate) fn rejoin(&self, node: &str) -> Result<()> {
        let state = self.lab.skep_ok(node, &["info", "--format", "{{.Swarm.LocalNodeState}}"])?;
        ensure!(state.trim() != "pending", "{node} is still joining");
        if state.trim() != "active" {
            self.remove_old_entries(node, "")?;
            let role = if self.managers.iter().any(|manager| manager == node) { "manager" } else { "worker" };
            let (token, manager) = self
                .lab
                .nodes()
                .into_iter()
                .filter(|other| other != node)
                .find_map(|other| {
                    Some((self.lab.skep_ok(&other, &["swarm", "join-token", "--quiet", role]).ok()?, other))
                })
                .context("no manager gives a token")?;
            let (own, to) = (self.lab.address(node)?, format!("{}:2377", self.lab.address(&manager)?));
            self.lab.skep_ok(node, &["swarm", "join", "--advertise-addr", &own, "--token", token.trim(), &to])?;
        }
        self.remove_old_entries(node, &self.own_id(node)?)
    }

    /// Removes a node's earlier entries from the list of nodes. A manager that left without a quorum is still a member
    /// with its address.
    fn remove_old_entries(&self, node: &str, id: &str) -> Result<()> {
        let list = self.on_manager(node, &["node", "ls", "--format", "{{.ID}} {{.Hostname}}"])?;
        let former =
            list.lines().filter_map(|line| line.split_once(' ')).filter(|(other, name)| *name == node && *other != id);
        former.into_iter().try_for_each(|(former, _)| {
            // Fails for a worker, which doesn't need to be demoted.
            let _ = self.on_manager(node, &["node", "demote", former]);
            self.on_manager(node, &["node", "rm", "--force", former]).map(drop)
        })
    }

    fn own_id(&self, node: &str) -> Result<String> {
        let id = self.lab.skep_ok(node, &["info", "--format", "{{.Swarm.NodeID}}"])?.trim().to_owned();
        ensure!(!id.is_empty(), "{node} is in no swarm");
        Ok(id)
    }
}
