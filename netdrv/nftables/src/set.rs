//! Sets and maps with their elements. Keys and values have the layout that rules load into registers.

use std::net::IpAddr;

use imbl::OrdMap;

use crate::{Family, Verdict};

/// A set or map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// Types of the key's fields.
    pub key: Vec<Type>,
    /// The type of its values.
    pub data: Data,
    /// The keys of the set; in a map, each key has a value.
    pub elements: Elements,
}

impl Set {
    /// An empty set of keys.
    #[must_use]
    pub fn keys(key: &[Type]) -> Self {
        Self { key: key.to_vec(), data: Data::None, elements: Elements::new() }
    }

    /// An empty map to values.
    #[must_use]
    pub fn map(key: &[Type], data: &[Type]) -> Self {
        Self { data: Data::Value(data.to_vec()), ..Self::keys(key) }
    }

    /// An empty map to verdicts.
    #[must_use]
    pub fn verdicts(key: &[Type]) -> Self {
        Self { data: Data::Verdict, ..Self::keys(key) }
    }
}

/// The type of a set's values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Data {
    /// No values: a set, not a map.
    None,
    /// A concatenation of these types.
    Value(Vec<Type>),
    /// Verdicts.
    Verdict,
}

/// Type of a field of a key or value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    /// An IPv4 address, 4 bytes in network order.
    Ipv4,
    /// An IPv6 address, 16 bytes in network order.
    Ipv6,
    /// A transport protocol, 1 byte.
    Proto,
    /// A port, 2 bytes in network order.
    Port,
    /// A mark, or a result of `numgen`; 4 bytes in host byte order.
    Mark,
    /// The name of a link, 16 bytes.
    LinkName,
    /// An Ethernet address, 6 bytes.
    Mac,
}

impl Type {
    /// The type of addresses in a table of this family.
    #[must_use]
    pub fn address(family: Family) -> Self {
        if family == Family::Ip6 { Self::Ipv6 } else { Self::Ipv4 }
    }
}

/// An element of a set or map: key and value.
pub type Element = (Vec<u8>, Value);

/// The elements of a set or map: values by key.
pub type Elements = OrdMap<Vec<u8>, Value>;

/// The value of an element.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// No value: the element of a set.
    None,
    /// A concatenation, which a lookup loads into registers.
    Bytes(Vec<u8>),
    /// A verdict, which ends the rule.
    Verdict(Verdict),
}

/// One field of a key or value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    /// An IPv4 or IPv6 address, encoded in network byte order.
    Address(IpAddr),
    /// A transport protocol: 6 is TCP, 17 UDP, 132 SCTP.
    Proto(u8),
    /// A transport port, encoded in network byte order.
    Port(u16),
    /// A mark or a slot.
    Mark(u32),
    /// A result of [`link_name`](crate::link_name).
    LinkName([u8; 16]),
    /// An Ethernet address.
    Mac([u8; 6]),
}

/// The bytes of a key or value. If there are several fields, each one is padded to four bytes.
///
/// ```
/// use skep_nftables::{Field, concatenate};
///
/// assert_eq!(concatenate(&[Field::Proto(6), Field::Port(80)]), [6, 0, 0, 0, 0, 80, 0, 0]);
/// ```
#[must_use]
pub fn concatenate(fields: &[Field]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(fields.len() * 4);
    for field in fields {
        match field {
            Field::Address(IpAddr::V4(address)) => bytes.extend_from_slice(&address.octets()),
            Field::Address(IpAddr::V6(address)) => bytes.extend_from_slice(&address.octets()),
            Field::Proto(protocol) => bytes.push(*protocol),
            Field::Port(port) => bytes.extend_from_slice(&port.to_be_bytes()),
            Field::Mark(mark) => bytes.extend_from_slice(&mark.to_ne_bytes()),
            Field::LinkName(name) => bytes.extend_from_slice(name),
            Field::Mac(mac) => bytes.extend_from_slice(mac),
        }
        if fields.len() > 1 {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_padded_only_in_concatenations() {
        assert_eq!(concatenate(&[Field::Port(80)]), [0, 80]);
        let all = concatenate(&[Field::Proto(6), Field::Address([10, 0, 0, 11].into()), Field::Port(0x1f90)]);
        assert_eq!(all, [6, 0, 0, 0, 10, 0, 0, 11, 0x1f, 0x90, 0, 0]);
        assert_eq!(concatenate(&[Field::Mark(1)]), 1u32.to_ne_bytes());
    }
}
