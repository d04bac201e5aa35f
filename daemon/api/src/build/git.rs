//! Fetches the files of one commit from a Git repository and its submodules, for builds and for stacks that follow it.
//! The server is untrusted: it can't make the daemon use much memory, and no file gets out of the directory.

mod errors;
mod http;
mod pack;
mod remote;
mod submodules;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use gix::ObjectId;
use gix::objs::tree::EntryKind;
use gix::objs::{CommitRefIter, Kind, TreeRefIter};
use reqwest::Url;
use skep_build::{Entry, Incoming, Repository};
use skep_registry::redirect::is_same_server;
use tokio_util::sync::CancellationToken;

use super::download::client;
use errors::{failed, invalid, too_large};
use http::HttpBackend;
pub(crate) use http::Login;
use pack::{HASH, Pack};
use remote::Remote;

/// Maximum size of a commit, or of the list of one directory: about 200,000 names.
const MAX_LIST: usize = 8 << 20;
/// Maximum size of `.gitmodules`.
const MAX_GITMODULES: usize = 256 << 10;
/// Maximum length of a path, or of the target of a link, as in Linux.
const MAX_PATH: usize = 4095;
/// Maximum depth of directories.
const MAX_DEPTH: usize = 256;
/// Maximum memory for the directories of a commit: 100,000 with usual names. A few objects can describe billions.
const MAX_DIRECTORY_MEMORY: usize = 32 << 20;
/// The memory for a directory without its path.
const DIRECTORY_MEMORY: usize = 256;
/// Maximum number of submodules, with those of submodules.
const MAX_SUBMODULES: usize = 200;
/// The most files and directories of a commit. A few trees that name each other can describe billions.
const MAX_ENTRIES: usize = 1_000_000;

/// A repository can't be fetched.
#[derive(Debug, thiserror::Error)]
#[error("repository {url}: {why}")]
pub(crate) struct Error {
    url: String,
    pub(crate) why: io::Error,
}

/// What a fetch may use and reach.
pub(crate) struct GitAccess {
    /// For the server of the repository, also for its submodules there.
    pub(crate) login: Option<Login>,
    /// Without this, the directories of submodules stay empty, and a commit can't lead this node to other addresses.
    pub(crate) submodules: bool,
    /// The most bytes of all files together. A small pack can describe any amount.
    pub(crate) max_bytes: u64,
}

impl GitAccess {
    /// For the build of an administrator.
    pub(super) fn of_build(token: Option<&str>) -> Self {
        Self { login: token.map(Login::of_token), submodules: true, max_bytes: u64::MAX }
    }
}

/// A submodule whose files are to be fetched.
struct Submodule {
    repository: Repository,
    /// An empty directory for its files.
    to: PathBuf,
}

/// Writes the files of a repository's commit and of its submodules to an empty directory, and returns the id of the
/// commit. `scratch`: an empty directory for temporary files. Dropping the future stops the work.
pub(crate) async fn checkout(
    repository: &Repository,
    access: GitAccess,
    scratch: &Path,
    to: &Path,
) -> Result<String, Error> {
    let (pack, to) = (scratch.join("pack"), to.to_owned());
    blocking(repository, access, move |fetch| fetch.all(&pack, &to)).await
}

/// The id of the commit that a checkout would get now. Dropping the future stops the work.
pub(crate) async fn resolve(repository: &Repository, access: GitAccess) -> Result<String, Error> {
    blocking(repository, access, |fetch| {
        let commit = fetch.open(&fetch.root).and_then(|mut remote| remote.resolve(&fetch.root.reference));
        commit.map(|id| id.to_string()).map_err(|why| Error { url: fetch.root.url.clone(), why })
    })
    .await
}

async fn blocking(
    repository: &Repository,
    access: GitAccess,
    work: impl FnOnce(Fetch) -> Result<String, Error> + Send + 'static,
) -> Result<String, Error> {
    let stop = CancellationToken::new();
    let _stop_on_drop = stop.clone().drop_guard();
    let fetch = Fetch { root: repository.clone(), access, stop };
    let done = tokio::task::spawn_blocking(move || work(fetch)).await;
    done.map_err(|error| Error { url: repository.url.clone(), why: error.into() })?
}

