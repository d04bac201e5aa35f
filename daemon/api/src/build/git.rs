//! Fetches the files of one commit from a Git repository and its submodules, for builds. Uses version 2 of Git's protocol
//! over HTTP (gitprotocol-v2(5)). The server is untrusted: the size of its answers is limited, and no file gets out of the
//! directory.

mod pack;
mod submodules;

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::{Client, RequestBuilder, Response, header};
use skep_build::{Entry, Incoming, Repository};

use super::download::client;
use pack::{Id, Pack};

/// Maximum size of the list of branches and tags that the server returns for one name.
const MAX_REFERENCES: usize = 1 << 20;
/// Maximum size of the compressed files, which are read into memory.
const MAX_PACK: u64 = 1 << 30;
/// The mode of directories.
const DIRECTORY: &[u8] = b"40000";
/// The mode of submodules. Their id is that of a commit in another repository.
const SUBMODULE: &[u8] = b"160000";
/// Maximum depth of directories.
const MAX_DEPTH: usize = 256;
/// Maximum number of submodules, with those of submodules.
const MAX_SUBMODULES: usize = 200;

/// A repository whose server has answered.
struct Remote {
    client: Client,
    url: String,
    /// Value of the `Authorization` header.
    login: Option<String>,
}

/// A packet of the protocol.
#[derive(Debug, PartialEq, Eq)]
enum Packet<'a> {
    Data(&'a [u8]),
    /// The end of a section or of the answer.
    End,
}

/// Takes the first packet from a buffer. `None`: it is not complete yet.
fn packet<'a>(buffer: &mut &'a [u8]) -> Result<Option<Packet<'a>>, String> {
    let Some((length, rest)) = buffer.split_at_checked(4) else { return Ok(None) };
    let invalid = || "the server's answer is not one of Git's protocol".to_owned();
    let length = std::str::from_utf8(length).ok().and_then(|hex| usize::from_str_radix(hex, 16).ok());
    match length.ok_or_else(invalid)? {
        0..=2 => {
            *buffer = rest;
            Ok(Some(Packet::End))
        }
        3 => Err(invalid()),
        length => Ok(rest.split_at_checked(length - 4).map(|(data, rest)| {
            *buffer = rest;
            Packet::Data(data)
        })),
    }
}

/// The body of a request: a command, and its arguments.
fn command(name: &str, arguments: &[String]) -> Vec<u8> {
    let line = |text: &str| format!("{:04x}{text}\n", text.len() + 5);
    let arguments: String = arguments.iter().map(|argument| line(argument)).collect();
    format!("{}0001{arguments}0000", line(&format!("command={name}"))).into_bytes()
}

/// The names that a reference can mean, in Git's order.
fn candidates(reference: &str) -> Vec<String> {
    match reference {
        "" => vec!["HEAD".to_owned()],
        full if full.starts_with("refs/") => vec![full.to_owned()],
        short => ["refs/tags/", "refs/heads/"].map(|kind| format!("{kind}{short}")).to_vec(),
    }
}

/// Finds the commit for one of the names in a list of references. For an annotated tag, that is the `peeled` id.
fn find(listed: &[u8], names: &[String]) -> Result<Option<String>, String> {
    let (mut rest, mut found) = (listed, Vec::new());
    while let Some(packet) = packet(&mut rest)? {
        let Packet::Data(line) = packet else { break };
        let line = String::from_utf8_lossy(line);
        let mut words = line.split_whitespace();
        if let (Some(id), Some(name)) = (words.next(), words.next()) {
            let peeled = words.find_map(|word| word.strip_prefix("peeled:"));
            found.push((name.to_owned(), peeled.unwrap_or(id).to_owned()));
        }
    }
    Ok(names.iter().find_map(|name| found.iter().find(|(other, _)| other == name)).map(|(_, id)| id.clone()))
}

