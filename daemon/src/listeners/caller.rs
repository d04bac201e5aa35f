//! Finds out who uses the Engine API.

use rustix::fs::Uid;
use skep_api::ClientOrigin;
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::server::TlsStream;

/// The local user at the other end of a connection: a name of `/etc/passwd`, or `uid 1000`.
pub(crate) fn local_user(connection: &UnixStream) -> String {
    let Ok(credentials) = connection.peer_cred() else { return String::new() };
    let accounts = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    user_name(&accounts, Uid::from_raw(credentials.uid()))
}

/// The client of the TLS port. The handshake has verified its certificate, if it has one.
pub(crate) fn tls_client(connection: &TlsStream<TcpStream>, address: std::net::SocketAddr) -> ClientOrigin {
    let (_, session) = connection.get_ref();
    match session.peer_certificates().and_then(<[_]>::first) {
        Some(certificate) => ClientOrigin::Certificate(
            skep_manager::ca::certificate::common_name(certificate).unwrap_or_default(),
            address.ip(),
        ),
        None => ClientOrigin::Anonymous(address.ip()),
    }
}

/// The name of a user in the format of `/etc/passwd`: `name:password:id:…`.
fn user_name(accounts: &str, id: Uid) -> String {
    let id = id.as_raw().to_string();
    let found = accounts.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1) == Some(id.as_str())).then(|| name.to_owned())
    });
    found.unwrap_or_else(|| format!("uid {id}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_without_an_account_has_a_number() {
        let accounts = "root:x:0:0:root:/root:/bin/sh\nann:x:1000:1000::/home/ann:/bin/sh\ndamaged\n";
        for (id, name) in [(0, "root"), (1000, "ann"), (7, "uid 7")] {
            assert_eq!(user_name(accounts, Uid::from_raw(id)), name);
        }
    }
}
