//! The document around each screen: navigation, heading, and the dialogs for search and actions.

use axum::Extension;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use maud::{DOCTYPE, Markup, Render, html};
use skep_client::Client;
use skep_model::access::CallerIdentity;

use crate::error::{Error, optional, required};
use crate::extract::Viewer;
use crate::need::Need;
use crate::{Mode, assets};

/// An entry of the navigation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Section {
    Overview,
    Services,
    Nodes,
    Traffic,
    Data,
    Logs,
    Activity,
    Tokens,
    None,
}

/// Each with its name, its address, and the path of its icon on a grid of 16.
const NAVIGATION: [(Section, &str, &str, &str); 8] = [
    (Section::Overview, "Overview", "/", "M1.5 8.5h3l2-5 3 9 2-4h3"),
    (Section::Services, "Services", "/services", "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3"),
    (Section::Nodes, "Nodes", "/nodes", "M2.5 2.5h11v4.5h-11zM2.5 9h11v4.5h-11zM5 4.75h.1M5 11.25h.1"),
    (Section::Traffic, "Traffic", "/traffic", "M2 5h11M10.5 2.5l2.5 2.5-2.5 2.5M14 11h-11M5.5 8.5l-2.5 2.5 2.5 2.5"),
    (Section::Data, "Data", "/data", "M3 4a5 2 0 1 0 10 0a5 2 0 1 0-10 0v8a5 2 0 0 0 10 0v-8M3 8a5 2 0 0 0 10 0"),
    (Section::Logs, "Logs", "/logs", "M2.5 3.5h11M2.5 6.5h7M2.5 9.5h10M2.5 12.5h5"),
    (Section::Activity, "Activity", "/activity", "M8 2a6 6 0 1 0 0 12a6 6 0 1 0 0-12M8 5v3l2 1.5"),
    (Section::Tokens, "Tokens", "/tokens", "M5 8a2.75 2.75 0 1 0 0 5.5a2.75 2.75 0 1 0 0-5.5M7 8.75l6-6M11 4.75l2 2"),
];

/// What a handler shows. As a response, it is only its content; [`frame`] makes a document of it.
#[derive(Clone, Debug)]
pub(crate) struct Screen {
    section: Section,
    title: String,
    /// The kind of the object, and what it belongs to.
    above: Markup,
    state: Markup,
    summary: Markup,
    buttons: Markup,
    tabs: Markup,
    content: Markup,
    /// Styles and scripts that only this screen needs.
    assets: &'static [&'static str],
    refresh: Refresh,
}

/// When the browser fetches a screen again.
#[derive(Clone, Copy, Debug, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Refresh {
    /// After each change of the swarm, and at intervals.
    Live,
    /// Only at intervals, because it makes the nodes work.
    Periodic,
    /// It has a form, or a stream of its own.
    Never,
}

impl Screen {
    pub(crate) fn new(section: Section, title: impl Into<String>, content: Markup) -> Self {
        let [above, state, summary, buttons, tabs] = Default::default();
        Self {
            section,
            title: title.into(),
            above,
            state,
            summary,
            buttons,
            tabs,
            content,
            assets: &[],
            refresh: Refresh::Live,
        }
    }

    pub(crate) fn above(self, above: Markup) -> Self {
        Self { above, ..self }
    }

    pub(crate) fn state(self, state: impl Render) -> Self {
        Self { state: state.render(), ..self }
    }

    /// Short facts below the title, each in a `span`.
    pub(crate) fn summary(self, summary: Markup) -> Self {
        Self { summary, ..self }
    }

    pub(crate) fn buttons(self, buttons: Markup) -> Self {
        Self { buttons, ..self }
    }

