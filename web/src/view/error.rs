//! Shows an error: in the place of a part, or as a screen of its own.

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use maud::{Markup, Render};

use super::layout::{Screen, Section};
use super::parts::failure;
use crate::error::Error;

impl Render for Error {
    fn render(&self) -> Markup {
        failure(&self.text())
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
