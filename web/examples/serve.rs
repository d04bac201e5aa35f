//! Serves the dashboard for one node without a build of `skep`: `cargo run -p skep-web --example serve unix://SOCKET`.
//! A second argument is the address to listen on in hosted mode.

use std::io::{Write as _, stdout};

use skep_client::{Client, NodeAddress};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let host = std::env::args().nth(1).ok_or("give the address of a node")?;
    let client = Client::new(NodeAddress::parse(&host, None)?);
    let (mode, address) = match std::env::args().nth(2) {
        Some(address) => (skep_web::Mode::Hosted, address),
        None => (skep_web::Mode::Local, "127.0.0.1:0".to_owned()),
    };
    let listener = tokio::net::TcpListener::bind(address).await?;
    Ok(skep_web::serve(listener, client, mode, |url| drop(writeln!(stdout(), "{url}"))).await?)
}
