//! Answers DNS queries from the cluster's names, or returns the upstream servers to ask. Pure.
//!
//! A known name always gets a NOERROR answer, which is empty if it has no record of the requested type, such as AAAA
//! for an IPv4 service: after NXDOMAIN, clients would give up the name. NXDOMAIN is only returned if there is no
//! upstream server, and SERVFAIL if no upstream server answered.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder};
use skep_net_plan::{LookupResult, NameTable, Scope};

/// Answers must not be cached: otherwise clients would continue to use a removed endpoint.
const TTL: u32 = 0;
/// The largest UDP answer in bytes: for clients without EDNS (RFC 1035), and for all others (RFC 9715: without
/// fragmentation).
const UDP_SIZES: (u16, u16) = (512, 1400);
/// Length of a DNS header in bytes.
const HEADER: usize = 12;

/// How to handle a query.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    /// Send this answer.
    Answer(Vec<u8>),
    /// Forward the query to these servers.
    Forward(Vec<SocketAddr>),
    /// Send nothing: the message is not a query.
    Nothing,
}

/// The reply to the message `bytes` from a container with this scope. `rotation` rotates the addresses of a name.
/// `udp`: the answer must fit into a datagram.
#[must_use]
pub fn reply(bytes: &[u8], names: &NameTable, scope: &Scope, rotation: usize, udp: bool) -> Reply {
    let Ok(question) = Message::from_vec(bytes) else {
        return refusal(bytes, ResponseCode::FormErr).map_or(Reply::Nothing, Reply::Answer);
    };
    if question.metadata.message_type == MessageType::Response {
        return Reply::Nothing;
    }
    let code = |code| encode(&question, Vec::new(), code, udp);
    if question.metadata.op_code != OpCode::Query {
        return code(ResponseCode::NotImp);
    }
    if question.version() > 0 {
        return code(ResponseCode::BADVERS);
    }
    let [query] = question.queries.as_slice() else { return code(ResponseCode::FormErr) };
    match known(query, names, scope) {
        Some(mut records) => {
            let rotation = rotation.checked_rem(records.len()).unwrap_or(0);
            records.rotate_left(rotation);
            encode(&question, records, ResponseCode::NoError, udp)
        }
        None if scope.servers.is_empty() => code(ResponseCode::NXDomain),
        None => Reply::Forward(scope.servers.clone()),
    }
}

/// A SERVFAIL answer. Empty if the query was no DNS message.
pub(crate) fn failure(bytes: &[u8]) -> Vec<u8> {
    let answer = Message::from_vec(bytes).map(|query| encode(&query, Vec::new(), ResponseCode::ServFail, true));
    match answer {
        Ok(Reply::Answer(answer)) => answer,
        _ => refusal(bytes, ResponseCode::ServFail).unwrap_or_default(),
    }
}

/// The records of a name that the cluster knows; `None`: the name is unknown.
fn known(query: &Query, names: &NameTable, scope: &Scope) -> Option<Vec<Record>> {
    if query.query_class() != DNSClass::IN {
        return None;
    }
    let name = query.name().to_ascii();
    let record = |data| Record::from_rdata(query.name().clone(), TTL, data);
    if let Some(address) = reversed(&name) {
        let LookupResult::Name(found) = names.reverse(scope, address) else { return None };
        let target = Name::from_ascii(format!("{found}.")).ok()?;
        let asked = matches!(query.query_type(), RecordType::PTR | RecordType::ANY);
        return Some(asked.then(|| record(RData::PTR(PTR(target)))).into_iter().collect());
    }
    let LookupResult::Addresses(addresses) = names.lookup(scope, &name) else { return None };
    let data = addresses.into_iter().map(|address| match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    });
    let asked =
        |data: &RData| matches!(query.query_type(), RecordType::ANY) || query.query_type() == data.record_type();
    Some(data.filter(asked).map(record).collect())
}

/// Parses the address of a reverse lookup: `4.3.2.1.in-addr.arpa`, or 32 hexadecimal digits before `ip6.arpa`.
fn reversed(name: &str) -> Option<IpAddr> {
    let name = name.trim_end_matches('.');
    if let Some(digits) = name.strip_suffix(".ip6.arpa") {
        let digits: Vec<&str> = digits.split('.').rev().collect();
        let whole = digits.len() == 32 && digits.iter().all(|digit| digit.len() == 1);
        let address = whole.then(|| u128::from_str_radix(&digits.concat(), 16).ok())??;
        return Some(Ipv6Addr::from(address).into());
    }
    let labels: Vec<_> = name.strip_suffix(".in-addr.arpa")?.split('.').collect();
    let [d, c, b, a] = labels.as_slice() else { return None };
    Some(Ipv4Addr::new(a.parse().ok()?, b.parse().ok()?, c.parse().ok()?, d.parse().ok()?).into())
}