impl Remote {
    async fn open(url: &str, token: Option<&str>) -> Result<Self, String> {
        let login = token.map(|token| format!("Basic {}", STANDARD.encode(format!("x-access-token:{}", token.trim()))));
        let mut remote = Self { client: client()?, url: url.trim_end_matches('/').to_owned(), login };
        let request = remote.client.get(format!("{}/info/refs?service=git-upload-pack", remote.url));
        let answer = remote.send(request).await?;
        // The repository may have moved.
        if let Some((moved, _)) = answer.url().as_str().split_once("/info/refs") {
            moved.clone_into(&mut remote.url);
        }
        let text = read(answer).await?;
        if text.windows(9).any(|part| part == b"version 2") {
            return Ok(remote);
        }
        Err("the server does not support version 2 of Git's protocol".to_owned())
    }

    async fn send(&self, request: RequestBuilder) -> Result<Response, String> {
        let request = request.header("Git-Protocol", "version=2");
        let request = match &self.login {
            Some(login) => request.header(header::AUTHORIZATION, login),
            None => request,
        };
        let answer = request.send().await.map_err(|error| skep_common::error_chain(&error))?;
        if answer.status().is_success() { Ok(answer) } else { Err(format!("the server answers {}", answer.status())) }
    }

    async fn call(&self, body: Vec<u8>) -> Result<Response, String> {
        let request = self.client.post(format!("{}/git-upload-pack", self.url));
        self.send(request.header(header::CONTENT_TYPE, "application/x-git-upload-pack-request").body(body)).await
    }

    /// The id of the commit that a reference names.
    async fn resolve(&self, reference: &str) -> Result<String, String> {
        let names = candidates(reference);
        let prefixes = names.iter().map(|name| format!("ref-prefix {name}"));
        let listed =
            self.call(command("ls-refs", &std::iter::once("peel".to_owned()).chain(prefixes).collect::<Vec<_>>()));
        if let Some(id) = find(&read(listed.await?).await?, &names)? {
            return Ok(id);
        }
        let is_id = reference.len() == 40 && reference.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_id { Ok(reference.to_owned()) } else { Err(format!("it has no branch or tag {reference:?}")) }
    }

    /// Writes the objects of a commit to a file.
    async fn fetch(&self, commit: &str, to: &mut File) -> Result<(), String> {
        let arguments = ["ofs-delta", "no-progress", "deepen 1", &format!("want {commit}"), "done"];
        let mut answer = self.call(command("fetch", &arguments.map(str::to_owned))).await?;
        let (mut buffer, mut in_pack, mut size) = (Vec::new(), false, 0);
        while let Some(piece) = answer.chunk().await.map_err(|error| skep_common::error_chain(&error))? {
            buffer.extend_from_slice(&piece);
            let mut rest = buffer.as_slice();
            while let Some(packet) = packet(&mut rest)? {
                let Packet::Data(data) = packet else { continue };
                match (in_pack, data) {
                    // The number of the channel comes first.
                    (true, [1, objects @ ..]) => {
                        size += objects.len() as u64;
                        if size > MAX_PACK {
                            return Err(format!("it is larger than {} GiB", MAX_PACK >> 30));
                        }
                        let written = skep_image::check_room(&*to, objects.len() as u64);
                        written.and_then(|()| to.write_all(objects)).map_err(|error| error.to_string())?;
                    }
                    (true, [3, error @ ..]) => return Err(String::from_utf8_lossy(error).trim().to_owned()),
                    (true, _) => {}
                    (false, line) if line.starts_with(b"packfile") => in_pack = true,
                    (false, line) if line.starts_with(b"ERR ") => {
                        return Err(String::from_utf8_lossy(&line[4..]).trim().to_owned());
                    }
                    (false, _) => {}
                }
            }
            let read = buffer.len() - rest.len();
            buffer.drain(..read);
        }
        if size == 0 { Err(format!("the server has no commit {commit}")) } else { Ok(()) }
    }
}

