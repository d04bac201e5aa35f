//! Generates the last part of `docs/reference/compose.md`, and checks that the file is current.

use std::path::Path;
use std::{env, fs};

use crate::model::other_keys::{KeyRule, TABLE};

const MARKER: &str = "<!-- The rest is generated from cli/compose/src/model/other_keys.rs: INSTA_UPDATE=always cargo test -p skep-compose reference -->\n";

fn table(title: &str, column: &str, text_of: fn(KeyRule) -> Option<&'static str>) -> String {
    let rows = TABLE.iter().filter_map(|(section, keys, rule)| {
        Some(format!("| `{}` | {section} | {} |\n", keys.join("`, `"), text_of(*rule)?))
    });
    format!("\n## {title}\n\n| key | in | {column} |\n|---|---|---|\n{}", rows.collect::<String>())
}

#[test]
fn the_reference_page_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/compose.md");
    let stored = fs::read_to_string(&path).unwrap();
    let (written, _) = stored.split_once(MARKER).unwrap();
    let ignored =
        table(
            "Keys without effect",
            "why",
            |rule| if let KeyRule::WithoutEffect(why) = rule { Some(why) } else { None },
        );
    let refused =
        table("Refused keys", "instead", |rule| if let KeyRule::Refused(advice) = rule { Some(advice) } else { None });
    let page = [written, MARKER, &ignored, &refused].concat();
    if env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
        return fs::write(path, page).unwrap();
    }
    assert!(stored == page, "docs/reference/compose.md differs from the table: run this test with INSTA_UPDATE=always");
}