/// An empty directory, and the bytes that files may still take.
type Destination<'a> = (&'a Path, &'a mut u64);

/// Fetches a repository and its submodules. Blocks.
struct Fetch {
    root: Repository,
    access: GitAccess,
    stop: CancellationToken,
}

impl Fetch {
    /// `pack`: the temporary file for each pack.
    fn all(&self, pack: &Path, to: &Path) -> Result<String, Error> {
        let mut bytes_left = self.access.max_bytes;
        let mut one = |repository: &Repository, to: &Path| {
            self.one(repository, pack, (to, &mut bytes_left)).map_err(|why| Error { url: repository.url.clone(), why })
        };
        let (commit, mut left) = one(&self.root, to)?;
        let mut fetched = 0;
        while let Some(module) = left.pop().filter(|_| self.access.submodules) {
            fetched += 1;
            if fetched + left.len() > MAX_SUBMODULES {
                return Err(Error { url: self.root.url.clone(), why: too_many_submodules() });
            }
            left.extend(one(&module.repository, &module.to)?.1);
        }
        Ok(commit.to_string())
    }

    /// Checks out one repository without the files of submodules, whose directories stay empty.
    fn one(&self, repository: &Repository, pack: &Path, to: Destination<'_>) -> io::Result<(ObjectId, Vec<Submodule>)> {
        let mut remote = self.open(repository)?;
        let commit = remote.resolve(&repository.reference)?;
        remote.fetch(commit, &File::create_new(pack)?, *to.1)?;
        let submodules = write_commit(&Pack::open(pack, self.stop.clone())?, commit, repository, to)?;
        std::fs::remove_file(pack)?;
        Ok((commit, submodules))
    }

    fn open(&self, repository: &Repository) -> io::Result<Remote> {
        let url = Url::parse(&repository.url).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
        let url = url.ok_or_else(|| {
            invalid(
                "this node fetches repositories over HTTP only: use the https:// address, for a private repository with \
                 --secret id=GIT_AUTH_TOKEN,env=GIT_AUTH_TOKEN, or clone it and build in its directory",
            )
        })?;
        let is_own = Url::parse(&self.root.url).is_ok_and(|root| is_same_server(&root, &url));
        let login = self.access.login.clone().filter(|_| is_own);
        Remote::open(url.clone(), HttpBackend::new(client()?, url, login, self.stop.clone()))
    }
}

fn too_many_submodules() -> io::Error {
    too_large(&format!("it has more than {MAX_SUBMODULES} submodules"))
}

/// The id of an entry of a directory.
fn find(pack: &Pack, tree: ObjectId, name: &str, kind: EntryKind) -> io::Result<Option<ObjectId>> {
    let list = pack.read(&tree, Kind::Tree, MAX_LIST)?;
    let mut entries = TreeRefIter::from_bytes(&list, HASH).map_while(Result::ok);
    let is_kind = |found: EntryKind| found == kind || (found, kind) == (EntryKind::BlobExecutable, EntryKind::Blob);
    Ok(entries.find(|entry| entry.filename == name && is_kind(entry.mode.kind())).map(|entry| entry.oid.to_owned()))
}