/// Reads a short answer.
async fn read(mut answer: Response) -> Result<Vec<u8>, String> {
    let mut text = Vec::new();
    while let Some(piece) = answer.chunk().await.map_err(|error| skep_common::error_chain(&error))? {
        text.extend_from_slice(&piece);
        if text.len() > MAX_REFERENCES {
            return Err("the server's answer is too long".to_owned());
        }
    }
    Ok(text)
}

/// A submodule whose files are to be fetched.
struct Submodule {
    repository: Repository,
    /// An empty directory for its files.
    to: PathBuf,
}

/// Writes the files of a repository's commit and of its submodules to an empty directory, and returns the id of the commit.
/// `token`: for private repositories on the same server. `scratch`: an empty directory for temporary files.
pub(super) async fn checkout(
    repository: &Repository,
    token: Option<&str>,
    scratch: &Path,
    to: &Path,
) -> Result<String, String> {
    let (commit, mut left) = checkout_one(repository, token, scratch, to).await?;
    let mut fetched = 0;
    while let Some(module) = left.pop() {
        fetched += 1;
        if fetched > MAX_SUBMODULES {
            return Err(format!("repository {}: it has more than {MAX_SUBMODULES} submodules", repository.url));
        }
        let token = token.filter(|_| submodules::same_server(&repository.url, &module.repository.url));
        let (_, found) = checkout_one(&module.repository, token, scratch, &module.to).await?;
        left.extend(found);
    }
    Ok(commit)
}

/// Checks out one repository without the files of submodules, whose directories stay empty.
async fn checkout_one(
    repository: &Repository,
    token: Option<&str>,
    scratch: &Path,
    to: &Path,
) -> Result<(String, Vec<Submodule>), String> {
    let failed = |why: String| format!("repository {}: {why}", repository.url);
    if !repository.url.starts_with("http") {
        let why = "this node fetches repositories over HTTP only: use the https:// address, for a private repository with \
                   --secret id=GIT_AUTH_TOKEN,env=GIT_AUTH_TOKEN, or clone it and build in its directory";
        return Err(failed(why.to_owned()));
    }
    let remote = Remote::open(&repository.url, token).await.map_err(failed)?;
    let commit = remote.resolve(&repository.reference).await.map_err(failed)?;
    let objects = scratch.join("objects");
    let mut file = File::create_new(&objects).map_err(|error| failed(error.to_string()))?;
    remote.fetch(&commit, &mut file).await.map_err(failed)?;
    let (to, id, source) = (to.to_owned(), commit.clone(), repository.clone());
    let written = tokio::task::spawn_blocking(move || {
        let written = write_files(&objects, &id, &source, &to)?;
        std::fs::remove_file(&objects).map(|()| written)
    });
    let found = written.await.map_err(|error| failed(error.to_string()))?.map_err(|error| failed(error.to_string()))?;
    Ok((commit, found))
}

/// An entry of a directory.
struct TreeEntry<'a> {
    mode: &'a [u8],
    name: String,
    id: Id,
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

/// Parses an id in hexadecimal digits.
fn id(text: &[u8]) -> Option<Id> {
    let digits = text.chunks_exact(2).map(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok());
    digits.collect::<Option<Vec<u8>>>()?.try_into().ok()
}

/// The entries of a directory: each has a mode, a space, a name, a zero and an id.
fn entries(mut tree: &[u8]) -> io::Result<Vec<TreeEntry<'_>>> {
    let mut found = Vec::new();
    let malformed = || invalid("the server sent an invalid directory");
    while !tree.is_empty() {
        let space = tree.iter().position(|byte| *byte == b' ').ok_or_else(malformed)?;
        let (mode, rest) = (&tree[..space], &tree[space + 1..]);
        let end = rest.iter().position(|byte| *byte == 0).ok_or_else(malformed)?;
        let name = String::from_utf8(rest[..end].to_vec()).map_err(|_| invalid("a file name is not UTF-8"))?;
        let (id, rest) = rest[end + 1..].split_at_checked(20).ok_or_else(malformed)?;
        found.push(TreeEntry { mode, name, id: id.try_into().map_err(|_| malformed())? });
        tree = rest;
    }
    Ok(found)
}

