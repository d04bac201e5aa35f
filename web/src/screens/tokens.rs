//! `/tokens`: who has access to the swarm.

use axum::Extension;
use maud::html;
use skep_client::Client;

use crate::actions::Action;
use crate::error::{Result, required};
use crate::extract::Viewer;
use crate::need::Need;
use crate::view::layout::{Screen, Section};
use crate::view::parts::{Tone, ago, count, empty, table};

pub(crate) async fn show(Extension(client): Extension<Client>, Extension(viewer): Extension<Viewer>) -> Result<Screen> {
    let mut tokens = viewer.ask(Need::Admin, required(client.access().tokens())).await?;
    tokens.sort_by(|a, b| a.name.cmp(&b.name));
    let rows = html! { @for token in &tokens { tr {
        th scope="row" { (token.name) small { @if token.rights.all_stacks { "all stacks" } @else { (token.rights.stacks.join(", ")) } } }
        td {
            span.tag { (token.rights.role) }
            @if token.rights.logs { " " span.tag { "logs" } }
            @if token.rights.exec { " " span.tag { "exec" } }
        }
        td.wide.faint { (ago(&token.created_at)) " by " (token.created_by) }
        td { @if token.expired { (Tone::Warning.badge("expired")) } @else { (ago(&token.expires_at)) } }
        td.number { (Action::RevokeToken { name: token.name.clone() }.small_button("Revoke")) }
    } } };
    let content = match tokens.is_empty() {
        true => empty("There is no token yet. Each colleague and each pipeline should have one.", ""),
        false => table(&["Token", "Rights", "~Created", "Expires", "#"], rows),
    };
    let screen =
        Screen::new(Section::Tokens, "Tokens", content).summary(html! { span { (count(tokens.len(), "token")) } });
    Ok(screen.buttons(Action::CreateToken(Default::default()).button("Create a token")))
}
