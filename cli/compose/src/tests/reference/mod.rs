//! Gives the same files to Skep and to the real `docker compose config`, and compares the results field by field.

mod fields;
mod generated;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{Disk, Example, STACK, load, variables};
use crate::{Error, Problem, Project};

/// The program `docker-compose`.
struct Compose(PathBuf);

/// How the two programs have read a project.
enum Comparison {
    Same(Box<Project>),
    BothRefuse,
    /// Skep accepts some files that Compose refuses, such as one with a number in `command`.
    OnlyComposeRefuses(String),
    Different(String),
}

impl Compose {
    fn find() -> Option<Self> {
        let own = std::env::current_exe().unwrap();
        let found =
            own.ancestors().map(|above| above.join("test-clients/compose/docker-compose")).find(|path| path.exists());
        if found.is_none() {
            println!("UNTESTED: compose is not in test-clients of the build directory: `make setup-test` installs it");
        }
        found.map(Self)
    }

    fn compare(&self, directory: &Path, files: &[PathBuf]) -> Comparison {
        let mut command = Command::new(&self.0);
        command.current_dir(directory).env_clear().envs(variables()).args(["--project-name", STACK]);
        for file in files {
            command.arg("--file").arg(file);
        }
        let output = command.args(["--all-resources", "config", "--format", "json"]).output().unwrap();
        let theirs = serde_json::from_slice::<Value>(&output.stdout).ok().filter(|_| output.status.success());
        match (load(directory, files), theirs) {
            (Err(_), None) => Comparison::BothRefuse,
            (Ok(_), None) => Comparison::OnlyComposeRefuses(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
            (Err(error), Some(_)) => Comparison::Different(format!("only Skep refuses it: {error}")),
            (Ok(ours), Some(theirs)) => {
                match fields::differences(&ours, &theirs).or_else(|| differs_when_printed(&ours)) {
                    None => Comparison::Same(Box::new(ours)),
                    Some(differences) => Comparison::Different(differences),
                }
            }
        }
    }

    /// Compares projects in the notation of [`Example`]. Compose has to accept `valid` ones.
    fn agrees_on(&self, examples: impl IntoIterator<Item = String>, is_valid: bool) {
        let mut failures = Vec::new();
        for text in examples {
            let problem = match (self.compare(Example::new(&text).path(), &[]), is_valid) {
                (Comparison::Same(_), true) | (Comparison::BothRefuse, false) => continue,
                (Comparison::Same(_), false) => "both accept it".to_owned(),
                (Comparison::BothRefuse, true) => format!("both refuse it: {}", Example::new(&text).error()),
                (Comparison::OnlyComposeRefuses(why), _) => format!("only Compose refuses it: {why}"),
                (Comparison::Different(differences), _) => differences,
            };
            failures.push(format!("{problem}\nin:\n{text:.3000}"));
        }
        assert!(failures.is_empty(), "{} projects:\n{}", failures.len(), failures.join("\n\n"));
    }
}

/// The output of `skep stack config` has to mean the same as the files.
fn differs_when_printed(project: &Project) -> Option<String> {
    let printed = format!("{}\n#--- .env\nCOMPOSE_PROFILES=*", project.to_yaml().unwrap());
    match load(Example::new(&printed).path(), &[]) {
        Ok(again) => {
            fields::differences(&again, &project.printed().unwrap()).map(|found| format!("when printed: {found}"))
        }
        Err(error) => Some(format!("when printed: {error}")),
    }
}

/// The projects of a file. A line `#=== TITLE` starts each.
fn projects(text: &str) -> impl Iterator<Item = String> {
    text.split("#=== ").skip(1).map(|project| format!("# {project}"))
}

#[test]
fn written_projects_mean_what_they_mean_to_compose() {
    let Some(compose) = Compose::find() else { return };
    let services: String = (0..120).map(|number| format!("  s{number}: *all\n")).collect();
    let anchors = format!("x-all: &all {{ image: i, environment: {{ A: 1 }} }}\nservices:\n{services}");
    compose.agrees_on(projects(include_str!("valid.txt")).chain([anchors]), true);
    compose.agrees_on(projects(include_str!("invalid.txt")), false);
}

/// Prints how Skep reads the Compose files below a directory, and whether it would deploy them:
/// `SKEP_COMPOSE_FILES=DIRECTORY cargo test -p skep-compose public -- --ignored --nocapture`
#[test]
#[ignore = "needs a directory with Compose files"]
fn public_projects_mean_what_they_mean_to_compose() {
    let (compose, root) = (Compose::find().unwrap(), std::env::var("SKEP_COMPOSE_FILES").unwrap());
    let is_compose_file = |name: &str| name.contains("compose") && (name.ends_with(".yaml") || name.ends_with(".yml"));
    let entries = walkdir::WalkDir::new(root).sort_by_file_name().into_iter().map(Result::unwrap);
    let (mut counts, mut different) = (BTreeMap::<String, usize>::new(), 0);
    for entry in entries.filter(|entry| is_compose_file(&entry.file_name().to_string_lossy())) {
        let (result, details) = match compose.compare(entry.path().parent().unwrap(), &[entry.path().to_owned()]) {
            Comparison::Same(project) => match project.convert(STACK, &Disk) {
                Ok(_) => ("same, and converted".to_owned(), String::new()),
                Err(error) => (format!("same, and refused: {}", reason(&error)), error.to_string()),
            },
            Comparison::BothRefuse => ("refused by both".to_owned(), String::new()),
            Comparison::OnlyComposeRefuses(why) => ("refused by Compose only".to_owned(), why),
            Comparison::Different(differences) => {
                different += 1;
                ("different".to_owned(), differences)
            }
        };
        if !details.is_empty() {
            println!("{}: {result}\n    {}", entry.path().display(), details.replace('\n', "\n    "));
        }
        *counts.entry(result).or_default() += 1;
    }
    counts.iter().for_each(|(result, count)| println!("{count:5} {result}"));
    assert_eq!(different, 0);
}

/// The kind of an error, without the names of a project.
fn reason(error: &Error) -> &str {
    match error.problem {
        Problem::MissingSource(_) => "the source of a bind mount is missing",
        Problem::Unreadable(_) => "a file is missing",
        _ => error.place.rsplit('.').next().unwrap_or_default(),
    }
}
