//! `skep ui`: serves the dashboard on loopback until it is interrupted.

use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::{Context as _, Result};
use skep_client::Client;
use skep_web::Mode;
use tokio::net::TcpListener;

use crate::platform;
use crate::ui::output;
use crate::ui::progress::{self, Changed, Operation, ProgressOutput};

/// Flags of `ui`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print the URL instead of opening a browser
    #[arg(long)]
    no_open: bool,
    /// Loopback address and port to serve the dashboard on. Port 0 picks a free port
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Publish the dashboard at this host name instead. Users log in with an access token
    #[arg(long, value_name = "HOST", conflicts_with_all = ["no_open", "listen", "hosted"])]
    publish: Option<String>,
    /// Serve behind the HTTPS router, with tokens as logins
    #[arg(long, hide = true)]
    hosted: bool,
}

pub(crate) async fn run(client: &Client, args: Args) -> Result<()> {
    if let Some(host) = &args.publish {
        return publish(client, host).await;
    }
    let mode = if args.hosted {
        Mode::Hosted
    } else {
        client.system().version().await?;
        Mode::Local
    };
    let listener = TcpListener::bind(args.listen).await.with_context(|| format!("cannot listen on {}", args.listen))?;
    let announce = |url: &str| {
        if output::line(url).is_ok() && !args.no_open {
            // Without a browser, the printed address is enough.
            let (program, arguments) = platform::BROWSER;
            let mut browser = tokio::process::Command::new(program);
            drop(browser.args(arguments).arg(url).stdout(Stdio::null()).stderr(Stdio::null()).spawn());
        }
    };
    Ok(skep_web::serve(listener, client.clone(), mode, announce).await?)
}

async fn publish(client: &Client, host: &str) -> Result<()> {
    let service = client.routes().publish_dashboard(host).await?;
    let changed = Changed { id: service.id, revision: Some(service.revision) };
    progress::wait(client, &changed, ProgressOutput::Progress, Operation::Change).await?;
    output::line("Log in there with a token, such as one of `skep token create NAME --role view`.")
}