/// Writes the files below a directory of a commit. Returns the submodules there.
fn write_files(pack: &Path, commit: &str, repository: &Repository, to: &Path) -> io::Result<Vec<Submodule>> {
    let pack = Pack::parse(&std::fs::read(pack)?).map_err(invalid)?;
    let commit = id(commit.as_bytes()).ok_or_else(|| invalid("the server named an invalid commit"))?;
    let commit = pack.read(&commit, "commit").map_err(invalid)?;
    let tree = commit.strip_prefix(b"tree ").and_then(|rest| id(rest.get(..40)?));
    let root = tree.ok_or_else(|| invalid("the server sent an invalid commit"))?;
    let (directory, mut tree) = (&repository.directory, root);
    let parts: Vec<&str> = directory.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
    for part in &parts {
        let found = entries(pack.read(&tree, "tree").map_err(invalid)?)?;
        let found = found.into_iter().find(|entry| entry.name == *part && entry.mode == DIRECTORY);
        tree = found.ok_or_else(|| invalid(format!("it has no directory {directory}")))?.id;
    }
    let modified_ns = skep_proto::time::unix_ns(SystemTime::now());
    let (mut incoming, mut open) = (Incoming::new(to)?, vec![(PathBuf::new(), tree)]);
    let mut submodules = Vec::new();
    while let Some((parent, tree)) = open.pop() {
        if parent.components().count() > MAX_DEPTH {
            return Err(invalid(format!("{} is more than {MAX_DEPTH} directories deep", parent.display())));
        }
        for TreeEntry { mode, name, id } in entries(pack.read(&tree, "tree").map_err(invalid)?)? {
            if name.contains('/') {
                return Err(invalid(format!("invalid file name {name:?}")));
            }
            let path = parent.join(&name);
            let shown = path.to_string_lossy().into_owned();
            let blob = || pack.read(&id, "blob").map_err(invalid);
            let is_submodule = mode == SUBMODULE;
            let (mode, link) = match mode {
                DIRECTORY => (0o040_755, String::new()),
                b"120000" => (0o120_777, String::from_utf8_lossy(blob()?).into_owned()),
                SUBMODULE => {
                    submodules.push((path.clone(), id));
                    (0o040_755, String::new())
                }
                b"100755" => (0o100_755, String::new()),
                _ => (0o100_644, String::new()),
            };
            let number = incoming.entry(Entry { path: shown, mode, modified_ns, link })?;
            if let Some(number) = number {
                let content = blob()?;
                if !content.is_empty() {
                    incoming.content(number, content)?;
                }
                incoming.content(number, b"")?;
            } else if mode == 0o040_755 && !is_submodule {
                open.push((path, id));
            }
        }
    }
    incoming.finish()?;
    if submodules.is_empty() {
        return Ok(Vec::new());
    }
    let named =
        entries(pack.read(&root, "tree").map_err(invalid)?)?.into_iter().find(|entry| entry.name == ".gitmodules");
    let named = named.map(|entry| pack.read(&entry.id, "blob").map_err(invalid)).transpose()?.unwrap_or_default();
    let addresses = submodules::parse(&String::from_utf8_lossy(named));
    let submodule = |(path, id): (PathBuf, Id)| {
        let full = parts.iter().collect::<PathBuf>().join(&path).to_string_lossy().into_owned();
        let url = addresses.get(&full).and_then(|url| submodules::address(&repository.url, url));
        let url = url.ok_or_else(|| invalid(format!("submodule {full} has no valid address in .gitmodules")))?;
        let reference = id.iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(Submodule { repository: Repository { url, reference, directory: String::new() }, to: to.join(path) })
    };
    submodules.into_iter().map(submodule).collect()
}

#[cfg(test)]
mod tests;
