//! Generates `docs/reference/labels.md` from the table, and checks that the file is current.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::{env, fs};

use super::value::alternatives;
use super::{ALL, Definition};

const INTRODUCTION: &str = "\
# Labels

<!-- Generated from common/src/labels/table.rs: INSTA_UPDATE=always cargo test -p skep-common reference -->

Settings for which Docker's API has no field are labels, so that they work with the `docker` command and in stack files.

| object | flag | in a stack file |
|---|---|---|
| a service | `service create --label` | `deploy.labels` of the service |
| the containers of a service | `service create --container-label` | `labels` of the service |
| a container | `run --label` | |
| a volume | `volume create --label`, or `volume-label` in `--mount` | `labels` of the volume |
| a node | `node update --label-add` | |

Names that begin with `skep.` are reserved. Skep refuses a request with such a label if the name is unknown, if the value is invalid,
or if the label is for another kind of object. A label that an object already has does not prevent its update or rollback. Labels of
images have no effect.
";

fn section(label: &Definition) -> String {
    let text: String = label.text.lines().map(|line| format!("{}\n", line.trim())).collect();
    let facts = [
        Some(format!("- On: {}\n", alternatives(label.objects))),
        Some(format!("- Value: {}\n", (label.syntax)())),
        (label.default)().map(|default| format!("- Default: `{default}`\n")),
        label.needs.filter(|needed| *needed != label.name).map(|needed| format!("- Needs: `{needed}`\n")),
    ];
    format!("\n## `{}`\n\n{text}\n{}", label.name, facts.into_iter().flatten().collect::<String>())
}

#[test]
fn the_reference_page_is_current() {
    let page = INTRODUCTION.to_owned() + &ALL.iter().map(section).collect::<String>();
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference");
    let path = directory.join("labels.md");
    if env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
        fs::create_dir_all(directory).unwrap();
        fs::write(&path, &page).unwrap();
    }
    let is_current = fs::read_to_string(path).is_ok_and(|stored| stored == page);
    assert!(is_current, "docs/reference/labels.md differs from the table: run this test with INSTA_UPDATE=always");
}

#[test]
fn names_are_unique_and_defaults_are_valid() {
    for label in ALL {
        assert_eq!(ALL.iter().filter(|other| other.matches(label.name)).count(), 1, "{}", label.name);
        assert_eq!((label.default)().map_or(Ok(()), |default| (label.check)(&default)), Ok(()), "{}", label.name);
    }
}
