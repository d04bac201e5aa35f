//! Fetches the files of one commit from a Git repository and its submodules, for builds and for stacks that follow it.
//! The server is untrusted: it can't make the daemon use much memory or fill the disk, and no file gets out of the
//! directory.

mod errors;
mod http;
mod pack;
mod remote;
mod submodules;
mod target;
mod tree;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use gix::ObjectId;
use gix::objs::tree::EntryKind;
use gix::objs::{CommitRefIter, Kind, TreeRefIter};
use reqwest::Url;
use skep_build::Repository;
use skep_model::revision::CommitDetails;
use skep_registry::redirect::is_same_server;
use tokio_util::sync::CancellationToken;

use super::download::client;
use errors::{failed, invalid, too_large};
use http::HttpBackend;
pub(crate) use http::Login;
use pack::{HASH, Pack};
use remote::Remote;
use target::{Archive, CheckoutTarget, Directory};
pub(crate) use tree::Size;
use tree::{MAX_LIST, Tree};

/// Maximum size of `.gitmodules`.
const MAX_GITMODULES: usize = 256 << 10;
/// Maximum number of submodules, with those of submodules.
const MAX_SUBMODULES: usize = 200;
/// Maximum length of the subject and the author of a commit.
const MAX_DETAIL_CHARS: usize = 200;
/// The limit for the build of an administrator.
const MAX_BUILD_SIZE: Size = Size { entries: 1_000_000, bytes: u64::MAX };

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
    /// For the commit with its submodules. A small pack can describe any amount.
    pub(crate) max_size: Size,
}

impl GitAccess {
    /// For the build of an administrator.
    pub(super) fn of_build(token: Option<&str>) -> Self {
        Self { login: token.map(Login::of_token), submodules: true, max_size: MAX_BUILD_SIZE }
    }
}

/// A commit that was fetched.
pub(crate) struct Commit {
    pub(crate) id: String,
    pub(crate) details: CommitDetails,
}

impl Commit {
    /// A commit whose text is malformed has no details.
    fn read(id: ObjectId, text: &[u8]) -> Self {
        let parts = || CommitRefIter::from_bytes(text, HASH);
        let message = parts().message().map(ToString::to_string).unwrap_or_default();
        let author = parts().author().map(|author| author.name.to_string()).unwrap_or_default();
        let line =
            |text: &str| skep_common::text::line(text.trim().lines().next().unwrap_or_default(), MAX_DETAIL_CHARS);
        Self { id: id.to_string(), details: CommitDetails { subject: line(&message), author: line(&author) } }
    }
}

/// A submodule whose files are to be fetched.
struct Submodule {
    repository: Repository,
    /// Its directory, relative to the root of all files.
    path: PathBuf,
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
    blocking(repository, access, move |fetch| {
        let mut directory = Directory::new(&to).map_err(|why| fetch.error(why))?;
        let commit = fetch.all(&pack, &mut directory)?;
        directory.finish().map_err(|why| fetch.error(why))?;
        Ok(commit.id)
    })
    .await
}

/// Like [`checkout`], but creates none of the files. Returns the commit, and a tar archive with them.
pub(crate) async fn archive(
    repository: &Repository,
    access: GitAccess,
    scratch: &Path,
) -> Result<(Commit, File), Error> {
    let scratch = scratch.to_owned();
    blocking(repository, access, move |fetch| {
        let mut archive = Archive::new(&scratch).map_err(|why| fetch.error(why))?;
        let commit = fetch.all(&scratch.join("pack"), &mut archive)?;
        Ok((commit, archive.finish().map_err(|why| fetch.error(why))?))
    })
    .await
}

/// The id of the commit that a checkout would get now. Dropping the future stops the work.
pub(crate) async fn resolve(repository: &Repository, access: GitAccess) -> Result<String, Error> {
    blocking(repository, access, |fetch| {
        let commit = fetch.open(&fetch.root).and_then(|mut remote| remote.resolve(&fetch.root.reference));
        commit.map(|id| id.to_string()).map_err(|why| fetch.error(why))
    })
    .await
}

async fn blocking<T: Send + 'static>(
    repository: &Repository,
    access: GitAccess,
    work: impl FnOnce(Fetch) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let stop = CancellationToken::new();
    let _stop_on_drop = stop.clone().drop_guard();
    let fetch = Fetch { root: repository.clone(), access, stop };
    let done = tokio::task::spawn_blocking(move || work(fetch)).await;
    done.map_err(|error| Error { url: repository.url.clone(), why: error.into() })?
}

/// Fetches a repository and its submodules. Blocks.
struct Fetch {
    root: Repository,
    access: GitAccess,
    stop: CancellationToken,
}

