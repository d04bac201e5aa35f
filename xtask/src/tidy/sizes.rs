//! Limits the size of the documents that are read as a whole, and the width of comments, which rustfmt does not wrap.

use crate::world::World;

/// About ten minutes of reading.
const ARCHITECTURE_BYTES: usize = 16_000;

/// About five minutes of reading. The lists of defects at the end do not count.
const LIMITS_BYTES: usize = 8_000;

/// In characters, as `max_width` in `rustfmt.toml`.
const COMMENT_WIDTH: usize = 120;

pub(super) fn documents(world: &World) -> Vec<String> {
    let mut wrong = Vec::new();
    let bytes = world.text("ARCHITECTURE.md").map_or(0, str::len);
    if bytes > ARCHITECTURE_BYTES {
        wrong.push(format!("ARCHITECTURE.md: {bytes} bytes, over {ARCHITECTURE_BYTES}: move details to the crates"));
    }
    let bytes = world.text("docs/limits.md").map_or(0, bytes_before_defects);
    if bytes > LIMITS_BYTES {
        wrong.push(format!(
            "docs/limits.md: {bytes} bytes before the defects, over {LIMITS_BYTES}: move behaviour to the references"
        ));
    }
    wrong
}

fn bytes_before_defects(text: &str) -> usize {
    let begins_defects = |line: &str| line.starts_with('#') && line.to_lowercase().contains("defects");
    text.split_inclusive('\n').take_while(|line| !begins_defects(line)).map(str::len).sum()
}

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
    fn documents_have_a_size_limit_without_their_defects() {
        for (path, start, bytes, errors) in [
            ("ARCHITECTURE.md", "", ARCHITECTURE_BYTES, 0),
            ("ARCHITECTURE.md", "", ARCHITECTURE_BYTES + 1, 1),
            ("docs/limits.md", "", LIMITS_BYTES, 0),
            ("docs/limits.md", "See the defects.\n", LIMITS_BYTES + 1, 1),
            ("docs/limits.md", "## Open defects\n", LIMITS_BYTES + 1, 0),
            ("docs/limits.md", "## Defects\n### Networks\n", 2 * LIMITS_BYTES, 0),
        ] {
            let text = format!("{start:x<bytes$}");
            assert_eq!(documents(&world(Vec::new(), &[(path, &text)])).len(), errors, "{path}: {start:?}, {bytes}");
        }
    }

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
