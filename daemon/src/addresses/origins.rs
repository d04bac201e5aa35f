//! Decides which addresses a member uses after its machine has got other ones, or after its settings have changed.
//! Pure.
//!
//! An address that the machine had follows its interface. An address that the machine never had is behind NAT, and only
//! the settings change it.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use skep_common::Hinted;

use super::{Addresses, Error, Interface, change};

/// Where the machine had the addresses of a member. `None`: it never had that address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Origins {
    listen: Option<AddressOrigin>,
    advertise: Option<AddressOrigin>,
    data_path: Option<AddressOrigin>,
    /// The daemon's settings when the addresses were chosen. `swarm init` and `swarm join` may override the settings,
    /// so only a change of them has an effect.
    settings: Option<AddressSettings>,
}

/// The settings `advertise-addr` and `data-path-addr`. Empty: not set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AddressSettings {
    pub(crate) advertise: String,
    pub(crate) data_path: String,
}

/// An address as it was chosen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct AddressOrigin {
    address: IpAddr,
    interface: String,
    /// The machine's other addresses at that time. They never replace this one: they were not chosen, and may be
    /// public.
    others: Vec<IpAddr>,
}

impl AddressOrigin {
    fn find(address: IpAddr, interfaces: &[Interface]) -> Option<Self> {
        let interface = interfaces.iter().find(|interface| interface.address == address)?.name.clone();
        let others = usable_like(address, interfaces).map(|other| other.address).filter(|other| *other != address);
        Some(Self { address, interface, others: others.collect() })
    }

    /// The address that replaces `current`. It stays unless there is exactly one successor.
    fn successor(&self, current: IpAddr, interfaces: &[Interface]) -> IpAddr {
        if has(interfaces, self.address) {
            return self.address;
        }
        // The only interface of a virtual machine may have another name on its new host.
        let is_renamed = self.others.is_empty() && interfaces.iter().all(|other| other.name != self.interface);
        let mut new = usable_like(self.address, interfaces)
            .filter(|new| (is_renamed || new.name == self.interface) && !self.others.contains(&new.address));
        match (new.next(), new.next()) {
            (Some(only), None) => only.address,
            _ => current,
        }
    }
}

impl Origins {
    /// The addresses that the member must use now. Records the origins that are not known yet.
    pub(crate) fn follow(&mut self, current: &Addresses, interfaces: &[Interface]) -> Addresses {
        let follow = |origin: &mut Option<AddressOrigin>, address: IpAddr| {
            *origin = origin.take().or_else(|| AddressOrigin::find(address, interfaces));
            origin.as_ref().map_or(address, |origin| origin.successor(address, interfaces))
        };
        let mut next = current.clone();
        next.listen.set_ip(follow(&mut self.listen, current.listen.ip()));
        next.advertise.set_ip(follow(&mut self.advertise, current.advertise.ip()));
        next.data_path = follow(&mut self.data_path, current.data_path);
        next
    }

    /// The addresses with the settings that have changed since the last call.
    ///
    /// # Errors
    /// A changed setting does not name a usable address. It then still counts as changed.
    pub(crate) fn apply_settings(
        &mut self,
        current: &Addresses,
        settings: &AddressSettings,
        interfaces: &[Interface],
    ) -> Result<Addresses, Error> {
        let before = self.settings.as_ref().unwrap_or(settings);
        let changed = |before: &str, now: &str| if before == now { String::new() } else { now.to_owned() };
        let advertise = changed(&before.advertise, &settings.advertise);
        let mut data_path = changed(&before.data_path, &settings.data_path);
        let mut next = current.clone();
        if !advertise.is_empty() || !data_path.is_empty() {
            if data_path.is_empty() && current.data_path != current.advertise.ip() {
                data_path = current.data_path.to_string();
            }
            next = change(current, "", &advertise, &data_path, interfaces)?;
            self.advertise.take_if(|_| !advertise.is_empty());
            self.data_path.take_if(|_| next.data_path != current.data_path);
        }
        self.settings = Some(settings.clone());
        Ok(next)
    }

    /// The addresses in use that the machine has or had.
    pub(crate) fn local(&self, current: &Addresses) -> impl Iterator<Item = IpAddr> {
        let all = [
            (&self.advertise, current.advertise.ip()),
            (&self.data_path, current.data_path),
            (&self.listen, current.listen.ip()),
        ];
        all.into_iter().filter_map(|(origin, address)| origin.as_ref().map(|_| address))
    }

    /// The warning for an address that the machine has lost.
    pub(crate) fn warning(&self, current: &Addresses, interfaces: &[Interface]) -> Option<String> {
        let lost = self.local(current).find(|address| !has(interfaces, *address))?;
        let problem = format!("this machine lost its IP address {lost}, and the interface now has none or several");
        Some(
            Hinted::new(problem, "set advertise-addr or data-path-addr in skep.toml, and restart the daemon")
                .to_string(),
        )
    }
}

fn has(interfaces: &[Interface], address: IpAddr) -> bool {
    interfaces.iter().any(|interface| interface.address == address)
}

