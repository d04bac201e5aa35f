//! Shows texts and the differences between two specifications in lines that fit on a terminal.

use console::measure_text_width;

use crate::ui::output;
use crate::ui::style::Tone;
pub(crate) use skep_client::difference::Difference;

/// The fewest columns that a text is wrapped to.
const MIN_WIDTH: usize = 5;

/// The columns of the terminal, or no limit if the output goes elsewhere.
pub(crate) fn width() -> usize {
    output::terminal_width().unwrap_or(usize::MAX)
}

/// Breaks a text into lines of at most `width` characters, if its words allow that. Lines after the first one start
/// with `indent`.
pub(crate) fn wrap(text: &str, width: usize, indent: &str) -> String {
    if measure_text_width(text) <= width {
        return text.to_owned();
    }
    let options = textwrap::Options::new(width.max(MIN_WIDTH)).subsequent_indent(indent).break_words(false);
    textwrap::fill(text, options.word_splitter(textwrap::WordSplitter::NoHyphenation))
}

/// One line for each difference, or two if its values are long. Old values are red, and new ones green.
pub(crate) fn lines(found: &[Difference], width: usize) -> String {
    let mut text = String::new();
    for difference in found {
        let path = difference.path.trim_start_matches("TaskTemplate.").trim_start_matches("ContainerSpec.");
        let change = match (difference.before.as_str(), difference.after.as_str()) {
            ("" | "null", after) => Tone::Good.paint(format!("+ {after}")),
            (before, "" | "null") => Tone::Bad.paint(format!("- {before}")),
            (before, after) => {
                let fits = measure_text_width(&format!("    {path}: {before} -> {after}")) <= width;
                let separator = if fits { " " } else { "\n        " };
                format!("{}{separator}-> {}", Tone::Bad.paint(before), Tone::Good.paint(after))
            }
        };
        text.push_str(&format!("    {path}: {change}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_not_broken() {
        for (width, expected) in [
            (80, "- the service web is failed"),
            (12, "- the\n  service\n  web is\n  failed"),
            (3, "- the\n  service\n  web\n  is\n  failed"),
        ] {
            assert_eq!(wrap("- the service web is failed", width, "  "), expected, "{width}");
        }
    }

    #[test]
    fn long_values_have_a_line_each() {
        let digest = "@sha256:0123456789abcdef0123456789abcdef";
        let difference = |path: &str, before: &str, after: &str| Difference {
            path: path.to_owned(),
            before: before.to_owned(),
            after: after.to_owned(),
        };
        let found = [
            difference("TaskTemplate.ContainerSpec.Image", "web:1", "web:2"),
            difference("TaskTemplate.ContainerSpec.Image", &format!("web:2{digest}"), "web:2@sha256:12"),
            difference("Labels.a", "1", ""),
        ];
        let expected = "    Image: web:1 -> web:2\n    Image: web:2@sha256:0123456789abcdef0123456789abcdef\n        -> \
                        web:2@sha256:12\n    Labels.a: - 1\n";
        assert_eq!(lines(&found, 60), expected);
    }
}
