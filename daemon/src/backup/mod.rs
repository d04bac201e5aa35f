//! Makes and reads the backups of a swarm. `node/restore_plan.rs` decides what is restored from one.

pub(crate) mod coordinator;
mod recovery;
pub(crate) mod requests;
mod rounds;

use skep_manager::backup::Backup;

pub use skep_manager::backup::Header;

/// The objects in a backup, by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contents {
    /// When and with which version the backup was made.
    pub header: Header,
    /// The id of the swarm.
    pub swarm: String,
    /// Its managers need the unlock key after a restart.
    pub autolock: bool,
    /// Host names.
    pub nodes: Vec<String>,
    /// Names of services.
    pub services: Vec<String>,
    /// Names of networks.
    pub networks: Vec<String>,
    /// Names of secrets.
    pub secrets: Vec<String>,
    /// Names of configs.
    pub configs: Vec<String>,
}

/// Checks the response of `POST /swarm/backup` completely, without a daemon.
///
/// # Errors
/// The backup is damaged, or a newer version of Skep made it.
pub fn read(backup: &[u8]) -> Result<Contents, skep_manager::backup::ReadError> {
    let Backup { header, state, .. } = Backup::decode(backup, crate::VERSION)?;
    let sorted = |names: &mut dyn Iterator<Item = String>| {
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        names
    };
    Ok(Contents {
        header,
        swarm: state.cluster().map(|cluster| cluster.id.clone()).unwrap_or_default(),
        autolock: state.cluster().is_some_and(|cluster| !cluster.unlock_key.is_empty()),
        nodes: sorted(&mut state.nodes().map(|node| node.description().hostname.clone())),
        services: sorted(
            &mut state
                .services()
                .filter(|service| service.attached_node().is_none())
                .map(|service| service.name().to_owned()),
        ),
        networks: sorted(&mut state.networks().map(|network| network.name().to_owned())),
        secrets: sorted(&mut state.secrets().map(|secret| secret.name().to_owned())),
        configs: sorted(&mut state.configs().map(|config| config.name().to_owned())),
    })
}
