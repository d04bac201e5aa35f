//! Sets up links, addresses and routes in one network namespace.

use std::io::ErrorKind;
use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use ipnet::Ipv4Net;
use rtnetlink::packet_route::link::LinkAttribute;
use rtnetlink::{LinkBridge, LinkUnspec, RouteMessageBuilder};
use skep_net_kernel::ns::Namespace;
use skep_net_kernel::rtnl::{self, Handle};

use crate::topology::{Interface, interface_name};

/// Blocks until the requests are answered, because the lab's commands are synchronous. `None` = the caller's namespace.
pub(crate) fn run<T>(namespace: Option<&Namespace>, requests: impl AsyncFnOnce(&Handle) -> Result<T>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(rtnl::connect(namespace, requests))
}

/// Gives the interfaces of a machine their MTUs and addresses, and adds its default route.
pub(crate) async fn configure(handle: &Handle, interfaces: &[Interface]) -> Result<()> {
    for (index, interface) in interfaces.iter().enumerate() {
        let name = interface_name(index);
        let settings = LinkUnspec::new_with_name(&name).mtu(interface.mtu).up().build();
        handle.link().set(settings).execute().await.with_context(|| format!("failed to set link {name} up"))?;
        add_address(handle, &name, interface.address).await?;
        if let Some(gateway) = interface.gateway {
            let link = rtnl::index(handle, &name).await?;
            let route = RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(gateway).output_interface(link);
            let route = if interface.address.contains(&gateway) { route } else { route.onlink() };
            handle.route().add(route.build()).execute().await.context("failed to add the default route")?;
        }
    }
    Ok(())
}

/// Creates a bridge, unless it exists. Returns its index.
pub(crate) async fn add_bridge(handle: &Handle, name: &str) -> Result<u32> {
    let bridge = LinkBridge::new(name).mcast_snooping(false).up().build();
    match handle.link().add(bridge).execute().await {
        Err(rtnetlink::Error::NetlinkError(error)) if error.to_io().kind() == ErrorKind::AlreadyExists => {}
        added => added.with_context(|| format!("failed to add bridge {name}"))?,
    }
    Ok(rtnl::index(handle, name).await?)
}

/// Makes a link a port of the bridge with this index.
pub(crate) async fn attach(handle: &Handle, link: &str, bridge: u32) -> Result<()> {
    let attached = handle.link().set(LinkUnspec::new_with_name(link).controller(bridge).build()).execute().await;
    attached.with_context(|| format!("failed to add link {link} to a bridge"))
}

pub(crate) async fn set_up(handle: &Handle, link: &str) -> Result<()> {
    let changed = handle.link().set(LinkUnspec::new_with_name(link).up().build()).execute().await;
    changed.with_context(|| format!("failed to set link {link} up"))
}

/// Makes a link send packets as they would be on a wire. Otherwise a veth pair passes on up to 64 KiB as one packet.
pub(crate) async fn disable_segmentation_offload(handle: &Handle, link: &str) -> Result<()> {
    let settings = LinkUnspec::new_with_name(link).append_attribute(LinkAttribute::GsoMaxSegs(1)).build();
    handle.link().set(settings).execute().await.with_context(|| format!("disable segmentation offload of link {link}"))
}

/// Adds an address, unless the link has it.
pub(crate) async fn add_address(handle: &Handle, link: &str, address: Ipv4Net) -> Result<()> {
    let index = rtnl::index(handle, link).await?;
    let request = handle.address().replace_ip(index, address.addr().into(), address.prefix_len());
    request.execute().await.with_context(|| format!("failed to add address {address} to link {link}"))
}
