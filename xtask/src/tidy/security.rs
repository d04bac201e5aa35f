//! Checks that each promise in `SECURITY.md` names a test, and that the test exists.

use crate::world::World;

const FILE: &str = "SECURITY.md";
/// The header of the tables with promises. Their last column has the tests.
const HEADER: &str = "| promise | test |";

pub(super) fn check(world: &World) -> Vec<String> {
    let Some(text) = world.text(FILE) else { return vec![format!("{FILE} is missing")] };
    let exists = |test: &str| {
        let definition = format!("fn {test}(");
        world.rust().any(|(_, file)| file.text.contains(&definition))
    };
    let mut errors = Vec::new();
    for table in text.split(HEADER).skip(1) {
        // The rest of the header's line and the line below it come first.
        for row in table.lines().skip(2).take_while(|line| line.starts_with('|')) {
            let cell = row.trim_end_matches('|').rsplit('|').next().unwrap_or_default();
            let tests: Vec<&str> = cell.split('`').skip(1).step_by(2).collect();
            if tests.is_empty() {
                errors.push(format!("{FILE}: name the test of this promise: {row}"));
            }
            let missing = tests.into_iter().filter(|test| !exists(test));
            errors.extend(missing.map(|test| format!("{FILE}: there is no test {test}; write its new name")));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::testing::{krate, world};

    #[test]
    fn a_promise_needs_an_existing_test() {
        for (row, errors) in
            [("| No `x`. | `it_holds` |", 0), ("| No `x`. | `it_holds`, `gone` |", 1), ("| No `x`. | |", 1)]
        {
            let text = format!("{HEADER}\n|---|---|\n{row}\n\n| other | `table` |\n");
            let files = [(FILE, text.as_str()), ("x/src/a.rs", "fn it_holds() {}")];
            assert_eq!(check(&world(vec![krate("skep", "x", &[])], &files)).len(), errors, "{row}");
        }
    }
}
