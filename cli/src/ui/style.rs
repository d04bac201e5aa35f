//! Colours. Code chooses a [`Tone`] by meaning; `--color`, `NO_COLOR` and the kind of the output decide whether it is
//! shown.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};

use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};
use skep_common::text::is_printable;

const RESET: &str = "\x1b[0m";
/// The escape sequences that tones consist of.
const CODES: [&str; 12] = [
    RESET, "\x1b[1m", "\x1b[2m", "\x1b[31m", "\x1b[32m", "\x1b[33m", "\x1b[34m", "\x1b[35m", "\x1b[36m", "\x1b[94m",
    "\x1b[95m", "\x1b[96m",
];

static COLORS_STDOUT: AtomicBool = AtomicBool::new(false);
static COLORS_STDERR: AtomicBool = AtomicBool::new(false);

/// Decides for both outputs whether they have colours. Before this call, and so in unit tests, they have none.
pub(crate) fn init(choice: clap::ColorChoice) {
    let choice = match choice {
        clap::ColorChoice::Auto => ColorChoice::Auto,
        clap::ColorChoice::Always => ColorChoice::Always,
        clap::ColorChoice::Never => ColorChoice::Never,
    };
    choice.write_global();
    skep_terminal::enable_escape_sequences();
    let stdout = AutoStream::choice(&std::io::stdout()) != ColorChoice::Never;
    let stderr = AutoStream::choice(&std::io::stderr()) != ColorChoice::Never;
    COLORS_STDOUT.store(stdout, Ordering::Relaxed);
    COLORS_STDERR.store(stderr, Ordering::Relaxed);
    // Progress bars use these settings.
    console::set_colors_enabled(stdout);
    console::set_colors_enabled_stderr(stderr);
}

/// A text for standard output, without control characters other than tabs, line ends and the colours of a [`Tone`].
pub(crate) fn printable(text: &str) -> String {
    printable_with(text, COLORS_STDOUT.load(Ordering::Relaxed))
}

/// Like [`printable`], for standard error.
pub(crate) fn printable_stderr(text: &str) -> String {
    printable_with(text, COLORS_STDERR.load(Ordering::Relaxed))
}

/// A foreign text can imitate a tone, but a tone hides nothing, and it ends with the text.
fn printable_with(text: &str, has_colors: bool) -> String {
    let (mut out, mut rest, mut is_painted) = (String::with_capacity(text.len()), text, false);
    while let Some(character) = rest.chars().next() {
        if has_colors && let Some(code) = CODES.iter().find(|code| rest.starts_with(**code)) {
            out.push_str(code);
            is_painted = *code != RESET;
            rest = &rest[code.len()..];
            continue;
        }
        if is_printable(character) || matches!(character, '\n' | '\t') || rest.starts_with("\r\n") {
            out.push(character);
        } else if character < ' ' {
            out.push(char::REPLACEMENT_CHARACTER);
        } else {
            // JSON has these characters unescaped. In this form, it keeps its meaning.
            out += &format!("\\u{:04x}", u32::from(character));
        }
        rest = &rest[character.len_utf8()..];
    }
    if is_painted {
        out.push_str(RESET);
    }
    out
}

/// What a text means to the reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    /// Nothing special.
    Plain,
    /// Healthy, finished or added.
    Good,
    /// In progress, degraded or changed.
    Warning,
    /// Failed or removed.
    Bad,
    /// Over, or of little interest.
    Faint,
    /// A heading, or the name that a passage is about.
    Heading,
    /// The word `Error:`.
    Error,
    /// The word `Hint:`.
    Hint,
    /// One of several sources, such as the tasks of a log. Consecutive numbers have different colours.
    Source(usize),
}

impl Tone {
    /// The tone of a state as lists show it: `Running 5 minutes ago`, `Up 1 hour (unhealthy)`, `Down`, `2/3`.
    pub(crate) fn of_state(state: &str) -> Self {
        let state = state.trim().to_lowercase();
        let (word, rest) = state.split_once(' ').unwrap_or((&state, ""));
        if let Some((running, desired)) = word.split_once('/')
            && let (Ok(running), Ok(desired)) = (running.parse(), desired.parse())
        {
            return if rest.contains("completed") { Self::Plain } else { Self::of_count(running, desired) };
        }
        match word.trim_end_matches([':', ',']) {
            _ if rest.contains("(unhealthy)") => Self::Bad,
            "up" | "ready" if rest.contains('(') && !rest.contains("(healthy)") => Self::Warning,
            "exited" if !rest.is_empty() && !rest.starts_with("(0)") => Self::Bad,
            "running" | "up" | "ready" | "active" | "leader" | "reachable" | "healthy" | "completed" | "succeeded" => {
                Self::Good
            }
            "failed" | "rejected" | "orphaned" | "down" | "unreachable" | "unhealthy" | "dead" => Self::Bad,
            "new" | "pending" | "assigned" | "accepted" | "preparing" | "starting" | "restarting" | "updating"
            | "pause" | "paused" | "drain" | "unknown" | "disconnected" | "needs" => Self::Warning,
            "shutdown" | "complete" | "remove" | "removing" | "exited" | "created" => Self::Faint,
            _ => Self::Plain,
        }
    }