    pub(crate) fn assets(self, assets: &'static [&'static str]) -> Self {
        Self { assets, refresh: Refresh::Never, ..self }
    }

    pub(crate) fn refresh(self, refresh: Refresh) -> Self {
        Self { refresh, ..self }
    }

    /// Links to the screens about the same subject, each with its name and address.
    pub(crate) fn tabs(self, all: &[(&str, &str)], current: usize) -> Self {
        let tabs = html! { div.tabs { @for (index, (name, address)) in all.iter().enumerate() {
            a href=(address) aria-current=[(index == current).then_some("page")] { (name) }
        } } };
        Self { tabs, ..self }
    }

    fn document(&self, caller: Option<&CallerIdentity>, mode: Mode) -> Markup {
        let body = html! {
            a.skip href="#screen" { "Skip to the content" }
            (navigation(self.section, caller, mode))
            main {
                p #connection role="status" {}
                div #screen data-refresh=(self.refresh) {
                    header.heading {
                        div {
                            p.above { (self.above) }
                            div.title { h1 { (self.title) } (self.state) }
                            p.summary { (self.summary) }
                        }
                        div.buttons { (self.buttons) }
                    }
                    (self.tabs)
                    (self.content)
                }
            }
            dialog #action aria-label="Action" {}
            dialog #search aria-label="Search" {
                input type="search" placeholder="Find a stack, service, task, node, name or volume" aria-label="Search" autocomplete="off";
                div.results {}
            }
        };
        let lacks = caller.map(|caller| Need::lacking(&caller.rights)).unwrap_or_default();
        document(&self.title, &[&["idiomorph.js", "dashboard.js", "forms.js"], self.assets].concat(), &lacks, &body)
    }
}

impl IntoResponse for Screen {
    fn into_response(self) -> Response {
        let content = self.content.clone();
        (Extension(self), content).into_response()
    }
}

/// Puts the document around the screen of a handler, and limits the handler's time.
pub(crate) async fn frame(
    State(mode): State<Mode>,
    Extension(client): Extension<Client>,
    mut request: Request,
    next: Next,
) -> Response {
    let caller = optional(client.access().whoami()).await.ok();
    request.extensions_mut().insert(Viewer(caller.clone()));
    let mut response = required(async { Ok::<_, Error>(next.run(request).await) }).await.into_response();
    match response.extensions_mut().remove::<Screen>() {
        Some(screen) => (response.status(), screen.document(caller.as_ref(), mode)).into_response(),
        None => response,
    }
}

/// A document for somebody who is not logged in.
pub(crate) fn entrance(title: &str, content: &Markup) -> Markup {
    document(title, &[], "", &html! { main.entrance { (logo()) h1 { (title) } (content) } })
}

fn document(title: &str, own_assets: &[&str], lacks: &str, body: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Skep" }
                link rel="icon" href=(assets::url("icon.svg"));
                @for name in ["tokens.css", "dashboard.css"].iter().chain(own_assets) {
                    @if name.ends_with(".css") { link rel="stylesheet" href=(assets::url(name)); }
                    @else { script defer src=(assets::url(name)) {} }
                }
            }
            body data-lacks=(lacks) { (body) }
        }
    }
}

fn navigation(current: Section, caller: Option<&CallerIdentity>, mode: Mode) -> Markup {
    html! {
        header.side {
            a.brand href="/" { (logo()) "Skep" }
            button #find type="button" { (icon("M7 2.5a4.5 4.5 0 1 0 0 9a4.5 4.5 0 1 0 0-9M10.5 10.5l3 3")) "Search" kbd { "/" } }
            nav aria-label="Screens" {
                @for (section, name, address, path) in NAVIGATION {
                    @let need = (section == Section::Tokens).then(|| Need::Admin.word());
                    a href=(address) aria-current=[(section == current).then_some("page")] data-needs=[need] { (icon(path)) span { (name) } }
                }
            }
            div.caller {
                @if let Some(caller) = caller { span.who { (caller.name) } span.tag { (caller.rights.role) } }
                @if mode == Mode::Hosted { form method="post" action="/logout" { button.small { "Log out" } } }
            }
        }
    }
}

fn logo() -> Markup {
    html! { svg.logo viewBox="0 0 16 16" aria-hidden="true" { path d="M6.25 2.5h3.5M4 5.5h8M2.75 8.5h10.5M2 11.5h3.75M10.25 11.5h3.75M2 14.5h3.5M10.5 14.5h3.5" {} } }
}

fn icon(path: &str) -> Markup {
    html! { svg.icon viewBox="0 0 16 16" aria-hidden="true" { path d=(path) {} } }
}
