//! `/shell/{task}`: the frame of a terminal. `shell.js` connects it to [`crate::terminal`].

use axum::extract::{Extension, Path};
use maud::html;
use skep_client::Client;
use skep_client::services::ServiceSpecExt as _;

use crate::error::Result;
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, task_name};

pub(crate) async fn show(Extension(client): Extension<Client>, Path(task): Path<String>) -> Result<Screen> {
    let task = client.tasks().get(&task).await?;
    let (service, node) = tokio::try_join!(client.services().get(&task.service_id), client.nodes().get(&task.node_id))?;
    let service = service.spec.name();
    let summary = html! { span { "on " (link::node(&node)) } span { code { "skep exec -it " (task.name) " sh" } } };
    let content = html! { div #terminal.panel {} p.faint.more { "Ctrl+] moves the focus out of the terminal." } };
    let screen = Screen::new(Section::Services, task_name(&task, service), content).summary(summary);
    let screen = screen.above(html! { "Shell in a task of " (link::service(service)) });
    Ok(screen.assets(&["xterm.css", "xterm.js", "xterm-fit.js", "shell.js"]))
}