    /// The tone of "`running` of `desired`".
    pub(crate) fn of_count(running: u64, desired: u64) -> Self {
        match (running, desired) {
            (0, 0) => Self::Faint,
            (0, _) => Self::Bad,
            _ if running == desired => Self::Good,
            _ => Self::Warning,
        }
    }

    /// The text for standard output. Use `console::measure_text_width` and `console::pad_str` to align the result.
    pub(crate) fn paint(self, text: impl Display) -> String {
        self.paint_if(&COLORS_STDOUT, text)
    }

    /// The text for standard error.
    pub(crate) fn paint_stderr(self, text: impl Display) -> String {
        self.paint_if(&COLORS_STDERR, text)
    }

    fn paint_if(self, has_colors: &AtomicBool, text: impl Display) -> String {
        let (text, style) = (text.to_string(), self.style());
        if has_colors.load(Ordering::Relaxed) && !text.is_empty() { format!("{style}{text}{style:#}") } else { text }
    }

    /// Only the terminal's own sixteen colours are used, because its theme keeps them readable.
    fn style(self) -> Style {
        use AnsiColor::{Blue, BrightBlue, BrightCyan, BrightMagenta, Cyan, Green, Magenta, Red, Yellow};
        const SOURCES: [AnsiColor; 8] = [Cyan, Yellow, Green, Magenta, Blue, BrightCyan, BrightMagenta, BrightBlue];
        match self {
            Self::Plain => Style::new(),
            Self::Good => Green.on_default(),
            Self::Warning => Yellow.on_default(),
            Self::Bad => Red.on_default(),
            Self::Faint => Style::new().dimmed(),
            Self::Heading => Style::new().bold(),
            Self::Error => Red.on_default().bold(),
            Self::Hint => Cyan.on_default().bold(),
            Self::Source(number) => SOURCES[number % SOURCES.len()].on_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tones_control_the_terminal() {
        for (text, has_colors, expected) in [
            ("é\tb\r\nc\rd", false, "é\tb\r\nc\u{fffd}d"),
            ("\x1b[31mx", false, "\u{fffd}[31mx"),
            ("\x1b[31mx", true, "\x1b[31mx\x1b[0m"),
            ("\x1b]0;x\x07\x1b[8m", true, "\u{fffd}]0;x\u{fffd}\u{fffd}[8m"),
            ("\"\u{9b}\u{202e}\"", true, "\"\\u009b\\u202e\""),
        ] {
            assert_eq!(printable_with(text, has_colors), expected);
        }
        let tones = [Tone::Good, Tone::Warning, Tone::Bad, Tone::Faint, Tone::Heading, Tone::Error, Tone::Hint];
        for tone in tones.into_iter().chain((0..8).map(Tone::Source)) {
            let painted = tone.paint_if(&AtomicBool::new(true), "x");
            assert_eq!(printable_with(&painted, true), painted);
        }
    }

    #[test]
    fn the_tone_of_a_state_tells_whether_it_needs_attention() {
        for (tone, states) in [
            (Tone::Good, &["Running 5 minutes ago", "Up 1 hour (healthy)", "Ready", "3/3 (max 1 per node)"][..]),
            (Tone::Warning, &["Pending 1 second ago", "Up 1 hour (Paused)", "Ready (slow)", "Drain", "2/3"]),
            (Tone::Bad, &["Failed 1 hour ago", "Up 1 hour (unhealthy)", "Exited (1) 1 hour ago", "Down", "0/3"]),
            (Tone::Faint, &["Shutdown", "Exited (0) 1 hour ago", "0/0"]),
            (Tone::Plain, &["", "0/1 (1/1 completed)"]),
        ] {
            for state in states {
                assert_eq!(Tone::of_state(state), tone, "{state}");
            }
        }
    }
}
