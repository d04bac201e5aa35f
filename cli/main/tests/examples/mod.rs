//! Checks the Markdown files in the root of the repository, in `docs/` and in `examples/`: their commands, Compose
//! files and settings are valid, and their links lead somewhere. Nothing is executed.
//!
//! `docs/reference/commands.md` is generated from `--help`, so the examples in the help are checked too.

mod labels;
mod links;
mod markdown;
mod shell;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use skep_compose::{PathInfo, PathKind, Project, ProjectFiles, Sources};

use markdown::{CodeBlock, Page};

/// A YAML example with one of these keys at its top level is a Compose file.
const COMPOSE_KEYS: [&str; 6] = ["services:", "volumes:", "networks:", "secrets:", "configs:", "x-skep:"];
const COMPOSE_FILE: &str = "/shop/compose.yaml";

thread_local! {
    /// Building the parser takes much longer than using it.
    static PARSER: RefCell<clap::Command> = RefCell::new(skep_cli::command_definition());
}

/// The results of the checks of all pages.
#[derive(Default)]
struct Report {
    /// The number of checks of each kind.
    counts: BTreeMap<&'static str, usize>,
    failures: Vec<String>,
}

impl Report {
    fn add(&mut self, kind: &'static str, page: &Page, line: usize, result: Result<()>) {
        *self.counts.entry(kind).or_default() += 1;
        if let Err(error) = result {
            self.failures.push(format!("{}:{line}: {error:#}", page.name.display()));
        }
    }

    /// Fails with all failures. Too few checks of a kind mean that this test no longer finds the examples.
    fn assert_success(mut self, minimum_counts: &[(&str, usize)]) {
        for (kind, minimum) in minimum_counts {
            let count = self.counts.get(kind).copied().unwrap_or(0);
            if count < *minimum {
                self.failures.push(format!("found only {count} {kind}, expected at least {minimum}"));
            }
        }
        assert!(self.failures.is_empty(), "checked {:?}:\n{}", self.counts, self.failures.join("\n"));
    }
}

#[test]
fn the_examples_in_the_documentation_are_valid() {
    let mut report = Report::default();
    for page in markdown::pages() {
        // mdBook replaces `{{#include}}` with a file that has a test of its own.
        for block in page.blocks.iter().filter(|block| !block.text.starts_with("{{#include")) {
            match block.language.as_str() {
                "sh" | "bash" | "shell" => check_script(&mut report, &page, block, &block.text),
                "console" | "text" => check_script(&mut report, &page, block, &shell::typed_lines(&block.text)),
                "yaml" | "yml" => check_yaml(&mut report, &page, block),
                "toml" => report.add("settings files", &page, block.line, check_settings(&block.text)),
                _ => {}
            }
        }
    }
    report.assert_success(&[("commands", 400), ("labels", 80), ("Compose files", 50), ("settings files", 3)]);
}

fn check_script(report: &mut Report, page: &Page, block: &CodeBlock, script: &str) {
    for command in shell::commands(script) {
        let line = block.line + command.line;
        let Some(words) = command.words() else {
            report.add("commands", page, line, Err(anyhow::anyhow!("a quote is not closed: {}", command.text)));
            continue;
        };
        for arguments in shell::calls_of("skep", &words) {
            report.add("commands", page, line, check_command(arguments));
        }
        for group in labels::in_command(&words) {
            report.add("labels", page, line, group.check());
        }
    }
}

fn check_command(arguments: &[String]) -> Result<()> {
    match PARSER.with_borrow_mut(|parser| parser.try_get_matches_from_mut(arguments)) {
        // `--help` and `--version` end the parser too, but are no mistakes.
        Err(error) if error.use_stderr() => {
            let text = error.to_string();
            bail!("{}: {}", arguments.join(" "), text.split("\n\n").next().unwrap_or_default())
        }
        _ => Ok(()),
    }
}