/// The usable addresses of the same family as `address`.
fn usable_like(address: IpAddr, interfaces: &[Interface]) -> impl Iterator<Item = &Interface> {
    interfaces.iter().filter(move |other| other.is_usable() && other.address.is_ipv4() == address.is_ipv4())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addresses::choose;

    /// Reads `eth0=10.0.0.1 eth1=…`.
    fn machine(text: &str) -> Vec<Interface> {
        let list: Vec<_> = text.split(' ').filter_map(|word| word.split_once('=')).collect();
        crate::addresses::tests::interfaces(&list)
    }

    #[test]
    fn an_address_follows_its_interface() -> Result<(), Error> {
        // The advertised address; the machine at first and later; the address then.
        let table: [(&str, &[&str], &str); 12] = [
            ("10.0.0.1", &["eth0=10.0.0.1", "eth0=10.0.0.2"], "10.0.0.2"),
            ("eth1", &["eth0=10.0.0.1 eth1=10.1.0.1", "eth0=10.0.0.2 eth1=10.1.0.2"], "10.1.0.2"),
            ("", &["eth0=10.0.0.1", "eth0=10.0.0.1 eth0=10.0.0.2"], "10.0.0.1"),
            ("", &["eth0=10.0.0.1", "eth0=10.0.0.1 eth0=10.0.0.2", "eth0=10.0.0.2"], "10.0.0.2"),
            ("", &["eth0=10.0.0.1", "eth0=10.0.0.2", "eth0=10.0.0.2 eth0=10.0.0.3"], "10.0.0.2"),
            ("", &["eth0=10.0.0.1", "eth0=10.0.0.2", "eth0=10.0.0.2 eth0=10.0.0.1"], "10.0.0.1"),
            ("", &["eth0=10.0.0.1", "eth0=169.254.0.9 eth0=fd00::1 wg0=10.9.0.1"], "10.0.0.1"),
            ("", &["eth0=10.0.0.1", "eth0=10.0.0.2 eth0=10.0.0.3"], "10.0.0.1"),
            ("", &["eth0=10.0.0.1", "ens3=10.5.0.1 skep-gw=172.17.0.1"], "10.5.0.1"),
            // A private address is not replaced by the public one, and a VPN that is down not by another interface.
            ("10.0.0.1", &["eth0=10.0.0.1 eth0=203.0.113.1", "eth0=203.0.113.1"], "10.0.0.1"),
            ("wg0", &["eth0=203.0.113.1 wg0=10.9.0.1", "eth0=203.0.113.2"], "10.9.0.1"),
            // Behind NAT.
            ("203.0.113.1", &["eth0=10.0.0.1", "eth0=10.0.0.2"], "203.0.113.1"),
        ];
        for (advertise, states, expected) in table {
            let mut addresses = choose("0.0.0.0:2377", advertise, "", None, &machine(states[0]))?;
            let mut origins = Origins::default();
            for state in states {
                addresses = origins.follow(&addresses, &machine(state));
            }
            assert_eq!(addresses, choose("0.0.0.0:2377", expected, "", None, &[])?, "{states:?}");
        }
        Ok(())
    }

    #[test]
    fn each_address_follows_its_own_interface_and_a_lost_one_is_reported() -> Result<(), Error> {
        let before = machine("eth0=10.0.0.1 eth1=10.1.0.1");
        let (mut origins, first) = (Origins::default(), choose("eth0:99", "", "eth1", None, &before)?);
        assert_eq!(origins.follow(&first, &before), first);
        let after = machine("eth0=10.0.0.2");
        let moved = origins.follow(&first, &after);
        assert_eq!(moved, choose("10.0.0.2:99", "", "10.1.0.1", None, &[])?);
        assert!(origins.warning(&moved, &after).is_some_and(|text| text.contains("lost its IP address 10.1.0.1")));
        Ok(())
    }

    #[test]
    fn only_a_changed_setting_changes_an_address() -> Result<(), Error> {
        let own = machine("eth0=10.0.0.1 eth1=10.1.0.1");
        let settings = |(advertise, data_path): (&str, &str)| AddressSettings {
            advertise: advertise.to_owned(),
            data_path: data_path.to_owned(),
        };
        // The advertised and the data-path address: as chosen; in the settings at first and later; the result.
        let table = [
            (("203.0.113.1", ""), ("eth1", ""), ("eth1", ""), ("203.0.113.1", "")),
            (("203.0.113.1", ""), ("eth1", ""), ("", ""), ("203.0.113.1", "")),
            (("203.0.113.1", ""), ("", ""), ("203.0.113.2", ""), ("203.0.113.2", "")),
            (("eth0", "eth1"), ("", ""), ("203.0.113.2", ""), ("203.0.113.2", "eth1")),
            (("eth0", ""), ("", ""), ("", "eth1"), ("eth0", "eth1")),
        ];
        for (chosen, first, later, expected) in table {
            let (mut origins, mut addresses) =
                (Origins::default(), choose("0.0.0.0:2377", chosen.0, chosen.1, None, &own)?);
            for now in [first, later] {
                addresses = origins.apply_settings(&addresses, &settings(now), &own)?;
                addresses = origins.follow(&addresses, &own);
            }
            assert_eq!(addresses, choose("0.0.0.0:2377", expected.0, expected.1, None, &own)?, "{first:?} {later:?}");
        }
        Ok(())
    }
}
