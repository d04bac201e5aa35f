//! Reads the input of all checks once: the crates from cargo, and the files from git.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, Package as CargoPackage, TargetKind};

/// The condition of dependencies that only Linux has.
pub(crate) const LINUX: &str = r#"cfg(target_os = "linux")"#;

/// A text file of the repository.
#[derive(Debug, Clone)]
pub(crate) struct TextFile {
    /// Relative to the root, with `/`.
    pub(crate) path: String,
    /// Its content.
    pub(crate) text: String,
}

/// A crate of the workspace.
#[derive(Debug, Clone, Default)]
pub(crate) struct Crate {
    /// Package name.
    pub(crate) name: String,
    /// Directory relative to the root; what `Cargo.toml` lists as a member.
    pub(crate) dir: String,
    /// Direct dependencies that the product has, without those of tests and build scripts.
    pub(crate) dependencies: Vec<String>,
    /// Those of the dependencies that it has only on Linux.
    pub(crate) linux_dependencies: Vec<String>,
    /// Direct dependencies of tests.
    pub(crate) dev_dependencies: Vec<String>,
    /// Source files of its libraries and binaries, relative to the root.
    pub(crate) roots: Vec<String>,
}

/// The input of all checks.
#[derive(Debug, Clone, Default)]
pub(crate) struct World {
    /// Absolute path of the workspace.
    pub(crate) root: String,
    /// The home directory of the user.
    pub(crate) home: String,
    pub(crate) crates: Vec<Crate>,
    /// Text files that git tracks or does not ignore.
    pub(crate) files: Vec<TextFile>,
    /// All files and directories, relative to the root.
    pub(crate) paths: Vec<String>,
}

impl World {
    /// Absolute path of the workspace.
    pub(crate) fn root() -> PathBuf {
        let here = Path::new(env!("CARGO_MANIFEST_DIR"));
        here.parent().unwrap_or(here).to_owned()
    }

    /// Reads crates and files.
    pub(crate) fn read() -> Result<Self> {
        let root = Self::root();
        let metadata = MetadataCommand::new().current_dir(&root).no_deps().exec().context("cargo metadata failed")?;
        let (files, paths) = read_files(&root)?;
        Ok(Self {
            root: root.to_string_lossy().into_owned(),
            home: std::env::var("HOME").unwrap_or_default(),
            crates: crates(&metadata),
            files,
            paths,
        })
    }

    /// The text of a file.
    pub(crate) fn text(&self, path: &str) -> Option<&str> {
        self.files.iter().find(|file| file.path == path).map(|file| file.text.as_str())
    }

    /// The crate of a file: the one with the longest matching directory.
    pub(crate) fn crate_of(&self, path: &str) -> Option<&Crate> {
        let inside = |krate: &&Crate| path.strip_prefix(krate.dir.as_str()).is_some_and(|rest| rest.starts_with('/'));
        self.crates.iter().filter(inside).max_by_key(|krate| krate.dir.len())
    }

    /// Rust files of the workspace's crates.
    pub(crate) fn rust(&self) -> impl Iterator<Item = (&Crate, &TextFile)> {
        let rust = self.files.iter().filter(|file| file.path.ends_with(".rs"));
        rust.filter_map(|file| Some((self.crate_of(&file.path)?, file)))
    }
}

fn crates(metadata: &Metadata) -> Vec<Crate> {
    let ours = metadata.workspace_packages();
    ours.into_iter().map(|package| one_crate(metadata, package)).collect()
}

fn one_crate(metadata: &Metadata, package: &CargoPackage) -> Crate {
    let relative = |path: &cargo_metadata::camino::Utf8Path| {
        path.strip_prefix(&metadata.workspace_root).map(ToString::to_string).unwrap_or_default()
    };
    let of_kind = |kind| {
        let chosen = package.dependencies.iter().filter(move |dependency| dependency.kind == kind);
        chosen.map(|dependency| dependency.name.clone()).collect()
    };
    let for_linux = package.dependencies.iter().filter(|dependency| {
        dependency.kind == DependencyKind::Normal
            && dependency.target.as_ref().is_some_and(|target| target.to_string() == LINUX)
    });
    let is_root = |kinds: &[TargetKind]| kinds.iter().any(|kind| matches!(kind, TargetKind::Lib | TargetKind::Bin));
    Crate {
        name: package.name.to_string(),
        dir: package.manifest_path.parent().map(relative).unwrap_or_default(),
        dependencies: of_kind(DependencyKind::Normal),
        linux_dependencies: for_linux.map(|dependency| dependency.name.clone()).collect(),
        dev_dependencies: of_kind(DependencyKind::Development),
        roots: package
            .targets
            .iter()
            .filter(|target| is_root(&target.kind))
            .map(|target| relative(&target.src_path))
            .collect(),
    }
}

fn read_files(root: &Path) -> Result<(Vec<TextFile>, Vec<String>)> {
    let output = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard", "-z"])
        .current_dir(root)
        .output()
        .context("git could not be started")?;
    if !output.status.success() {
        bail!("git ls-files failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    let listed = String::from_utf8(output.stdout).context("a file name is not UTF-8")?;
    let (mut files, mut paths) = (Vec::new(), Vec::new());
    for path in listed.split('\0').filter(|path| !path.is_empty()) {
        // A file that was deleted but not committed, or a dangling link.
        if !root.join(path).is_file() {
            continue;
        }
        let mut parent = path;
        while let Some((dir, _)) = parent.rsplit_once('/') {
            parent = dir;
            paths.push(dir.to_owned());
        }
        paths.push(path.to_owned());
        let bytes = std::fs::read(root.join(path)).with_context(|| format!("{path} can't be read"))?;
        if let Ok(text) = String::from_utf8(bytes) {
            files.push(TextFile { path: path.to_owned(), text });
        }
    }
    paths.sort();
    paths.dedup();
    Ok((files, paths))
}
