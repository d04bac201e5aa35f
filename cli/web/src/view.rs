//! The parts that all screens share.

use std::time::Duration;

use http::StatusCode;
use maud::{DOCTYPE, Markup, html};
use skep_model::conditions::{HealthReport, Severity};

const SECTIONS: [(&str, &str); 5] =
    [("/", "Overview"), ("/nodes", "Nodes"), ("/traffic", "Traffic"), ("/data", "Data"), ("/activity", "Activity")];
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) type Screen = (StatusCode, Markup);

/// Renders a whole document, with the API's error in place of the content if there is one.
pub(crate) async fn screen(title: &str, content: impl Future<Output = skep_client::Result<Markup>>) -> Screen {
    let (status, content) = match tokio::time::timeout(API_TIMEOUT, content).await {
        Ok(Ok(content)) => (StatusCode::OK, content),
        Ok(Err(error)) => (error.status().unwrap_or(StatusCode::BAD_GATEWAY), html! { p.bad { (error) } }),
        Err(_) => (StatusCode::GATEWAY_TIMEOUT, html! { p.bad { "The node did not answer in time." } }),
    };
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Skep" }
                link rel="stylesheet" href="/page.css";
                script defer src="/page.js" {}
            }
            body {
                nav {
                    b { "Skep" }
                    @for (path, name) in SECTIONS { a href=(path) { (name) } }
                    span #connection role="status" {}
                }
                div #result role="status" {}
                main { h1 { (title) } (content) }
            }
        }
    };
    (status, document)
}

pub(crate) fn health(report: &HealthReport) -> Markup {
    html! {
        @if report.healthy { p.good { "Healthy" } }
        @if !report.current { p.bad { "This state may be out of date." } }
        @for condition in &report.conditions {
            p.bad[condition.severity != Severity::Notice] {
                b { (condition.object.name) } " " (condition.message)
                small { @if let Some(since) = &condition.since { "Since " (since) ". " } (condition.hint) }
            }
        }
        @if report.omitted > 0 { p { "And " (report.omitted) " more." } }
    }
}

/// A table, or the text `empty` if there are no rows.
pub(crate) fn table(heads: &[&str], rows: impl Iterator<Item = Markup>, empty: &str) -> Markup {
    let mut rows = rows.peekable();
    html! {
        @if rows.peek().is_none() { p { (empty) } } @else {
            table { tr { @for head in heads { th { (head) } } } @for row in rows { tr { (row) } } }
        }
    }
}

pub(crate) fn link(section: &str, name: &str) -> Markup {
    html! { a href={ "/" (section) "/" (skep_client::escape(name)) } { (name) } }
}
