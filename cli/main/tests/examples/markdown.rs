//! Finds the Markdown files, and reads their code blocks, links and headings.

use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};
use walkdir::WalkDir;

pub(super) struct Page {
    /// The path in the repository.
    pub(super) name: PathBuf,
    pub(super) blocks: Vec<CodeBlock>,
    /// The targets of links and images, each with its line.
    pub(super) links: Vec<(usize, String)>,
    /// The anchors of the headings.
    pub(super) anchors: Vec<String>,
}

pub(super) struct CodeBlock {
    pub(super) language: String,
    /// The number of the first line after the fence.
    pub(super) line: usize,
    pub(super) text: String,
}

pub(super) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

/// All pages that are checked.
pub(super) fn pages() -> Vec<Page> {
    let root = repository();
    let walks =
        [WalkDir::new(&root).max_depth(1), WalkDir::new(root.join("docs")), WalkDir::new(root.join("examples"))];
    let paths = walks.into_iter().flat_map(WalkDir::sort_by_file_name).map(|entry| entry.unwrap().into_path());
    paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .map(|path| Page::parse(path.strip_prefix(&root).unwrap().into(), &fs::read_to_string(&path).unwrap()))
        .collect()
}

impl Page {
    pub(super) fn parse(name: PathBuf, markdown: &str) -> Self {
        let mut page = Self { name, blocks: Vec::new(), links: Vec::new(), anchors: Vec::new() };
        let line_starts: Vec<usize> = markdown.match_indices('\n').map(|(offset, _)| offset + 1).collect();
        // The text since the start of the last heading or code block.
        let (mut text, mut language) = (String::new(), String::new());
        for (event, range) in Parser::new_ext(markdown, Options::ENABLE_TABLES).into_offset_iter() {
            let line = 1 + line_starts.partition_point(|start| *start <= range.start);
            match event {
                Event::Start(Tag::Heading { .. }) => text.clear(),
                Event::Start(Tag::CodeBlock(kind)) => {
                    text.clear();
                    language = if let CodeBlockKind::Fenced(name) = kind { name.to_string() } else { String::new() };
                }
                Event::Text(part) | Event::Code(part) => text += &part,
                Event::End(TagEnd::Heading(_)) => page.add_anchor(&text),
                Event::End(TagEnd::CodeBlock) => {
                    page.blocks.push(CodeBlock { language: language.clone(), line: line + 1, text: text.clone() });
                }
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push((line, dest_url.to_string()));
                }
                Event::Html(html) | Event::InlineHtml(html) => {
                    let values = [" src=\"", " href=\""].into_iter().flat_map(|start| html.split(start).skip(1));
                    page.links.extend(values.filter_map(|rest| Some((line, rest.split_once('"')?.0.to_owned()))));
                }
                _ => {}
            }
        }
        page
    }

    /// Adds the anchor that GitHub and mdBook give to a heading. A repeated heading gets a number.
    fn add_anchor(&mut self, heading: &str) {
        let mut base = heading.to_lowercase().replace(' ', "-");
        base.retain(|letter| letter.is_alphanumeric() || letter == '-' || letter == '_');
        let (mut anchor, mut repetition) = (base.clone(), 0);
        while self.anchors.contains(&anchor) {
            repetition += 1;
            anchor = format!("{base}-{repetition}");
        }
        self.anchors.push(anchor);
    }
}

#[test]
fn anchors_are_those_of_github() {
    let page = Page::parse(PathBuf::new(), "# What's `--no-verify`?\n## `skep.http`\n## Limits\ntext\n### Limits\n");
    assert_eq!(page.anchors, ["whats---no-verify", "skephttp", "limits", "limits-1"]);
}
