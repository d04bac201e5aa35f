//! Shows the colours of a log. They become classes, so that each theme has readable ones, and no log sets a style.

use maud::{Markup, html};
use skep_client::lines::LogEntry;
use skep_common::text::{colour_codes, split_at_escapes};

use crate::error::Result;

/// By the bits for red, green and blue, as terminals number them. Black and white are the colour of the text.
const COLOURS: [&str; 8] = ["", "red", "green", "yellow", "blue", "magenta", "cyan", ""];
/// Channels that differ by less than this make a grey.
const MIN_SATURATION: u8 = 40;

/// What the escape sequences of a line have set so far. Colours are from [`COLOURS`].
#[derive(Default)]
struct TextStyle {
    foreground: &'static str,
    background: &'static str,
    /// `bold` or `faint`.
    weight: &'static str,
    is_underlined: bool,
}

impl TextStyle {
    /// Source: ECMA-48, section 8.3.117.
    fn apply(&mut self, parameters: &str) {
        let number = |text: &str| text.parse::<u8>().unwrap_or(0);
        // The form with colons has an empty place for a colour space.
        let parameters = parameters.replace("::", ":");
        let mut codes = parameters.split([';', ':']).map(number);
        while let Some(code) = codes.next() {
            match code {
                0 => *self = Self::default(),
                1 => self.weight = "bold",
                2 => self.weight = "faint",
                22 => self.weight = "",
                4 | 24 => self.is_underlined = code == 4,
                30..=37 | 90..=97 => self.foreground = COLOURS[usize::from(code % 10)],
                40..=47 | 100..=107 => self.background = COLOURS[usize::from(code % 10)],
                38 => self.foreground = extended_colour(&mut codes).unwrap_or_default(),
                48 => self.background = extended_colour(&mut codes).unwrap_or_default(),
                39 => self.foreground = "",
                49 => self.background = "",
                _ => {}
            }
        }
    }

    fn classes(&self) -> String {
        // A text on a background has a colour that only suits the terminal's version of that background.
        let colour = match (self.background, self.foreground) {
            ("", "") => String::new(),
            ("", foreground) => format!("in-{foreground}"),
            (background, _) => format!("on-{background}"),
        };
        let classes = [colour.as_str(), self.weight, if self.is_underlined { "underlined" } else { "" }];
        classes.into_iter().filter(|class| !class.is_empty()).collect::<Vec<_>>().join(" ")
    }
}

/// The pieces of a line, each with its classes.
pub(crate) fn spans(coloured: &str) -> Vec<(String, String)> {
    let (mut style, mut spans) = (TextStyle::default(), Vec::new());
    for (text, escape) in split_at_escapes(coloured) {
        if !text.is_empty() {
            spans.push((style.classes(), text.to_owned()));
        }
        if let Some(parameters) = colour_codes(escape) {
            style.apply(parameters);
        }
    }
    spans
}

/// The output of a build or a command. It stays scrolled to its end while lines arrive.
pub(crate) fn output<'a>(label: &str, lines: impl IntoIterator<Item = &'a LogEntry>) -> Markup {
    html! { div.panel.console tabindex="0" role="group" aria-label=(label) { pre { @for line in lines {
        @match &line.coloured {
            Some(coloured) => @for (classes, text) in spans(coloured) { span class=(classes) { (text) } },
            None => (line.text),
        }
        "\n"
    } } } }
}

pub(crate) fn build_log(log: &Result<Vec<LogEntry>>) -> Markup {
    html! { @match log {
        Ok(lines) if lines.is_empty() => p.faint { "There are no lines." },
        Ok(lines) => (output("Build log", lines)),
        Err(error) => p.faint { "The build log is not shown: " (error.text()) },
    } }
}

/// Reads `5;INDEX` or `2;RED;GREEN;BLUE`, and returns the nearest of the six colours.
fn extended_colour(codes: &mut impl Iterator<Item = u8>) -> Option<&'static str> {
    let channels = match (codes.next()?, codes.next()?) {
        (5, basic @ ..16) => return Some(COLOURS[usize::from(basic % 8)]),
        (5, cube @ 16..232) => [36, 6, 1].map(|weight| (cube - 16) / weight % 6 * 51),
        (2, red) => [red, codes.next()?, codes.next()?],
        _ => return None,
    };
    let (low, high) = channels.iter().fold((u8::MAX, 0), |(low, high), &one| (low.min(one), high.max(one)));
    let [red, green, blue] = channels.map(|channel| usize::from(channel > low.midpoint(high)));
    (high - low >= MIN_SATURATION).then(|| COLOURS[red | green << 1 | blue << 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_become_classes() {
        for (line, expected) in [
            ("a \x1b[1;31mb\x1b[0m c", ":a |in-red bold:b|: c"),
            ("\x1b[1;4;31ma\x1b[22;24mb\x1b[38;5;46;1mc", "in-red bold underlined:a|in-red:b|in-green bold:c"),
            ("\x1b[92ma\x1b[39mb", "in-green:a|:b"),
            ("\x1b[97;42m 200 \x1b[m", "on-green: 200 "),
            ("\x1b[38;5;33ma\x1b[38;2;250;200;0mb\x1b[38;5;244mc", "in-blue:a|in-yellow:b|:c"),
        ] {
            let shown: Vec<_> = spans(line).into_iter().map(|(classes, text)| format!("{classes}:{text}")).collect();
            assert_eq!(shown.join("|"), expected, "{line:?}");
        }
    }
}
