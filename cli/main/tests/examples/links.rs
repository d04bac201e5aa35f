//! Checks that each relative link leads to a file, and to a heading of that file if it has an anchor.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::Report;
use super::markdown::{self, Page};

#[test]
fn the_links_in_the_documentation_resolve() {
    let (root, pages, mut report) = (markdown::repository(), markdown::pages(), Report::default());
    for page in &pages {
        for (line, link) in page.links.iter().filter(|(_, link)| !link.contains(':')) {
            report.add("links", page, *line, check(&root, &pages, page, link));
        }
    }
    report.assert_success(&[("links", 300)]);
}

fn check(root: &Path, pages: &[Page], page: &Page, link: &str) -> Result<()> {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let own_path = root.join(&page.name);
    let path = if file.is_empty() { own_path } else { own_path.with_file_name(file) };
    let path = path.canonicalize().with_context(|| link.to_owned())?;
    if !anchor.is_empty() {
        let target = pages.iter().find(|other| root.join(&other.name) == path);
        ensure!(target.is_some_and(|target| target.anchors.iter().any(|own| own == anchor)), "{link}: no such heading");
    }
    Ok(())
}
