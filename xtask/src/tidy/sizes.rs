//! Limits the width of comments, which rustfmt does not wrap.

use crate::world::World;

/// In characters, as `max_width` in `rustfmt.toml`.
const COMMENT_WIDTH: usize = 120;

pub(super) fn comments(world: &World) -> Vec<String> {
    let mut wrong = Vec::new();
    for (_, file) in world.rust() {
        for (number, _) in file.text.lines().enumerate().filter(|(_, line)| is_wide_comment(line)) {
            wrong.push(format!("{}:{}: wrap this comment at {COMMENT_WIDTH} characters", file.path, number + 1));
        }
    }
    wrong
}

/// Table rows and URLs can't be wrapped, so they may be wider.
fn is_wide_comment(line: &str) -> bool {
    let Some(comment) = line.trim_start().strip_prefix("//") else {
        return false;
    };
    let is_table_row = comment.trim_start_matches(['/', '!', ' ']).starts_with('|');
    line.chars().count() > COMMENT_WIDTH && !is_table_row && !comment.contains("://")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    #[test]
    fn comments_keep_to_the_line_width() {
        for (start, width, errors) in [
            ("// µs", 120, 0),
            ("// ", 121, 1),
            ("    /// ", 121, 1),
            ("//! ", 121, 1),
            ("//! | a row | ", 121, 0),
            ("/// https://example.org/", 121, 0),
            ("f(); // ", 121, 0),
        ] {
            let text = format!("{start:x<width$}");
            let wrong = comments(&world(vec![krate("skep", "x", &[])], &[("x/src/a.rs", &text)]));
            assert_eq!(wrong.len(), errors, "{text}");
        }
    }
}
