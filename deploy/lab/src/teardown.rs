//! Takes a lab down, however it was left: kills its machines, whose namespaces, links and mounts go with them, then
//! removes cgroups and files. Goes on after an error and reports all of them.

use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};

use crate::layout::Layout;
use crate::machine::{self, Init};

/// How long the kernel may take to release the resources of killed processes.
const DEADLINE: Duration = Duration::from_secs(30);

/// Removes everything that belongs to the lab. `say` gets a line before each step that may take long.
pub(crate) fn remove(layout: &Layout, say: &mut dyn FnMut(&str)) -> Result<()> {
    thaw(&layout.cgroup());
    let mut errors = Vec::new();
    let machines = machines(layout);
    if !machines.is_empty() {
        say("stopping the machines");
    }
    for init in machines {
        if let Err(error) = crate::disk::thaw(layout, &init).and(init.kill()) {
            errors.push(format!("process {}: {error}", init.pid));
        }
    }
    for root in cgroup_roots() {
        if let Err(error) = remove_cgroup(&root.join(layout.cgroup())) {
            errors.push(error.to_string());
        }
    }
    if layout.state_dir().exists() {
        say(&format!("deleting the nodes' data in {}", layout.state_dir().display()));
    }
    for dir in [layout.run_dir(), layout.state_dir()] {
        if let Err(error) = remove_dir(dir) {
            errors.push(format!("{}: {error}", dir.display()));
        }
        // The parent directory is removed with the last lab.
        if let Some(parent) = dir.parent() {
            let _ = fs::remove_dir(parent);
        }
    }
    if errors.is_empty() {
        Ok(())
    } else {
        bail!(
            "lab {name} is not completely removed: {}; run it again: skep lab down --name {name}",
            errors.join("; "),
            name = layout.name()
        )
    }
}

/// The first processes of the lab's machines. Unrecorded processes of an interrupted `up` are found by their arguments.
fn machines(layout: &Layout) -> Vec<Init> {
    let mut inits: Vec<Init> =
        subdirectories(layout.run_dir()).iter().filter_map(|machine| Init::read(&machine.join("init"))).collect();
    let of_lab = |args: &[&str]| match args {
        [_, machine::INIT, _, file, "first"] => Path::new(file).starts_with(layout.run_dir()),
        _ => false,
    };
    inits.extend(machine::find(of_lab));
    inits
}

/// Lists the remaining processes, mounts, cgroups, files and lock of a lab. Namespaces and links are not checked: they
/// end with their processes.
pub fn leftovers(name: &str) -> Vec<String> {
    let Ok(layout) = Layout::new(name) else { return Vec::new() };
    let mut left = remains(&layout);
    let lock = layout.lock_file();
    if lock.exists() {
        left.push(format!("lock {}", lock.display()));
    }
    left
}

/// Like [`leftovers`], but ignores the lock. For the command that holds it.
pub(crate) fn remains(layout: &Layout) -> Vec<String> {
    let mut left = Vec::new();
    let (run, state) = (layout.run_dir().display().to_string(), layout.state_dir().display().to_string());
    let named =
        |text: &str| [&run, &state].iter().any(|dir| text.contains(&format!("{dir}/")) || text.ends_with(dir.as_str()));
    for (pid, args) in machine::command_lines() {
        let command = args.join(" ");
        if pid.cast_unsigned() != std::process::id() && named(&command) {
            left.push(format!("process {pid}: {command}"));
        }
    }
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    left.extend(mounts.lines().filter(|l| named(l)).map(|l| format!("mount {l}")));
    let cgroups = cgroup_roots().into_iter().map(|root| ("cgroup", root.join(layout.cgroup())));
    let files = [layout.run_dir(), layout.state_dir()].map(|dir| ("files", dir.to_owned()));
    let there = cgroups.chain(files).filter(|(_, dir)| dir.exists());
    left.extend(there.map(|(what, dir)| format!("{what} {}", dir.display())));
    left
}

/// Deletes a directory, the data of its nodes at the same time.
fn remove_dir(dir: &Path) -> std::io::Result<()> {
    std::thread::scope(|scope| {
        let nodes = subdirectories(dir).into_iter().map(|node| scope.spawn(move || retry(|| skep_tree::remove(&node))));
        let nodes: Vec<_> = nodes.collect();
        nodes.into_iter().try_for_each(|node| node.join().unwrap_or_else(|_| Err(ErrorKind::Other.into())))
    })?;
    retry(|| skep_tree::remove(dir))
}

/// The root of every controller (v1), or the one tree (v2).
fn cgroup_roots() -> Vec<PathBuf> {
    let mut roots = vec![PathBuf::from("/sys/fs/cgroup")];
    roots.extend(subdirectories(Path::new("/sys/fs/cgroup")));
    roots
}

/// Thaws the paused containers below a cgroup, because even SIGKILL does not end frozen processes.
pub(crate) fn thaw(cgroup: &str) {
    cgroup_roots().iter().for_each(|root| thaw_tree(&root.join(cgroup)));
}

fn thaw_tree(dir: &Path) {
    for (file, value) in [("freezer.state", "THAWED"), ("cgroup.freeze", "0")] {
        // Each kind of hierarchy has one of the files.
        let _ = fs::OpenOptions::new()
            .write(true)
            .open(dir.join(file))
            .and_then(|mut file| file.write_all(value.as_bytes()));
    }
    subdirectories(dir).iter().for_each(|child| thaw_tree(child));
}

/// Removes a cgroup and all below it, once their processes have ended.
fn remove_cgroup(dir: &Path) -> std::io::Result<()> {
    if !dir.exists() {
        return Ok(());
    }
    for child in subdirectories(dir) {
        remove_cgroup(&child)?;
    }
    retry(|| match fs::remove_dir(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    })
    .map_err(|error| std::io::Error::new(error.kind(), format!("{}: {error}", dir.display())))
}

fn retry(action: impl FnMut() -> std::io::Result<()>) -> std::io::Result<()> {
    crate::poll(DEADLINE, Duration::from_millis(10), action)
}

fn subdirectories(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    entries.flatten().filter(|e| e.file_type().is_ok_and(|t| t.is_dir())).map(|e| e.path()).collect()
}
