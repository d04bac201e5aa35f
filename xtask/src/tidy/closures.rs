//! A closure parameter is named after what it holds, so that the body can be read without the receiver's type.

use crate::world::World;

/// A name that says nothing about the value.
const VAGUE: &str = "it";

/// Returns an error for each line with a closure parameter that has the vague name.
pub(super) fn check(world: &World) -> Vec<String> {
    let mut found = Vec::new();
    for (_, file) in world.rust() {
        for (number, _) in file.text.lines().enumerate().filter(|(_, line)| has_vague_parameter(line)) {
            let place = format!("{}:{}", file.path, number + 1);
            found.push(format!("{place}: name the closure parameter `{VAGUE}` after what it holds, such as `task`"));
        }
    }
    found
}

fn has_vague_parameter(line: &str) -> bool {
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    let is_comment = line.trim_start().starts_with("//");
    !is_comment && parameter_lists(line).flat_map(|list| list.split(is_separator)).any(|word| word == VAGUE)
}

/// The texts between the bars of the closures in a formatted line. Operators have a space after their bar.
fn parameter_lists(line: &str) -> impl Iterator<Item = &str> {
    line.match_indices('|').filter_map(move |(at, _)| {
        let (list, _) = line[at + 1..].split_once('|')?;
        let begins_expression = line[..at].ends_with([' ', '(', '[', '&']);
        (begins_expression && !list.starts_with(' ')).then_some(list)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    #[test]
    fn a_vague_closure_parameter_is_refused() {
        for (line, count) in [
            ("tasks.map(|NAME| NAME.id)", 1),
            ("let is_live = |NAME: &Task| NAME.is_live();", 1),
            ("tasks.filter(move |(_, NAME)| NAME.is_live())", 1),
            ("ports.map(|port| port + 1).any(|&NAME| NAME > 1)", 1),
            ("tasks.map(|task| task.id)", 0),
            ("limits.map(|limit, has_NAME| limit)", 0),
            ("result.map_err(|_| \"NAME failed\").map(|task| task.id)", 0),
            ("let is_set = a || log(\"NAME is set\") || b;", 0),
            ("let row = \"| name | NAME is set |\";", 0),
            ("// Not `map(|NAME| NAME.id)`.", 0),
        ] {
            let line = line.replace("NAME", VAGUE);
            let found = check(&world(vec![krate("skep", "x", &[])], &[("x/src/a.rs", &line)]));
            assert_eq!(found.len(), count, "{line}: {found:?}");
        }
    }
}
