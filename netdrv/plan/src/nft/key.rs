//! The keys and values of Skep's nftables sets.

use std::net::IpAddr;

use skep_common::Mac;
use skep_nftables::Field::{self, Address, LinkName, Mark, Port, Proto};
use skep_nftables::{concatenate, link_name};

use crate::desired::Protocol;

/// `proto . port`.
#[must_use]
pub fn proto_port(protocol: Protocol, port: u16) -> Vec<u8> {
    concatenate(&[Proto(protocol.number()), Port(port)])
}

/// `addr . proto`.
#[must_use]
pub fn addr_proto(addr: IpAddr, protocol: Protocol) -> Vec<u8> {
    concatenate(&[Address(addr), Proto(protocol.number())])
}

/// `addr . proto . port`.
#[must_use]
pub fn addr_proto_port(addr: IpAddr, protocol: Protocol, port: u16) -> Vec<u8> {
    concatenate(&[Address(addr), Proto(protocol.number()), Port(port)])
}

/// `proto . port . slot`.
#[must_use]
pub fn proto_port_slot(protocol: Protocol, port: u16, slot: u32) -> Vec<u8> {
    concatenate(&[Proto(protocol.number()), Port(port), Mark(slot)])
}

/// `addr`.
#[must_use]
pub fn addr(addr: IpAddr) -> Vec<u8> {
    concatenate(&[Address(addr)])
}

/// `addr . addr`.
#[must_use]
pub fn addr_addr(a: IpAddr, b: IpAddr) -> Vec<u8> {
    concatenate(&[Address(a), Address(b)])
}

/// `addr . slot`.
#[must_use]
pub fn addr_slot(addr: IpAddr, slot: u32) -> Vec<u8> {
    concatenate(&[Address(addr), Mark(slot)])
}

/// `addr . vni`, with the four bytes that the VNI and its reserved byte have in a VXLAN header.
#[must_use]
pub fn addr_vni(addr: IpAddr, vni: u32) -> Vec<u8> {
    concatenate(&[Address(addr), Mark((vni << 8).to_be())])
}

/// `addr . port`.
#[must_use]
pub fn addr_port(addr: IpAddr, port: u16) -> Vec<u8> {
    concatenate(&[Address(addr), Port(port)])
}

/// `link . addr`.
#[must_use]
pub fn link_addr(link: &str, addr: IpAddr) -> Vec<u8> {
    concatenate(&[LinkName(link_name(link)), Address(addr)])
}

/// `link . mac`.
#[must_use]
pub fn link_mac(link: &str, mac: Mac) -> Vec<u8> {
    concatenate(&[LinkName(link_name(link)), Field::Mac(mac.0)])
}

/// The packet mark for a MAC address: its last four bytes in network order.
#[must_use]
pub fn mark(mac: Mac) -> u32 {
    let [_, _, a, b, c, d] = mac.0;
    u32::from_ne_bytes([a, b, c, d])
}
