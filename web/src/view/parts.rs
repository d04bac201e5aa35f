//! Small elements: states, times, meters, sections and notes.

use jiff::Timestamp;
use maud::{Markup, Render, html};

use crate::error::Result;

/// The meaning of a state. Each has a colour and a shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Tone {
    Bad,
    Warning,
    Busy,
    Good,
    Idle,
}

/// A state in words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Badge(pub(crate) Tone, pub(crate) String);

impl Tone {
    pub(crate) fn badge(self, text: impl ToString) -> Badge {
        Badge(self, text.to_string())
    }

    /// The shape alone, where words for the state are next to it.
    pub(crate) fn mark(self) -> Markup {
        html! { span.mark.(self) {} }
    }
}

impl Render for Badge {
    fn render(&self) -> Markup {
        html! { span.badge.(self.0) { (self.0.mark()) (self.1) } }
    }
}

pub(crate) fn section(title: &str, content: Markup) -> Markup {
    section_with(title, html! {}, content)
}

/// `beside` is at the other end of the heading.
pub(crate) fn section_with(title: &str, beside: Markup, content: Markup) -> Markup {
    // The id lets an update keep a section while another one appears above it.
    html! { section id={ "section-" (title.replace(' ', "-")) } { header { h2 { (title) } (beside) } (content) } }
}

/// A table. A heading that starts with `~` is left out on a narrow screen, and one that ends with `#` belongs to
/// numbers. The cells have the classes `wide` and `number` for that.
pub(crate) fn table(headings: &[&str], rows: Markup) -> Markup {
    html! {
        div.panel { table {
            thead { tr { @for heading in headings {
                @let text = heading.trim_matches(['~', '#']);
                th.wide[heading.starts_with('~')].number[heading.ends_with('#')] scope="col" {
                    @if text.is_empty() { span.hidden { "Actions" } } @else { (text) }
                }
            } } }
            tbody { (rows) }
        } }
    }
}

/// Shows a part of a screen, or why it is missing.
pub(crate) fn part<T>(result: &Result<T>, show: impl FnOnce(&T) -> Markup) -> Markup {
    result.as_ref().map_or_else(Render::render, show)
}

/// Says that there is nothing, and what to do first.
pub(crate) fn empty(text: &str, line: &str) -> Markup {
    html! { div.panel.empty { p { (text) } @if !line.is_empty() { (command(html! { (line) })) } } }
}

pub(crate) fn command(line: Markup) -> Markup {
    html! { code.command { (line) } }
}

pub(crate) fn failure(text: &str) -> Markup {
    html! { div.note.bad role="alert" { (Tone::Bad.mark()) p { (sentence(text)) } } }
}

pub(crate) fn note(tone: Tone, text: &str) -> Markup {
    html! { div.note.(tone) { (tone.mark()) p { (sentence(text)) } } }
}

/// Starts a message of the API with a capital, unless it starts with a name.
pub(crate) fn sentence(text: &str) -> String {
    let text = skep_common::text::message(text, 2000);
    let is_word = text.split(' ').next().is_some_and(|word| word.bytes().all(|byte| byte.is_ascii_lowercase()));
    match text.split_at_checked(1).filter(|_| is_word) {
        Some((first, rest)) => first.to_uppercase() + rest,
        None => text,
    }
}

pub(crate) fn output(lines: &[String]) -> Markup {
    html! { @if !lines.is_empty() { pre.output tabindex="0" { (lines.join("\n")) } } }
}

/// Makes the browser fetch the screen again soon, for progress that causes no event.
pub(crate) fn refresh_soon() -> Markup {
    html! { span data-loading hidden {} }
}

pub(crate) fn nothing() -> Markup {
    html! { span.faint { "–" } }
}

/// `1 task`, `2 tasks`.
pub(crate) fn count(number: impl TryInto<u64>, noun: &str) -> String {
    match number.try_into().unwrap_or_default() {
        1 => format!("1 {noun}"),
        number => format!("{number} {noun}s"),
    }
}

/// Says that a list was cut.
pub(crate) fn more(all: usize, shown: usize, noun: &str) -> Markup {
    html! { @if all > shown { p.faint.more { "Not shown: " (count(all - shown, noun)) ". The search finds each of them." } } }
}

/// `5 min ago` or `in 5 min`, for a time in RFC 3339.
pub(crate) fn ago(time: &str) -> Markup {
    let Ok(at) = time.parse::<Timestamp>() else { return nothing() };
    let seconds = Timestamp::now().as_second() - at.as_second();
    // The clocks of two machines may differ a little.
    let text = if seconds < -5 { format!("in {}", span(-seconds)) } else { format!("{} ago", span(seconds.max(0))) };
    html! { time datetime=(at.strftime("%FT%TZ")) { (text) } }
}

/// A time of day, which the browser shows in its zone.
pub(crate) fn clock(at: Timestamp) -> Markup {
    html! { time data-clock datetime=(at.strftime("%FT%TZ")) { (at.strftime("%F %T UTC")) } }
}

fn span(seconds: i64) -> String {
    match seconds {
        ..90 => format!("{seconds} s"),
        90..5400 => format!("{} min", (seconds + 30) / 60),
        5400..172_800 => format!("{} h", (seconds + 1800) / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// A bar for a share of a whole.
pub(crate) fn bar(part: f32, whole: f32) -> Markup {
    let percent = if whole > 0.0 { (100.0 * part / whole).clamp(0.0, 100.0) } else { 0.0 };
    html! { svg.bar aria-hidden="true" { rect width=(format!("{percent:.0}%")) height="100%" {} } }
}

/// A share in percent, with its bar.
pub(crate) fn meter(used: Option<f32>, whole: f32) -> Markup {
    const HIGH_SHARE: f32 = 0.9;
    match used.filter(|_| whole > 0.0) {
        Some(used) => {
            html! { span.meter.high[used >= whole * HIGH_SHARE] { (bar(used, whole)) span { (format!("{:.0}%", 100.0 * used / whole)) } } }
        }
        None => nothing(),
    }
}
