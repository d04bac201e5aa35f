//! Reads `skep node paths`.

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use skep_tests::{Cluster, eventually};

use super::skep;

/// How the traffic of one node reaches another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Path {
    Direct,
    /// With the host name of the relay.
    Relayed(String),
    Broken,
}

/// The path between two nodes, according to the manager `asked`. Fails unless both directions have the same.
pub(crate) fn path(cluster: &Cluster, asked: &str, [one, other]: [&str; 2]) -> Result<Path> {
    let listed = skep(cluster, asked, "node paths --format json")?;
    let rows = listed.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    let direction = |from: &str, to: &str| {
        let row = rows.iter().find(|row| row["From"] == from && row["To"] == to);
        parse(row.with_context(|| format!("no path from {from} to {to} in {listed}"))?)
    };
    let (there, back) = (direction(one, other)?, direction(other, one)?);
    ensure!(there == back, "the path from {one} to {other} is {there:?}, and the way back {back:?}");
    Ok(there)
}

fn parse(row: &Value) -> Result<Path> {
    match (row["Path"].as_str(), row["Relay"].as_str()) {
        (Some("direct"), Some("")) => Ok(Path::Direct),
        (Some("relayed"), Some(relay)) => Ok(Path::Relayed(relay.to_owned())),
        (Some("broken"), _) => Ok(Path::Broken),
        _ => bail!("unknown path: {row}"),
    }
}

pub(crate) fn require_path(cluster: &Cluster, asked: &str, pair: [&str; 2], expected: &Path) -> Result<()> {
    let found = path(cluster, asked, pair)?;
    ensure!(found == *expected, "the path between {pair:?} is {found:?}, not {expected:?}");
    Ok(())
}

pub(super) fn wait_for_path(cluster: &Cluster, asked: &str, pair: [&str; 2], expected: &Path) -> Result<()> {
    eventually("the path", || require_path(cluster, asked, pair, expected))
}

/// Waits until a manager relays between two nodes, and returns its name.
pub(super) fn wait_for_relay(cluster: &Cluster, asked: &str, pair: [&str; 2]) -> Result<String> {
    eventually("a relay", || match path(cluster, asked, pair)? {
        Path::Relayed(relay) => Ok(relay),
        other => bail!("the path between {pair:?} is {other:?}"),
    })
}