impl Fetch {
    fn error(&self, why: io::Error) -> Error {
        Error { url: self.root.url.clone(), why }
    }

    /// `pack`: the temporary file for each pack.
    fn all(&self, pack: &Path, target: &mut dyn CheckoutTarget) -> Result<Commit, Error> {
        let mut total = Size::default();
        let mut one = |repository: &Repository, prefix: &Path| self.one(repository, prefix, pack, target, &mut total);
        let (commit, mut left) = one(&self.root, Path::new("")).map_err(|why| self.error(why))?;
        let mut fetched = 0;
        while let Some(module) = left.pop().filter(|_| self.access.submodules) {
            fetched += 1;
            if fetched + left.len() > MAX_SUBMODULES {
                return Err(self.error(too_many_submodules()));
            }
            let (_, nested) = one(&module.repository, &module.path).map_err(|why| {
                self.error(io::Error::new(why.kind(), format!("submodule {}: {why}", module.path.display())))
            })?;
            left.extend(nested);
        }
        Ok(commit)
    }

    /// Writes one repository below `prefix`, and adds its size to `total`. The directories of submodules stay empty.
    fn one(
        &self,
        repository: &Repository,
        prefix: &Path,
        pack_path: &Path,
        target: &mut dyn CheckoutTarget,
        total: &mut Size,
    ) -> io::Result<(Commit, Vec<Submodule>)> {
        let (before, limit) = (*total, self.access.max_size);
        let mut remote = self.open(repository)?;
        let commit = remote.resolve(&repository.reference)?;
        remote.fetch(commit, &File::create_new(pack_path)?, limit.bytes - before.bytes)?;
        let pack = Pack::open(pack_path, self.stop.clone())?;
        std::fs::remove_file(pack_path)?;

        let text = pack.read(&commit, Kind::Commit, MAX_LIST)?;
        let root = CommitRefIter::from_bytes(&text, HASH).tree_id().map_err(failed)?;
        let tree = Tree { pack: &pack, id: find_directory(&pack, root, &repository.directory)?, prefix };
        tree.measure(total, limit)?;
        target.require_room(Size { entries: total.entries - before.entries, bytes: total.bytes - before.bytes })?;
        let commits = write_tree(&tree, target)?;
        Ok((Commit::read(commit, &text), locate_submodules(&tree, root, repository, commits)?))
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

fn components(directory: &str) -> impl Iterator<Item = &str> {
    directory.split('/').filter(|part| !part.is_empty() && *part != ".")
}

fn find_directory(pack: &Pack, root: ObjectId, directory: &str) -> io::Result<ObjectId> {
    components(directory).try_fold(root, |parent, name| {
        find(pack, parent, name, EntryKind::Tree)?.ok_or_else(|| invalid(format!("it has no directory {directory}")))
    })
}

/// Returns the paths and commits of the tree's submodules.
fn write_tree(tree: &Tree<'_>, target: &mut dyn CheckoutTarget) -> io::Result<Vec<(PathBuf, ObjectId)>> {
    let mut commits = Vec::new();
    tree.walk(|entry| {
        target.add(tree.pack, &entry)?;
        if entry.kind == EntryKind::Commit {
            commits.push((entry.path, entry.id));
        }
        if commits.len() > MAX_SUBMODULES { Err(too_many_submodules()) } else { Ok(()) }
    })?;
    Ok(commits)
}

/// Finds the addresses of submodules in the `.gitmodules` of `root`, the top directory of the commit.
fn locate_submodules(
    tree: &Tree<'_>,
    root: ObjectId,
    repository: &Repository,
    commits: Vec<(PathBuf, ObjectId)>,
) -> io::Result<Vec<Submodule>> {
    if commits.is_empty() {
        return Ok(Vec::new());
    }
    let named = find(tree.pack, root, ".gitmodules", EntryKind::Blob)?;
    let named = named.map(|id| tree.pack.read(&id, Kind::Blob, MAX_GITMODULES)).transpose()?;
    let addresses = submodules::parse(&named.unwrap_or_default())?;
    let directory: PathBuf = components(&repository.directory).collect();
    let submodule = |(path, id): (PathBuf, ObjectId)| {
        let full = directory.join(path.strip_prefix(tree.prefix).unwrap_or(&path)).to_string_lossy().into_owned();
        let url = addresses.get(&full).and_then(|url| submodules::address(&repository.url, url));
        let url = url.ok_or_else(|| invalid(format!("submodule {full} has no valid address in .gitmodules")))?;
        let repository = Repository { url, reference: id.to_string(), directory: String::new() };
        Ok(Submodule { repository, path })
    };
    commits.into_iter().map(submodule).collect()
}

#[cfg(test)]
mod tests;