/// Writes the files below the repository's directory in a commit. Returns the submodules there.
fn write_commit(
    pack: &Pack,
    commit: ObjectId,
    repository: &Repository,
    (to, bytes_left): Destination<'_>,
) -> io::Result<Vec<Submodule>> {
    let root =
        CommitRefIter::from_bytes(&pack.read(&commit, Kind::Commit, MAX_LIST)?, HASH).tree_id().map_err(failed)?;
    let (directory, mut tree) = (&repository.directory, root);
    let parts: Vec<&str> = directory.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
    for part in &parts {
        let found = find(pack, tree, part, EntryKind::Tree)?;
        tree = found.ok_or_else(|| invalid(format!("it has no directory {directory}")))?;
    }
    let submodules = write_tree(pack, tree, (to, bytes_left))?;
    if submodules.is_empty() {
        return Ok(Vec::new());
    }
    let named = find(pack, root, ".gitmodules", EntryKind::Blob)?;
    let named = named.map(|id| pack.read(&id, Kind::Blob, MAX_GITMODULES)).transpose()?;
    let addresses = submodules::parse(&named.unwrap_or_default())?;
    let submodule = |(path, id): (PathBuf, ObjectId)| {
        let full = parts.iter().collect::<PathBuf>().join(&path).to_string_lossy().into_owned();
        let url = addresses.get(&full).and_then(|url| submodules::address(&repository.url, url));
        let url = url.ok_or_else(|| invalid(format!("submodule {full} has no valid address in .gitmodules")))?;
        let repository = Repository { url, reference: id.to_string(), directory: String::new() };
        Ok(Submodule { repository, to: to.join(path) })
    };
    submodules.into_iter().map(submodule).collect()
}

/// Writes a directory with all that it contains. Returns the paths and commits of its submodules.
fn write_tree(pack: &Pack, tree: ObjectId, (to, bytes_left): Destination<'_>) -> io::Result<Vec<(PathBuf, ObjectId)>> {
    let modified_ns = skep_proto::time::unix_ns(SystemTime::now());
    let (mut incoming, mut open) = (Incoming::new(to)?, vec![(PathBuf::new(), tree)]);
    let (mut submodules, mut directory_memory, mut entries) = (Vec::new(), 0, 0);
    while let Some((parent, tree)) = open.pop() {
        if parent.components().count() > MAX_DEPTH {
            return Err(invalid(format!("{} is more than {MAX_DEPTH} directories deep", parent.display())));
        }
        for entry in TreeRefIter::from_bytes(&pack.read(&tree, Kind::Tree, MAX_LIST)?, HASH) {
            let entry = entry.map_err(failed)?;
            entries += 1;
            if entries > MAX_ENTRIES {
                return Err(too_large("it has too many files"));
            }
            let name = std::str::from_utf8(entry.filename).map_err(|_| invalid("a file name is not UTF-8"))?;
            let path = parent.join(name);
            if ["", ".", ".."].contains(&name) || name.contains('/') || path.as_os_str().len() > MAX_PATH {
                return Err(invalid(format!("invalid file name {:?}", &name[..name.floor_char_boundary(MAX_PATH)])));
            }
            let (mode, link) = match entry.mode.kind() {
                EntryKind::Blob => (0o100_644, Vec::new()),
                EntryKind::BlobExecutable => (0o100_755, Vec::new()),
                EntryKind::Link => (0o120_777, pack.read(entry.oid, Kind::Blob, MAX_PATH)?),
                EntryKind::Tree => {
                    directory_memory += DIRECTORY_MEMORY + path.as_os_str().len();
                    if directory_memory > MAX_DIRECTORY_MEMORY {
                        return Err(too_large("it has too many directories"));
                    }
                    open.push((path.clone(), entry.oid.to_owned()));
                    (0o040_755, Vec::new())
                }
                EntryKind::Commit if submodules.len() >= MAX_SUBMODULES => return Err(too_many_submodules()),
                EntryKind::Commit => {
                    submodules.push((path.clone(), entry.oid.to_owned()));
                    (0o040_755, Vec::new())
                }
            };
            let (path, link) = (path.to_string_lossy().into_owned(), String::from_utf8_lossy(&link).into_owned());
            if let Some(number) = incoming.entry(Entry { path, mode, modified_ns, link })? {
                pack.stream(entry.oid, Kind::Blob, &mut |piece| {
                    let left = bytes_left.checked_sub(piece.len() as u64);
                    *bytes_left = left.ok_or_else(|| too_large("its files are too large"))?;
                    incoming.content(number, piece)
                })?;
                incoming.content(number, b"")?;
            }
        }
    }
    incoming.finish()?;
    Ok(submodules)
}

#[cfg(test)]
mod tests;
