//! Boot files for virtual machines: a kernel from an unpacked package, and an initial file system (initramfs).
//!
//! The initramfs is a cpio archive in the "newc" format (see the kernel's
//! Documentation/driver-api/early-userspace/buffer-format.rst). The lab uses this for its nodes, and tests use it to
//! run with other kernels than the host's.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

/// An unpacked kernel package.
#[derive(Debug, Clone)]
pub struct Kernel {
    /// The kernel image.
    pub image: PathBuf,
    /// Directory of the kernel modules.
    modules: PathBuf,
}

impl Kernel {
    /// Finds the kernel in a directory with an unpacked package.
    ///
    /// # Errors
    /// The directory has no kernel, or several.
    pub fn unpacked(place: &Path) -> Result<Self> {
        let image = single_entry(&place.join("boot"), "vmlinuz-")?;
        // In packages newer than Debian 12, the directory is below /usr.
        let lib = [place.join("usr/lib/modules"), place.join("lib/modules")].into_iter().find(|path| path.exists());
        let modules = single_entry(&lib.context("the kernel has no modules")?, "")?.join("kernel");
        Ok(Kernel { image, modules })
    }
}

/// The only entry of a directory whose name starts with `prefix`.
fn single_entry(directory: &Path, prefix: &str) -> Result<PathBuf> {
    let entries = std::fs::read_dir(directory).with_context(|| directory.display().to_string())?;
    let mut found = entries.flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    let first = found.next().with_context(|| format!("no file matches {prefix}* in {}", directory.display()))?;
    if found.next().is_some() {
        bail!(
            "several files match {prefix}* in {}: empty the directory and unpack one kernel into it",
            directory.display()
        );
    }
    Ok(first.path())
}

enum FileNode {
    Directory,
    File(Vec<u8>),
    Link(String),
}

/// Content of the initramfs, by absolute path.
pub struct Tree(BTreeMap<PathBuf, FileNode>);

/// Directories that each initramfs has.
const DIRECTORIES: [&str; 13] =
    ["proc", "sys", "dev", "tmp", "scratch", "run", "mnt", "etc", "root", "modules", "var/lib", "usr/bin", "usr/lib64"];

impl Tree {
    /// Creates a tree with directories, and busybox as the shell.
    ///
    /// # Errors
    /// busybox is not installed.
    pub fn with_busybox() -> Result<Self> {
        let mut tree = Tree(BTreeMap::new());
        for path in DIRECTORIES {
            tree.directory(&Path::new("/").join(path));
        }
        for (name, target) in [("bin", "usr/bin"), ("sbin", "usr/bin"), ("lib", "usr/lib"), ("lib64", "usr/lib64")] {
            tree.0.insert(Path::new("/").join(name), FileNode::Link(target.into()));
        }
        let busybox = std::fs::read("/usr/bin/busybox").context("install the package busybox-static")?;
        tree.file("/usr/bin/busybox".as_ref(), busybox);
        let applets = Command::new("/usr/bin/busybox").arg("--list").output()?;
        for applet in String::from_utf8(applets.stdout)?.lines().filter(|applet| *applet != "busybox") {
            tree.0.insert(Path::new("/usr/bin").join(applet), FileNode::Link("busybox".into()));
        }
        Ok(tree)
    }

    /// Adds a program of the host, with the libraries that it is linked to.
    ///
    /// # Errors
    /// A file can't be read.
    pub fn program(&mut self, path: &Path) -> Result<()> {
        self.program_at(path, path)
    }

    /// Adds a program of the host at another path, with its libraries.
    ///
    /// # Errors
    /// A file can't be read.
    pub fn program_at(&mut self, path: &Path, at: &Path) -> Result<()> {
        self.file(at, std::fs::read(path).with_context(|| path.display().to_string())?);
        let output = Command::new("ldd").arg(path).output().context("ldd")?;
        let text = String::from_utf8(output.stdout)?;
        for library in text.split_whitespace().filter(|word| word.starts_with('/') && !word.ends_with(':')) {
            let bytes = std::fs::read(library).with_context(|| library.to_owned())?;
            // If /lib is not a link to /usr/lib, libraries are also searched below /usr.
            let below = if library.starts_with("/lib") { format!("/usr{library}") } else { library.to_owned() };
            self.file(below.as_ref(), bytes);
        }
        Ok(())
    }