fn encode(question: &Message, records: Vec<Record>, code: ResponseCode, udp: bool) -> Reply {
    let mut answer = Message::error_msg(question.metadata.id, question.metadata.op_code, code);
    answer.metadata.recursion_desired = question.metadata.recursion_desired;
    answer.metadata.recursion_available = true;
    // A valid query has one question. Repeating all of an invalid one could exceed a datagram.
    answer.add_queries(question.queries.iter().take(1).cloned());
    answer.add_answers(records);
    if question.edns.is_some() {
        answer.edns.insert(Edns::new()).set_max_payload(UDP_SIZES.1);
    }
    let limit = if question.edns.is_some() { question.max_payload() } else { 0 };
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    // The encoder keeps the records that fit, for clients that do not ask again over TCP, and marks the truncation.
    encoder.set_max_size(if udp { limit.clamp(UDP_SIZES.0, UDP_SIZES.1) } else { u16::MAX });
    let Ok(()) = answer.emit(&mut encoder) else { return Reply::Nothing };
    // It leaves the beginning of the first record that did not fit in the buffer.
    let end = encoder.offset();
    bytes.truncate(end);
    Reply::Answer(bytes)
}

/// A header with an error code, for messages that can't be parsed; `None`: the message has no header or is an answer.
fn refusal(bytes: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    let mut header = [0_u8; HEADER];
    let [a, b, flags, ..] = bytes.get(..HEADER)? else { return None };
    if flags & 0x80 != 0 {
        return None;
    }
    [header[0], header[1]] = [*a, *b];
    (header[2], header[3]) = (0x80 | (flags & 0x79), 0x80 | code.low());
    Some(header.to_vec())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use std::collections::BTreeMap;

    use skep_net_plan::{Desired, Endpoint, Ipv4Net, Network, Overlay, Sandbox, Service, ServiceNetwork, Upstream};

    use super::*;

    fn ip(n: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 1, n)
    }

    fn world(endpoints: u8) -> NameTable {
        let network = Network::Overlay(Overlay::new("n", "app", 4097, Ipv4Net::new_assert(ip(0), 24), ip(2)));
        let endpoint = |number: u8| Endpoint {
            task_id: format!("t{number}"),
            name: format!("rr.{number}"),
            hostname: String::new(),
            node_id: "n1".into(),
            underlay: ip(1).into(),
            ready: true,
            addresses: BTreeMap::from([("n".into(), ip(number))]),
        };
        let service = |id: &str, vip| Service {
            id: id.into(),
            name: id.into(),
            networks: BTreeMap::from([("n".into(), ServiceNetwork { vip, aliases: vec![] })]),
            ports: vec![],
            endpoints: if vip.is_none() { (10..10 + endpoints).map(endpoint).collect() } else { vec![] },
        };
        NameTable::new(&Desired {
            networks: BTreeMap::from([("n".into(), network.into())]),
            services: [service("web", Some(ip(250))), service("rr", None)]
                .map(|service| (service.id.clone(), service.into()))
                .into(),
            ..Desired::default()
        })
    }

    fn scope() -> Scope {
        Scope::on(&["n"])
    }

    fn question(name: &str, kind: RecordType) -> Vec<u8> {
        let mut q = Message::query();
        q.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        q.to_vec().unwrap()
    }

    fn ask(name: &str, kind: RecordType, rotation: usize) -> (ResponseCode, Vec<String>) {
        let bytes = question(name, kind);
        let Reply::Answer(answer) = reply(&bytes, &world(3), &scope(), rotation, true) else { panic!("{name}") };
        let answer = Message::from_vec(&answer).unwrap();
        assert_eq!(answer.metadata.id, Message::from_vec(&bytes).unwrap().metadata.id);
        (answer.metadata.response_code, answer.answers.iter().map(|record| record.data.to_string()).collect())
    }

    #[test]
    fn table() {
        use RecordType as T;
        let none: [&str; 0] = [];
        for (name, kind, code, answers) in [
            ("web.", T::A, ResponseCode::NoError, &["10.0.1.250"][..]),
            ("WEB.", T::A, ResponseCode::NoError, &["10.0.1.250"]),
            ("web.", T::AAAA, ResponseCode::NoError, &none),
            ("web.", T::MX, ResponseCode::NoError, &none),
            ("tasks.web.", T::A, ResponseCode::NoError, &none),
            ("rr.", T::A, ResponseCode::NoError, &["10.0.1.10", "10.0.1.11", "10.0.1.12"]),
            ("250.1.0.10.in-addr.arpa.", T::PTR, ResponseCode::NoError, &["web.app."]),
            ("nobody.", T::A, ResponseCode::NXDomain, &none),
            ("1.10.in-addr.arpa.", T::PTR, ResponseCode::NXDomain, &none),
        ] {
            let expected = (code, answers.iter().map(ToString::to_string).collect());
            assert_eq!(ask(name, kind, 0), expected, "{name} {kind}");
        }
    }

    #[test]
    fn addresses_rotate() {
        let firsts: Vec<_> = (0..4).map(|rotation| ask("rr.", RecordType::A, rotation).1[0].clone()).collect();
        assert_eq!(firsts, ["10.0.1.10", "10.0.1.11", "10.0.1.12", "10.0.1.10"]);
    }

    #[test]
    fn only_unknown_names_are_forwarded() {
        let [node, own] = ["192.0.2.53:53", "192.0.2.54:53"].map(|server| vec![server.parse::<SocketAddr>().unwrap()]);
        let ask = |name, upstream, node: &[SocketAddr]| {
            let servers = Scope::of(&Sandbox { upstream, ..Sandbox::default() }, node).servers;
            match reply(&question(name, RecordType::A), &world(1), &Scope { servers, ..scope() }, 0, true) {
                Reply::Forward(servers) => Some(servers),
                _ => None,
            }
        };
        for (name, upstream, servers, asked) in [
            ("example.org.", Upstream::Node, &node, Some(&node)),
            ("example.org.", Upstream::Node, &vec![], None),
            ("example.org.", Upstream::Servers(own.clone()), &node, Some(&own)),
            ("example.org.", Upstream::NoServer, &node, None),
            ("web.", Upstream::Node, &node, None),
        ] {
            assert_eq!(ask(name, upstream.clone(), servers).as_ref(), asked, "{name} {upstream:?}");
        }
    }

    #[test]
    fn large_answers_are_truncated_over_udp() {
        let names = world(100);
        let size = |udp| match reply(&question("rr.", RecordType::A), &names, &scope(), 0, udp) {
            Reply::Answer(bytes) => {
                let answer = Message::from_vec(&bytes).unwrap();
                (bytes.len() <= 512, answer.metadata.truncation, answer.answers.len())
            }
            other => panic!("{other:?}"),
        };
        assert_eq!((size(true), size(false)), ((true, true, 30), (false, false, 100)));
    }

    #[test]
    fn a_query_with_edns_gets_an_answer_with_it() {
        for (version, code) in [(0, ResponseCode::NoError), (1, ResponseCode::BADVERS)] {
            let mut query = Message::from_vec(&question("web.", RecordType::A)).unwrap();
            query.edns.insert(Edns::new()).set_version(version);
            let Reply::Answer(bytes) = reply(&query.to_vec().unwrap(), &world(1), &scope(), 0, true) else { panic!() };
            let answer = Message::from_vec(&bytes).unwrap();
            assert_eq!((u16::from(answer.metadata.response_code), answer.max_payload()), (code.into(), 1400));
        }
    }

    #[test]
    fn invalid_queries_are_refused_or_ignored() {
        let r = |bytes: &[u8]| reply(bytes, &world(1), &scope(), 0, true);
        assert_eq!(r(b""), Reply::Nothing);
        assert_eq!(r(b"short"), Reply::Nothing);
        let mut garbage = vec![0_u8; 40];
        garbage[5] = 9;
        let Reply::Answer(bytes) = r(&garbage) else { panic!("no refusal") };
        assert_eq!(bytes[3] & 0x0f, 1, "FORMERR");
        let mut response = question("web.", RecordType::A);
        response[2] |= 0x80;
        assert_eq!(r(&response), Reply::Nothing);
        assert_eq!(failure(&question("x.", RecordType::A))[3] & 0x0f, 2, "SERVFAIL");
    }
}
