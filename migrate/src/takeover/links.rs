//! Removes the network interfaces, namespaces and mounts of a stopped engine.

use std::io;
use std::path::{Path, PathBuf};

use procfs::process::Process;
use rustix::mount::{UnmountFlags, unmount};
use skep_net_kernel::link::{Handle, Kind, absent_is_fine};
use skep_net_kernel::ns;

use crate::engine::{Engine, Network};
use crate::{Error, Result};

/// Removes the bridges of `networks` with the links of their containers, the namespaces of overlay networks, and the
/// mounts of containers. `runtime_dir`: usually `/run/docker`. Returns the names of the removed bridges.
///
/// # Errors
/// The kernel refuses a removal.
pub async fn remove_links(engine: &Engine, networks: &[Network], runtime_dir: &Path) -> Result<Vec<String>> {
    let failed = |error: &dyn std::fmt::Display| {
        Error::Unsupported(format!("failed to remove one of Docker's network interfaces: {error}"))
    };
    let kernel = Handle::here().map_err(|error| failed(&error))?;
    let bridges: Vec<String> =
        networks.iter().filter(|network| network.driver == "bridge").map(Network::bridge).collect();
    let links = kernel.links().await.map_err(|error| failed(&error))?;
    let mut removed = Vec::new();
    for bridge in links.iter().filter(|link| link.kind == Kind::Bridge && bridges.contains(&link.name)) {
        for port in links.iter().filter(|link| link.master == Some(bridge.index) && link.kind == Kind::Veth) {
            absent_is_fine(kernel.delete_link(port.index).await).map_err(|error| failed(&error))?;
        }
        absent_is_fine(kernel.delete_link(bridge.index).await).map_err(|error| failed(&error))?;
        removed.push(bridge.name.clone());
    }
    let namespaces = runtime_dir.join("netns");
    for name in ns::list(&namespaces).map_err(|error| failed(&error))? {
        ns::delete(&namespaces.join(name)).map_err(|error| failed(&error))?;
    }
    for path in mounts(engine.root())? {
        match unmount(&path, UnmountFlags::DETACH) {
            Ok(()) | Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => {}
            Err(error) => return Err(Error::io("unmount", &path)(error.into())),
        }
    }
    Ok(removed)
}

/// The mounts of containers, the deepest first.
fn mounts(root: &Path) -> Result<Vec<PathBuf>> {
    let mounts = Process::myself().and_then(|process| process.mountinfo()).map_err(io::Error::other);
    let mounts = mounts.map_err(Error::io("read", Path::new("/proc/self/mountinfo")))?;
    let mounts = mounts.into_iter().map(|mount| mount.mount_point);
    // `rootfs` is used with containerd's image store.
    let of_containers = [root.join("overlay2"), root.join("rootfs"), root.join("containers")];
    let mut mounts: Vec<PathBuf> =
        mounts.filter(|path| of_containers.iter().any(|above| path.starts_with(above))).collect();
    mounts.sort_unstable_by(|a, b| b.cmp(a));
    Ok(mounts)
}