    /// Adds kernel modules with their dependencies, as `/modules/00.ko` and so on, in loading order. Modules that are
    /// built into the kernel are skipped.
    ///
    /// # Errors
    /// A module can't be read.
    pub fn modules(&mut self, kernel: &Kernel, names: &[&str]) -> Result<()> {
        let mut found = BTreeMap::new();
        find_modules(&kernel.modules, &mut found)?;
        let mut order = Vec::new();
        for name in names {
            add_module(name, &found, &mut order, 0)?;
        }
        for (number, (_, bytes)) in order.into_iter().enumerate() {
            self.file(Path::new(&format!("/modules/{number:03}.ko")), bytes);
        }
        Ok(())
    }

    /// Adds a symbolic link.
    pub fn link(&mut self, path: &Path, target: &str) {
        self.0.insert(path.to_owned(), FileNode::Link(target.to_owned()));
    }

    /// Adds an executable file.
    pub fn file(&mut self, path: &Path, bytes: Vec<u8>) {
        if let Some(parent) = path.parent() {
            self.directory(parent);
        }
        self.0.insert(path.to_owned(), FileNode::File(bytes));
    }

    fn directory(&mut self, path: &Path) {
        for ancestor in path.ancestors().filter(|ancestor| *ancestor != Path::new("/")) {
            self.0.entry(ancestor.to_owned()).or_insert(FileNode::Directory);
        }
    }

    /// Packs the tree into a cpio archive. The map is sorted, so directories come before their content.
    #[must_use]
    pub fn pack(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (number, (path, node)) in self.0.iter().enumerate() {
            let name = path.strip_prefix("/").unwrap_or(path).to_string_lossy();
            let (mode, content) = match node {
                FileNode::Directory => (0o040_755, &[][..]),
                FileNode::File(bytes) => (0o100_755, bytes.as_slice()),
                FileNode::Link(target) => (0o120_777, target.as_bytes()),
            };
            append_entry(&mut out, number + 1, mode, &name, content);
        }
        append_entry(&mut out, 0, 0, "TRAILER!!!", &[]);
        out
    }
}

impl std::fmt::Debug for Tree {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// Finds all modules below a directory, by name with `_` instead of `-`.
fn find_modules(directory: &Path, found: &mut BTreeMap<String, PathBuf>) -> Result<()> {
    for entry in std::fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let entry = entry?;
        let file = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() {
            find_modules(&entry.path(), found)?;
        } else if let Some((name, "" | ".xz")) = file.split_once(".ko") {
            found.insert(name.replace('-', "_"), entry.path());
        }
    }
    Ok(())
}

/// Appends a module after its dependencies. A module without a file is built into the kernel, or its absence will show
/// when it is needed.
fn add_module(
    name: &str,
    found: &BTreeMap<String, PathBuf>,
    order: &mut Vec<(String, Vec<u8>)>,
    depth: usize,
) -> Result<()> {
    ensure!(depth < 8, "the dependencies of module {name} are nested too deeply");
    let Some(path) = found.get(name).filter(|_| !order.iter().any(|(known, _)| known == name)) else { return Ok(()) };
    let bytes = if path.extension().is_some_and(|extension| extension == "xz") {
        let unpacked = Command::new("busybox").arg("xzcat").arg(path).output().context("busybox xzcat")?;
        ensure!(unpacked.status.success(), "{} can't be unpacked", path.display());
        unpacked.stdout
    } else {
        std::fs::read(path)?
    };
    // Modules list their dependencies in the section .modinfo: "depends=" and names separated by commas.
    const KEY: &[u8] = b"\0depends=";
    if let Some(start) = bytes.windows(KEY.len()).position(|window| window == KEY) {
        let names = bytes[start + KEY.len()..].split(|byte| *byte == 0).next().unwrap_or_default();
        for dependency in String::from_utf8_lossy(names).split(',') {
            add_module(&dependency.replace('-', "_"), found, order, depth + 1)?;
        }
    }
    order.push((name.to_owned(), bytes));
    Ok(())
}

/// Appends an entry: magic number, 13 header fields of 8 hex digits, name and content, both padded to 4 bytes.
fn append_entry(out: &mut Vec<u8>, inode: usize, mode: u32, name: &str, content: &[u8]) {
    let mut head = String::from("070701");
    let mode = mode as usize;
    // Inode, mode, uid, gid, links, mtime, size, device (2), represented device (2), length of the name, checksum.
    for value in [inode, mode, 0, 0, 1, 0, content.len(), 0, 0, 0, 0, name.len() + 1, 0] {
        let _ = write!(head, "{value:08X}");
    }
    out.extend_from_slice(head.as_bytes());
    out.extend_from_slice(name.as_bytes());
    out.push(0);
    out.resize(out.len().next_multiple_of(4), 0);
    out.extend_from_slice(content);
    out.resize(out.len().next_multiple_of(4), 0);
}
