//! `skep build`: sends a build context to the node and prints the output of the build.

mod session;

use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::ArgAction;
use futures::StreamExt;
use serde_json::{Map, Value, json};
use skep_build::Excluded;
use skep_common::Hinted;

use crate::client::{Client, Untyped};
use crate::commands::image::layout::{CHUNK_BYTES, stream};
use crate::flags::input;
use crate::ui::output;
use session::SessionServices;

/// Maximum depth of directories in a build context.
const MAX_DEPTH: usize = 256;

/// Flags of `build`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    image: ImageArgs,
    /// Name and optionally a tag (format: "name:tag")
    #[arg(short, long = "tag")]
    tags: Vec<String>,
    /// Name of the Dockerfile (default: "PATH/Dockerfile"); - reads it from STDIN
    #[arg(short, long)]
    file: Option<PathBuf>,
    #[command(flatten)]
    offer: session::SessionArgs,
    #[command(flatten)]
    cache: CacheArgs,
    /// Always attempt to pull all referenced images
    #[arg(long)]
    pull: bool,
    /// Set the networking mode for the RUN instructions during build
    #[arg(long, default_value = "")]
    network: String,
    /// Allow extra privileged entitlement (e.g., "network.host")
    #[arg(long, value_name = "ENTITLEMENT")]
    allow: Vec<String>,
    /// Add a custom host-to-IP mapping (format: "host:ip")
    #[arg(long = "add-host", value_name = "HOST:IP")]
    hosts: Vec<String>,
    /// Set platform if server is multi-platform capable
    #[arg(long, default_value = "")]
    platform: String,
    /// Write the image ID to a file
    #[arg(long, value_name = "FILE")]
    iidfile: Option<PathBuf>,
    /// Suppress the build output and print image ID on success
    #[arg(short, long, action = ArgAction::SetTrue)]
    quiet: bool,
    /// Directory with the build context; - reads a tar archive or a Dockerfile from STDIN
    path: String,
}

impl Args {
    /// The flags that build the image of a service in a Compose file.
    pub(crate) fn of_service(image: &str, build: &skep_compose::Build) -> Result<Self> {
        let mut flags = vec!["build".to_owned(), "--tag".to_owned(), image.to_owned()];
        let mut add = |flag: &str, value: &str| flags.extend([flag.to_owned(), value.to_owned()]);
        if let Some(dockerfile) = &build.dockerfile {
            add("--file", &Path::new(&build.context).join(dockerfile).to_string_lossy());
        }
        build.target.iter().for_each(|target| add("--target", target));
        build.args.iter().for_each(|pair| add("--build-arg", pair));
        build.labels.iter().for_each(|pair| add("--label", pair));
        flags.extend(["--".to_owned(), build.context.clone()]);
        let command = <Self as clap::Args>::augment_args(clap::Command::new("build"));
        Ok(<Self as clap::FromArgMatches>::from_arg_matches(&command.try_get_matches_from(flags)?)?)
    }
}

/// Flags for the build cache.
#[derive(Debug, clap::Args)]
struct CacheArgs {
    /// Images that may provide cached results of earlier builds
    #[arg(long, value_name = "IMAGE")]
    cache_from: Vec<String>,
    /// Do not use cache when building the image
    #[arg(long)]
    no_cache: bool,
}

/// Flags for the resulting image.
#[derive(Debug, clap::Args)]
struct ImageArgs {
    /// Set build-time variables
    #[arg(long = "build-arg", value_name = "NAME=VALUE")]
    build_args: Vec<String>,
    /// Set metadata for an image
    #[arg(long = "label", value_name = "NAME=VALUE")]
    labels: Vec<String>,
    /// Set the target build stage to build
    #[arg(long, default_value = "")]
    target: String,
}

