//! The build context of the shop's base images. It has only the needed files of Debian's packages, because all nodes
//! copy the images.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skep_tests::client;
use tempfile::TempDir;

/// The files of `base`, and those of the packages in the directories `common` and `database`. `None`: a package is
/// missing.
pub(super) fn context(base: &Path) -> Result<Option<TempDir>> {
    let roots = ["nginx", "postgresql", "redis"].map(|name| client(name).map(|directory| directory.join("root")));
    let [Some(nginx), Some(postgresql), Some(redis)] = roots else { return Ok(None) };
    let context = tempfile::tempdir()?;
    copy(base, context.path())?;
    let (common, database) = (context.path().join("common"), context.path().join("database"));
    let server = entry(&postgresql.join("usr/lib/postgresql"), "")?;
    add_program(&nginx, &nginx.join("usr/sbin/nginx"), &common)?;
    for program in ["redis-server", "redis-cli"] {
        add_program(&redis, &redis.join("usr/bin").join(program), &common)?;
    }
    add_program(&postgresql, &server.join("bin/psql"), &common)?;
    for program in ["postgres", "initdb", "pg_isready"] {
        add_program(&postgresql, &server.join("bin").join(program), &database)?;
    }
    // The image of the database is built on the other one, and has its libraries already.
    for library in fs::read_dir(common.join("lib"))?.flatten() {
        let second = database.join("lib").join(library.file_name());
        if second.is_file() {
            fs::remove_file(second)?;
        }
    }
    let modules = ["lib/plpgsql.so", "lib/dict_snowball.so"].map(|module| server.join(module));
    let data = ["usr/share/postgresql", "usr/share/zoneinfo/Etc"].map(|directory| postgresql.join(directory));
    for path in modules.iter().chain(&data) {
        copy(path, &database.join(path.strip_prefix(&postgresql)?))?;
    }
    Ok(Some(context))
}

/// Copies a program of the packages in `root` to the same path in `image`, and its libraries to `/lib` there.
fn add_program(root: &Path, program: &Path, image: &Path) -> Result<()> {
    let libraries = format!("lib/{}-linux-gnu", std::env::consts::ARCH);
    let loader = entry(&root.join(&libraries), "ld-linux")?;
    let search = std::env::join_paths([root.join(&libraries), root.join("usr").join(&libraries)])?;
    let listed = Command::new(&loader).arg("--library-path").arg(search).arg("--list").arg(program).output()?;
    ensure!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr));
    // Each line is `NAME => PATH (ADDRESS)`. The loader's name is an absolute path.
    for line in String::from_utf8_lossy(&listed.stdout).lines() {
        if let Some((name, (path, _))) =
            line.trim().split_once(" => ").and_then(|(name, rest)| Some((name, rest.split_once(" (")?)))
        {
            let inside = name.strip_prefix('/').map_or_else(|| Path::new("lib").join(name), PathBuf::from);
            copy(Path::new(path), &image.join(inside))?;
        }
    }
    copy(program, &image.join(program.strip_prefix(root)?))
}

/// The entry of a directory whose name starts like this.
fn entry(directory: &Path, prefix: &str) -> Result<PathBuf> {
    let found =
        fs::read_dir(directory)?.flatten().find(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    Ok(found.with_context(|| format!("{} has no {prefix}*", directory.display()))?.path())
}

/// Copies a file or directory. If `from` is a symbolic link, its target is copied.
fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to.parent().context("no directory")?)?;
    ensure!(Command::new("cp").arg("-RHT").args([from, to]).status()?.success(), "{} can't be copied", from.display());
    Ok(())
}
