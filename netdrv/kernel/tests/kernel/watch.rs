//! Tests of notifications.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result};
use skep_net_kernel::link::{Fdb, FdbTarget, Handle, IpNet, Mac, Neighbour, Route};
use skep_net_kernel::nft::{self, Batch, Family, TableId};
use skep_net_kernel::watch::{Token, Watcher};

/// Waits for notifications and returns their namespaces.
async fn notified(watcher: &mut Watcher) -> Result<Vec<Token>> {
    let wait = tokio::time::timeout(Duration::from_secs(5), watcher.changed());
    wait.await.context("no notification within 5 s")??;
    Ok(watcher.collect())
}

#[tokio::test]
async fn removals_are_reported_and_additions_are_not() -> Result<()> {
    let (left, right) = crate::pair().await?;
    let mut watcher = Watcher::new()?;
    let (a, b) = (watcher.add(&left, true)?, watcher.add(&right, false)?);
    let handle = Handle::open(&left)?;
    let device = handle.index("a").await?;
    let address = IpNet::new_assert(Ipv4Addr::new(10, 6, 0, 1).into(), 16);
    let neighbour = Neighbour { device, address: Ipv4Addr::new(10, 6, 0, 9).into(), mac: Mac([2, 0, 0, 0, 0, 9]) };
    let route = Route { device: Some(device), ..Route::to(IpNet::new_assert([10, 7, 0, 0].into(), 16)) };
    handle.add_address(device, address).await?;
    handle.replace_neighbour(&neighbour).await?;
    handle.replace_route(&route).await?;
    assert_eq!(watcher.collect(), []);

    handle.delete_route(&route).await?;
    assert_eq!(notified(&mut watcher).await?, [a]);
    handle.delete_neighbour(device, neighbour.address).await?;
    assert_eq!(notified(&mut watcher).await?, [a]);
    handle.delete_address(device, address).await?;
    assert_eq!(notified(&mut watcher).await?, [a]);
    assert_eq!(watcher.collect(), [], "each change is reported once");

    // Neighbours are not watched in this namespace.
    let other = Handle::open(&right)?;
    let entry = Fdb { device: other.index("b").await?, mac: neighbour.mac, target: FdbTarget::Bridge };
    let there = Neighbour { device: entry.device, ..neighbour };
    other.replace_neighbour(&there).await?;
    other.delete_neighbour(there.device, there.address).await?;
    assert_eq!(watcher.collect(), []);
    other.set_down(entry.device).await?;
    assert_eq!(notified(&mut watcher).await?, [b]);
    handle.delete_link(device).await?;
    assert_eq!(notified(&mut watcher).await?, [a, b], "removing one end of a veth pair removes the other");
    watcher.remove(b);
    Batch::new().add_table(&TableId::new(Family::Ip, "x")).commit(&mut nft::Socket::open(&right)?)?;
    assert_eq!(watcher.collect(), [], "the namespace is not watched any more");
    Ok(())
}

#[tokio::test]
async fn ruleset_changes_and_dropped_notifications_are_reported() -> Result<()> {
    let (left, right) = crate::pair().await?;
    let mut watcher = Watcher::new()?;
    let (a, b) = (watcher.add(&left, true)?, watcher.add(&right, true)?);
    let (mut here, mut there) = (nft::Socket::open(&left)?, nft::Socket::open(&right)?);
    let table = TableId::new(Family::Ip, "x");
    Batch::new().add_table(&table).commit(&mut there)?;
    assert_eq!(notified(&mut watcher).await?, [b]);
    // More notifications than the receive buffer can hold.
    for _ in 0..2000 {
        Batch::new().remove_table(&table).commit(&mut here)?;
    }
    assert_eq!(notified(&mut watcher).await?, [a]);
    assert_eq!(watcher.collect(), []);
    Batch::new().add_table(&table).commit(&mut here)?;
    assert_eq!(notified(&mut watcher).await?, [a], "later changes are still reported");
    Ok(())
}