/// Builds an image and prints the build's output.
pub(crate) async fn run(client: &Client, args: Args) -> Result<()> {
    if args.path.contains("://") {
        bail!(Hinted::new(format!("{}: this command takes no URL", args.path), "clone it, or use `docker build`"));
    }
    ensure!(args.path == "-" || Path::new(&args.path).is_dir(), "the build context {} is not a directory", args.path);
    let file = dockerfile(&args)?;
    let session = SessionServices::read(&args.offer)?.open(client).await?;
    let object = |pairs: &[String]| -> Result<String> {
        let pair = |pair: &String| match pair.split_once('=') {
            Some((name, value)) => Ok((name.to_owned(), Value::from(value))),
            // A name without a value takes the value from this program's environment.
            None => Ok((pair.clone(), std::env::var(pair).map_or(Value::Null, Value::from))),
        };
        Ok(Value::Object(pairs.iter().map(pair).collect::<Result<Map<_, _>>>()?).to_string())
    };
    let (build_args, labels, hosts) =
        (object(&args.image.build_args)?, object(&args.image.labels)?, args.hosts.join(","));
    let cache_from = json!(args.cache.cache_from).to_string();
    let flag = |set: bool| if set { "1" } else { "" };
    let mut query = vec![
        ("dockerfile", file.name.as_str()),
        ("buildargs", build_args.as_str()),
        ("labels", labels.as_str()),
        ("target", args.image.target.as_str()),
        ("nocache", flag(args.cache.no_cache)),
        ("pull", flag(args.pull)),
        ("networkmode", args.network.as_str()),
        ("extrahosts", hosts.as_str()),
        ("platform", args.platform.as_str()),
        ("q", flag(args.quiet)),
        ("cachefrom", cache_from.as_str()),
        ("session", session.id.as_str()),
    ];
    query.extend(args.tags.iter().map(|tag| ("t", tag.as_str())));
    query.extend(args.allow.iter().map(|right| ("allow", right.as_str())));
    let path = args.path.clone();
    let (name, text) = (file.name.clone(), file.text);
    let source = stream(move |out| context(&path, &name, text.as_deref(), out));
    let mut answer = client.upload_stream("/build", &query, source).await?;
    let mut id = String::new();
    while let Some(message) = answer.next().await {
        show(&message?, &mut id)?;
    }
    ensure!(!id.is_empty(), "the connection ended before the image was built");
    if let Some(file) = args.iidfile {
        std::fs::write(&file, id).with_context(|| format!("{} can't be written", file.display()))?;
    }
    Ok(())
}

/// Handles one message of a build. Stores the image's id in `id`.
fn show(message: &Value, id: &mut String) -> Result<()> {
    if let Some(error) = message["error"].as_str() {
        bail!("{error}");
    }
    if let Some(built) = message["aux"]["ID"].as_str() {
        built.clone_into(id);
    }
    if let Some(text) = message["stream"].as_str() {
        output::raw(text.as_bytes())?;
    }
    Ok(())
}

/// The Dockerfile.
struct Dockerfile {
    /// Its path in the build context.
    name: String,
    /// Its content, if it is outside the build context.
    text: Option<Vec<u8>>,
}

/// Path that a Dockerfile from outside the build context gets in it.
const EXTERNAL_DOCKERFILE: &str = ".dockerfile.skep";

fn dockerfile(args: &Args) -> Result<Dockerfile> {
    let inside = |name: &Path| Dockerfile { name: name.to_string_lossy().into_owned(), text: None };
    let outside = |text| Dockerfile { name: EXTERNAL_DOCKERFILE.to_owned(), text: Some(text) };
    let Some(file) = &args.file else { return Ok(inside(Path::new("Dockerfile"))) };
    if file.as_os_str() == "-" {
        ensure!(args.path != "-", "the Dockerfile and the build context can't both come from STDIN");
        return input::read_all(io::stdin().lock()).map(outside).context("the Dockerfile can't be read");
    }
    if args.path == "-" {
        return Ok(inside(file));
    }
    let real = |path: &Path| path.canonicalize().with_context(|| format!("{} can't be found", path.display()));
    let (file, context) = (real(file)?, real(Path::new(&args.path))?);
    match file.strip_prefix(&context) {
        Ok(inner) => Ok(inside(inner)),
        Err(_) => input::read(&file).map(outside).with_context(|| format!("{} can't be read", file.display())),
    }
}

