//! The last lines of all tasks of a service.

use axum::extract::{Extension, Path, Query};
use futures::TryStreamExt as _;
use maud::html;
use serde::Deserialize;
use skep_client::{Client, LogOptions};

use crate::view::{Screen, screen};

const TAIL: u64 = 500;
const MAX_BYTES: usize = 2 << 20;

#[derive(Deserialize)]
pub(crate) struct Search {
    #[serde(default)]
    text: String,
}

pub(crate) async fn service(
    Extension(client): Extension<Client>,
    Path(name): Path<String>,
    Query(search): Query<Search>,
) -> Screen {
    screen(&format!("Logs of {name}"), async {
        let service = client.services().get(&name).await?;
        let options = LogOptions { timestamps: true, tail: Some(TAIL), ..LogOptions::default() };
        let mut frames = client.services().logs(&service, &options).await?;
        let mut bytes = Vec::new();
        while bytes.len() < MAX_BYTES
            && let Some(frame) = frames.try_next().await?
        {
            bytes.extend_from_slice(&frame.bytes);
        }
        let text = String::from_utf8_lossy(&bytes);
        let mut lines: Vec<_> = text.lines().filter(|line| line.contains(&search.text)).collect();
        // Each line starts with its time.
        lines.sort_by_key(|line| line.split(' ').next());
        Ok(html! {
            form { input type="search" name="text" value=(search.text) aria-label="Text"; button { "Search" } }
            @if bytes.len() >= MAX_BYTES { p.bad { "The log is too long. Use `skep service logs` for all of it." } }
            @if lines.is_empty() { p { "No recent lines match." } } @else { pre { (lines.join("\n")) } }
        })
    })
    .await
}