fn check_yaml(report: &mut Report, page: &Page, block: &CodeBlock) {
    let is_compose_file = block.text.lines().any(|line| COMPOSE_KEYS.iter().any(|key| line.starts_with(key)));
    if is_compose_file {
        report.add("Compose files", page, block.line, check_compose_file(&block.text));
    }
    match serde_saphyr::from_str(&block.text) {
        Ok(document) => {
            for group in labels::in_yaml(&document, is_compose_file) {
                report.add("labels", page, block.line, group.check());
            }
        }
        Err(error) => report.add("YAML files", page, block.line, Err(error.into())),
    }
}

/// Reads a Compose file as `skep stack deploy` does. An example may leave out `services`.
fn check_compose_file(text: &str) -> Result<()> {
    let has_services = text.lines().any(|line| line.starts_with("services:"));
    let completion = if has_services { "" } else { "\nservices: {web: {image: example/shop}}\n" };
    let files = ExampleFiles { compose_file: &format!("{text}{completion}") };
    let project = Project::load(&Sources {
        files: vec![COMPOSE_FILE.into()],
        env_files: Vec::new(),
        profiles: Vec::new(),
        variables: variables(text),
        stack: Some("shop"),
        current_directory: PathBuf::from("/shop"),
        access: &files,
    })?;
    project.convert("shop", &files)?;
    Ok(())
}

/// A value for each word in capitals that the file could use as a variable. It is valid as a number and as a name.
fn variables(text: &str) -> BTreeMap<String, String> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let names = words.filter(|word| word.starts_with(|first: char| first.is_ascii_uppercase()));
    names.filter(|name| !name.starts_with("COMPOSE_")).map(|name| (name.to_owned(), "1".to_owned())).collect()
}

/// The project of an example. Every file that the example refers to exists.
struct ExampleFiles<'a> {
    compose_file: &'a str,
}

impl ProjectFiles for ExampleFiles<'_> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let is_yaml = path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
        let other_file = if is_yaml { "services: {}\n" } else { "NAME=value\n" };
        Ok(if path == Path::new(COMPOSE_FILE) { self.compose_file } else { other_file }.into())
    }

    fn inspect(&self, path: &Path) -> io::Result<PathInfo> {
        Ok(PathInfo { kind: PathKind::File(self.read(path)?.len() as u64), mode: 0o644, uid: 0, gid: 0 })
    }
}

/// Reads a settings file as the daemon does.
fn check_settings(text: &str) -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, text)?;
    skep_daemon::config::load(&skep_daemon::Options { config: Some(file.path().into()), ..Default::default() })?;
    Ok(())
}

#[test]
fn mistakes_in_examples_are_found() {
    for (language, text, expected) in [
        ("sh", "skep status\nskep service create --replica 3 app", "page.md:3: skep service create --replica 3"),
        ("sh", "echo $(sudo skep stak ls)", "unrecognized subcommand 'stak'"),
        ("sh", "skep service create -l skep.http.sticky=true web", "has no effect without skep.http"),
        ("sh", "docker service update --label-add skep.rebalance=yes web", "use auto or off"),
        ("sh", "skep service create --label=skep.privileged=true web", "has no effect on a service"),
        ("sh", "skep run --mount source=db,target=/db,volume-label=skep.standby=auto db", "unknown label"),
        ("yaml", "services:\n  web: {image: web, imag: web}", "imag"),
        ("yaml", "services:\n  web: {image: web, labels: [skep.http=shop.test]}", "has no effect on the containers"),
        ("yaml", "volumes:\n  db: {labels: {skep.backup.keep: 0}}", "skep.backup.keep=0"),
        ("yaml", "labels: {skep.http.prot: 80}", "unknown label"),
    ] {
        let page = Page::parse("page.md".into(), &format!("```{language}\n{text}\n```\n"));
        let (mut report, block) = (Report::default(), &page.blocks[0]);
        match language {
            "sh" => check_script(&mut report, &page, block, &block.text),
            _ => check_yaml(&mut report, &page, block),
        }
        assert!(report.failures.concat().contains(expected), "{text}: {:?}", report.failures);
    }
    assert!(check_settings("data-directory = '/data'").is_err());
}
