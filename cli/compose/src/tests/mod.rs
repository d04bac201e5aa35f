//! Tests of whole projects, whose files are in a temporary directory.
#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stdout)]

#[cfg(unix)]
mod binds;
mod hostile;
mod keys;
#[cfg(target_os = "linux")]
mod page;
#[cfg(target_os = "linux")]
mod reference;
#[cfg(windows)]
mod windows;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::Value;

use crate::error::Result;
use crate::{Converted, Project, ProjectFiles, Sources};

const STACK: &str = "shop";

struct Disk;

impl ProjectFiles for Disk {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }
}

/// The user's variables.
fn variables() -> BTreeMap<String, String> {
    [(skep_common::path::HOME_VARIABLE, "/home/user"), ("TOWN", "Rome"), ("EMPTY", "")]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into()
}

/// Reads the project in a directory. `files`: its Compose files, unless they have their default names.
fn load(directory: &Path, files: &[PathBuf]) -> Result<Project> {
    Project::load(&Sources {
        files: files.to_vec(),
        env_files: Vec::new(),
        profiles: Vec::new(),
        variables: variables(),
        stack: Some(STACK),
        current_directory: directory.to_owned(),
        access: &Disk,
    })
}

/// The files of a project.
struct Example(tempfile::TempDir);

impl Example {
    /// The text of `compose.yaml`. A line `#--- NAME` starts another file.
    fn new(text: &str) -> Self {
        let example = Self(tempfile::tempdir().unwrap());
        for file in format!("compose.yaml\n{text}").split("\n#--- ") {
            let (name, content) = file.split_once('\n').unwrap_or((file, ""));
            let path = example.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, content).unwrap();
            // Independent of the user's umask.
            #[cfg(unix)]
            for below in path.ancestors().take_while(|below| *below != example.path()) {
                set_mode(below, if below.is_dir() { 0o755 } else { 0o644 });
            }
        }
        example
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn convert(&self) -> Result<Converted> {
        load(self.path(), &[])?.convert(STACK, &Disk)
    }

    /// The message of the error, without the temporary directory.
    fn error(&self) -> String {
        self.convert().unwrap_err().to_string().replace(&self.path().join("").display().to_string(), "")
    }
}

#[cfg(unix)]
fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
}

/// The specification of a service as the Engine API has it.
fn spec(converted: &Converted, key: &str) -> Value {
    let name = Some(format!("{STACK}_{key}"));
    serde_json::to_value(&converted.document.services.iter().find(|service| service.spec.name == name).unwrap().spec)
        .unwrap()
}
