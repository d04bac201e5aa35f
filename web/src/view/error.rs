//! Shows an error: in the place of a part, or as a screen of its own.

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use maud::{Markup, Render, html};

use super::layout::{Screen, Section};
use super::parts::failure;
use crate::error::{Error, FieldError};

impl Render for Error {
    fn render(&self) -> Markup {
        let Self::Fields(errors) = self else { return failure(&self.text()) };
        html! { @for FieldError { field, line, text } in errors {
            p.field-error role="alert" data-for=(field) data-line=[line] {
                @if let Some(line) = line { strong { "Line " (line) ": " } }
                (skep_common::text::message(text, 2000))
            }
        } }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let title = match self.status() {
            StatusCode::NOT_FOUND => "Not found",
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => "Not allowed",
            StatusCode::BAD_REQUEST => "Not possible",
            _ => "No response",
        };
        (self.status(), Screen::new(Section::None, title, self.render())).into_response()
    }
}