/// Writes the build context as a tar archive.
fn context(path: &str, dockerfile: &str, text: Option<&[u8]>, mut out: impl Write) -> io::Result<()> {
    if path == "-" {
        return pack_stdin(dockerfile, out);
    }
    let root = Path::new(path);
    let ignored = match input::read_referenced(&root.join(".dockerignore")) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Vec::new(),
        read => read.map_err(|error| io::Error::other(format!(".dockerignore: {error}")))?,
    };
    let excluded = Excluded::parse(&String::from_utf8_lossy(&ignored))
        .map_err(|why| io::Error::other(format!(".dockerignore: {why}")))?;
    let mut archive = tar::Builder::new(BufWriter::with_capacity(CHUNK_BYTES, &mut out));
    archive.follow_symlinks(false);
    // Nodes do not read the format for sparse files.
    archive.sparse(false);
    let keep = [dockerfile, ".dockerignore"];
    add_directory(&mut archive, root, "", &excluded, &keep, 0)?;
    if let Some(text) = text {
        add_text(&mut archive, dockerfile, text)?;
    }
    archive.into_inner()?.flush()
}

fn add_directory(
    archive: &mut tar::Builder<impl Write>,
    root: &Path,
    directory: &str,
    excluded: &Excluded,
    keep: &[&str],
    depth: usize,
) -> io::Result<()> {
    if depth > MAX_DEPTH {
        return Err(io::Error::other(format!("{directory} is more than {MAX_DEPTH} directories deep")));
    }
    let mut entries = std::fs::read_dir(root.join(directory))?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(std::fs::DirEntry::file_name);
    for entry in entries {
        let name = entry.file_name();
        let name = if directory.is_empty() {
            name.to_string_lossy().into_owned()
        } else {
            format!("{directory}/{}", name.to_string_lossy())
        };
        let kind = entry.file_type()?;
        let left_out = excluded.contains(&name) && !keep.contains(&name.as_str());
        if !left_out && (kind.is_file() || kind.is_symlink() || kind.is_dir()) {
            archive.append_path_with_name(entry.path(), &name)?;
        }
        if kind.is_dir()
            && (!left_out || excluded.has_exceptions() || keep.iter().any(|kept| kept.starts_with(&format!("{name}/"))))
        {
            add_directory(archive, root, &name, excluded, keep, depth + 1)?;
        }
    }
    Ok(())
}

/// Copies standard input if it is an archive. Else it is a Dockerfile, which is packed into an archive.
fn pack_stdin(dockerfile: &str, mut out: impl Write) -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut head = [0_u8; 512];
    let mut length = 0;
    while length < head.len() {
        match input.read(&mut head[length..])? {
            0 => break,
            read => length += read,
        }
    }
    let head = &head[..length];
    let packed =
        [&b"\x1f\x8b"[..], b"\x28\xb5\x2f\xfd", b"BZh", b"\xfd7zXZ"].iter().any(|magic| head.starts_with(magic));
    let mut whole = head.chain(input);
    if packed || head.get(257..262) == Some(b"ustar") {
        return io::copy(&mut whole, &mut out).map(drop);
    }
    let text = input::read_all(whole).map_err(|error| io::Error::other(format!("the Dockerfile: {error}")))?;
    let mut archive = tar::Builder::new(out);
    add_text(&mut archive, dockerfile, &text)?;
    archive.into_inner()?.flush()
}

fn add_text(archive: &mut tar::Builder<impl Write>, name: &str, text: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(text.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    archive.append_data(&mut header, name, text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn ignored_files_are_not_sent_except_the_dockerfile() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        for name in ["Dockerfile", "a", "b", "sub/c"] {
            std::fs::write(dir.path().join(name), name).unwrap();
        }
        std::fs::write(dir.path().join(".dockerignore"), "*\n!a\n").unwrap();
        let mut sent = Vec::new();
        context(dir.path().to_str().unwrap(), "Dockerfile", None, &mut sent).unwrap();
        let mut archive = tar::Archive::new(sent.as_slice());
        let names: Vec<String> =
            archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().display().to_string()).collect();
        assert_eq!(names, [".dockerignore", "Dockerfile", "a"]);
    }
}
