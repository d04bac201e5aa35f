//! Sends HTTP requests to a host name, from several client addresses and through all routers.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use skep_lab::Lab;
use skep_lab::layout::OUTSIDE;

/// After this time without an answer, a request has failed.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// A prime number, so that over time each client sends each kind of request through each router.
pub(super) const CLIENTS: usize = 13;

/// A host name at the routers. Use it in the network namespace of the clients.
pub(super) struct Site {
    pub(super) host: String,
    pub(super) routers: Vec<SocketAddr>,
    clients: Vec<Client>,
    attacker: Ipv4Addr,
}

struct Client {
    address: Ipv4Addr,
    cookies: Mutex<BTreeMap<String, String>>,
}

/// A client, and the router of its next request.
#[derive(Clone, Copy)]
pub(super) struct Sender<'a> {
    host: &'a str,
    address: Ipv4Addr,
    router: SocketAddr,
    /// `None`: it ignores cookies.
    cookies: Option<&'a Mutex<BTreeMap<String, String>>>,
}

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
}

/// Adds the addresses of all clients to their machine. Routers tell clients apart by their addresses.
pub(super) fn add_client_addresses(lab: &Lab) -> Result<()> {
    for index in 0..=CLIENTS {
        let address = format!("{}/32", client_address(lab, index)?);
        let status = lab.exec(OUTSIDE, "ip")?.args(["address", "add", &address, "dev", "eth0"]).status()?;
        ensure!(status.success(), "the client address {address} was not added");
    }
    Ok(())
}

/// The addresses after that of the machine are free.
fn client_address(lab: &Lab, index: usize) -> Result<Ipv4Addr> {
    let machine: Ipv4Addr = lab.address(OUTSIDE)?.parse()?;
    Ok(Ipv4Addr::from_bits(machine.to_bits() + 1 + u32::try_from(index)?))
}

impl Site {
    pub(super) fn new(lab: &Lab, host: String) -> Result<Self> {
        let router = |node: &String| Ok(SocketAddr::new(lab.address(node)?.parse()?, 80));
        let client = |index| Ok(Client { address: client_address(lab, index)?, cookies: Mutex::default() });
        Ok(Self {
            host,
            routers: lab.nodes().iter().map(router).collect::<Result<_>>()?,
            clients: (0..CLIENTS).map(client).collect::<Result<_>>()?,
            attacker: client_address(lab, CLIENTS)?,
        })
    }

    /// The sender of the request with this number. Clients and routers take turns.
    pub(super) fn client(&self, number: usize) -> Sender<'_> {
        let Client { address, cookies } = &self.clients[number % CLIENTS];
        let router = self.routers[number % self.routers.len()];
        Sender { host: &self.host, address: *address, router, cookies: Some(cookies) }
    }

    /// The same for the anonymous client, which has an address of its own.
    pub(super) fn attacker(&self, number: usize) -> Sender<'_> {
        Sender { address: self.attacker, ..self.client(number).without_cookies() }
    }
}

impl Sender<'_> {
    pub(super) fn through(self, router: SocketAddr) -> Self {
        Self { router, ..self }
    }

    pub(super) fn without_cookies(self) -> Self {
        Self { cookies: None, ..self }
    }

    pub(super) fn send(&self, method: &str, path: &str) -> Result<Response> {
        let mut stream = self.connect()?;
        let (host, cookies, body) = (self.host, self.cookie_header(), if method == "POST" { "a=1" } else { "" });
        let head = format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{cookies}");
        stream.write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).context("no complete answer")?;
        let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
        self.store_cookies(head);
        Ok(Response { status: head.split(' ').nth(1).context("no status")?.parse()?, body: body.to_owned() })
    }

    /// Returns the body. Each other status is an error.
    pub(super) fn expect(&self, status: u16, method: &str, path: &str) -> Result<String> {
        let response = self.send(method, path)?;
        ensure!(response.status == status, "status {}", response.status);
        Ok(response.body)
    }

    /// The standard library can't choose the source address.
    fn connect(&self) -> Result<TcpStream> {
        let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        let stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(TIMEOUT))?;
        // On Linux, this also limits `connect`.
        stream.set_write_timeout(Some(TIMEOUT))?;
        net::bind(&stream, &SocketAddr::from((self.address, 0)))?;
        net::connect(&stream, &self.router)?;
        Ok(stream)
    }

    fn cookie_header(&self) -> String {
        let cookies = self.cookies.map(|cookies| cookies.lock().clone()).unwrap_or_default();
        let pairs: Vec<String> = cookies.iter().map(|(name, value)| format!("{name}={value}")).collect();
        if pairs.is_empty() { String::new() } else { format!("Cookie: {}\r\n", pairs.join("; ")) }
    }

    fn store_cookies(&self, head: &str) {
        let Some(cookies) = self.cookies else { return };
        let headers = head.lines().filter_map(|line| line.split_once(": "));
        let set = headers.filter(|(name, _)| name.eq_ignore_ascii_case("set-cookie"));
        let pairs = set.filter_map(|(_, cookie)| cookie.split(';').next()?.split_once('='));
        cookies.lock().extend(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
}
