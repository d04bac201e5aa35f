//! Serves the swarm's part of the Engine API of an in-memory node on a unix socket, to try clients by hand.
//!
//! `cargo run -p skep-api --example fake_api -- /tmp/fake.sock`, then `DOCKER_HOST=unix:///tmp/fake.sock docker …`.
//! Every request is logged.

#[path = "../tests/api/api_fake/mod.rs"]
mod api_fake;

use anyhow::Context as _;
use api_fake::Mount;
use skep_api::serve;
use tokio::net::UnixListener;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let path = std::env::args().nth(1).context("give the path of the socket")?;
    tracing_subscriber::fmt().with_env_filter("skep_api=debug").with_writer(std::io::stderr).init();
    let (api, _) = api_fake::api(&[Mount::Node, Mount::Swarm, Mount::Events]);
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path).with_context(|| format!("can't listen on {path}"))?;
    serve(api, listener, |_, _| skep_api::ClientOrigin::User(String::new())).await;
    Ok(())
}
