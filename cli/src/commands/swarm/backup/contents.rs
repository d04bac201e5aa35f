//! Checks and describes the state in a backup. That needs the code of the managers, which only Skep for Linux has.

use anyhow::Result;

use crate::binary::Binary;

/// What a backup contains, without secrets.
pub(super) struct BackupSummary {
    /// `3 nodes and 1 service`.
    pub(super) counts: String,
    /// The names of its objects.
    pub(super) lines: Vec<String>,
}

/// Fails if the backup is damaged. `None`: the CLI can't read backups.
#[cfg(target_os = "linux")]
pub(super) fn read(binary: &dyn Binary, backup: &[u8]) -> Result<Option<BackupSummary>> {
    use crate::binary::BackupContents;
    use crate::ui::human::count;

    let BackupContents { created, created_by, version, swarm, nodes, services, networks, secrets, configs } =
        binary.read_backup(backup)?;
    let counts = format!("{} and {}", count(nodes.len() as u64, "node"), count(services.len() as u64, "service"));
    let mut lines = vec![
        "The backup is complete.".to_owned(),
        format!("Created:  {created} by {created_by}, Skep {version}"),
        format!("Swarm:    {swarm}"),
    ];
    let lists =
        [("Nodes", nodes), ("Services", services), ("Networks", networks), ("Secrets", secrets), ("Configs", configs)];
    for (kind, names) in lists {
        let names = if names.is_empty() { "-".to_owned() } else { names.join(", ") };
        lines.push(format!("{:<9} {names}", format!("{kind}:")));
    }
    Ok(Some(BackupSummary { counts, lines }))
}

#[cfg(not(target_os = "linux"))]
pub(super) fn read(_: &dyn Binary, _: &[u8]) -> Result<Option<BackupSummary>> {
    Ok(None)
}
