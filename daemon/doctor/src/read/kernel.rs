//! Tries the kernel's features in a new network namespace, which is removed with everything in it. A name in a list of
//! modules would not show whether the kernel can load the module.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use skep_net_kernel::link::{Bridge, Handle, VethEnd, Vxlan};
use skep_net_kernel::nft::{
    Batch, Chain, ChainType, CtKey, Expr, Family, Hook, Numgen, Reg, Rule, Socket, TableId, Verdict, ct_state,
};
use skep_net_kernel::ns::Namespace;

use crate::machine::{Feature, Kernel};

type Missing = BTreeMap<Feature, String>;

pub(super) fn read(is_root: bool) -> Kernel {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    Kernel { release, missing: is_root.then(missing) }
}

fn missing() -> Missing {
    let mut missing = Missing::new();
    if !Path::new("/proc/sys/kernel/seccomp/actions_avail").exists() {
        missing.insert(Feature::Seccomp, "not in this kernel".to_owned());
    }
    if let Err(error) = std::fs::File::options().read(true).write(true).open("/dev/net/tun") {
        missing.insert(Feature::Tun, format!("/dev/net/tun: {error}"));
    }
    match Namespace::create_unnamed() {
        Ok(namespace) => {
            // A thread of its own: the caller may run in an async runtime.
            let links = std::thread::scope(|scope| scope.spawn(|| links(&namespace)).join());
            missing.extend(links.unwrap_or_default());
            missing.extend(filters(&namespace));
        }
        Err(error) => drop(missing.insert(Feature::Namespaces, error.to_string())),
    }
    missing
}

fn links(namespace: &Namespace) -> Missing {
    let mut missing = Missing::new();
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let (Ok(runtime), Ok(handle)) = (runtime, Handle::open(namespace)) else { return missing };
    runtime.block_on(async {
        let bridge = Bridge { name: "bridge", ..Bridge::default() };
        let [one, other] = ["one", "other"].map(|name| VethEnd { name, ..VethEnd::default() });
        let vxlan = Vxlan {
            name: "vxlan",
            vni: 1,
            port: 4789,
            local: IpAddr::V4(Ipv4Addr::LOCALHOST),
            learning: false,
            fragments: true,
            mac: None,
            mtu: None,
            namespace: None,
        };
        for (feature, result) in [
            (Feature::Bridge, handle.add_bridge(&bridge).await),
            (Feature::Veth, handle.add_veth(&one, &other).await),
            (Feature::Vxlan, handle.add_vxlan(&vxlan).await),
            (Feature::WireGuard, handle.add_wireguard("wireguard", namespace).await),
        ] {
            missing.extend(result.err().map(|error| (feature, error.to_string())));
        }
    });
    missing
}

fn filters(namespace: &Namespace) -> Missing {
    let mut socket = match Socket::open(namespace) {
        Ok(socket) => socket,
        Err(error) => return Missing::from([(Feature::Nftables, error.to_string())]),
    };
    let base = |kind, hook| Chain::base(kind, hook, 0, Vec::new());
    let new_connections = Rule::new().ct_bits(CtKey::State, ct_state::NEW).verdict(Verdict::Accept);
    let balance = Expr::Numgen { to: Reg(0), kind: Numgen::Incremental, modulus: 2, offset: 0 };
    let egress = base(ChainType::Filter, Hook::Egress("lo".to_owned()));
    let frames = base(ChainType::Filter, Hook::Prerouting);
    let ingress = base(ChainType::Filter, Hook::Ingress("lo".to_owned()));
    let mut missing = Missing::new();
    for (feature, family, chain, rule) in [
        (Feature::Nftables, Family::Inet, base(ChainType::Filter, Hook::Input), Rule::new().verdict(Verdict::Accept)),
        (Feature::Nat, Family::Ip, base(ChainType::Nat, Hook::Postrouting), Rule::new().masquerade()),
        (Feature::ConnectionTracking, Family::Ip, base(ChainType::Filter, Hook::Forward), new_connections),
        (Feature::Numgen, Family::Ip, base(ChainType::Filter, Hook::Output), Rule::new().expr(balance)),
        (Feature::Ingress, Family::Netdev, ingress, Rule::new().verdict(Verdict::Accept)),
        (Feature::BridgeFilter, Family::Bridge, frames, Rule::new().verdict(Verdict::Accept)),
        (Feature::Egress, Family::Netdev, egress, Rule::new().verdict(Verdict::Accept)),
    ] {
        let table = TableId::new(family, format!("{feature:?}"));
        let mut batch = Batch::new();
        batch.add_table(&table).add_chain(&table, "probe", &chain).add_rule(&table, "probe", &rule);
        missing.extend(batch.commit(&mut socket).err().map(|error| (feature, error.to_string())));
    }
    if missing.contains_key(&Feature::Nftables) {
        // The other features depend on nftables, so they are not reported separately.
        missing.retain(|feature, _| *feature == Feature::Nftables);
    }
    missing
}
