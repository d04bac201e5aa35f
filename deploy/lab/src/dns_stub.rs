//! The DNS stub resolver of a lab's node. Like systemd-resolved, it listens on 127.0.0.53, and is the only server in
//! the node's resolv.conf.
//!
//! It resolves names such as `192-0-2-200.lab` to the address in them. Other names get SERVFAIL, as from a resolver
//! that reaches no upstream server.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record, RecordType};

const ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 53), 53);
/// What systemd-resolved writes.
pub(crate) const RESOLV_CONF: &str = "nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n";
/// The largest query in bytes.
const MAX_QUERY: usize = 1500;
/// How long a TCP client may be silent. One thread serves all of them.
const TCP_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts the threads that answer until the process ends. The loopback interface must be up.
pub(crate) fn start() -> io::Result<()> {
    let (datagrams, streams) = (UdpSocket::bind(ADDRESS)?, TcpListener::bind(ADDRESS)?);
    std::thread::spawn(move || {
        loop {
            // A client repeats a query that gets no answer.
            let _ = answer_datagram(&datagrams);
        }
    });
    std::thread::spawn(move || streams.incoming().flatten().for_each(|stream| drop(answer_stream(stream))));
    Ok(())
}

fn answer_datagram(socket: &UdpSocket) -> io::Result<()> {
    let mut query = [0; MAX_QUERY];
    let (length, client) = socket.recv_from(&mut query)?;
    socket.send_to(&answer(&query[..length])?, client).map(drop)
}

/// Answers queries until the client closes the connection.
fn answer_stream(mut stream: TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(TCP_TIMEOUT))?;
    stream.set_write_timeout(Some(TCP_TIMEOUT))?;
    loop {
        let mut length = [0; 2];
        stream.read_exact(&mut length)?;
        let mut query = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut query)?;
        let answer = answer(&query)?;
        let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
        stream.write_all(&[&length.to_be_bytes()[..], &answer].concat())?;
    }
}

fn answer(query: &[u8]) -> io::Result<Vec<u8>> {
    let message = Message::from_vec(query).map_err(io::Error::other)?;
    let query = message.queries.first().ok_or(io::ErrorKind::InvalidData)?;
    let address = address_in(&query.name().to_ascii());
    let code = if address.is_some() { ResponseCode::NoError } else { ResponseCode::ServFail };
    let mut answer = Message::error_msg(message.metadata.id, message.metadata.op_code, code);
    answer.metadata.recursion_desired = message.metadata.recursion_desired;
    answer.metadata.recursion_available = true;
    answer.add_queries([query.clone()]);
    if let Some(address) = address.filter(|_| query.query_type() == RecordType::A) {
        answer.add_answers([Record::from_rdata(query.name().clone(), 0, RData::A(A(address)))]);
    }
    answer.to_vec().map_err(io::Error::other)
}

fn address_in(name: &str) -> Option<Ipv4Addr> {
    name.strip_suffix(".lab.")?.replace('-', ".").parse().ok()
}
