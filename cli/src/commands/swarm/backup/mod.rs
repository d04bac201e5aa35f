//! `skep swarm backup` and `skep swarm restore`. The node sends and receives the state of the swarm; the CLI
//! encrypts it, so that the password stays here.

mod age;
mod contents;
mod volumes;

use std::fs::File;
use std::io::{IsTerminal as _, Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use futures::TryStreamExt as _;
use skep_client::Client;
use skep_client::swarm::MembershipExt as _;
use skep_common::Hinted;
use skep_model::recovery::{RepositoryAccess, SwarmRestoreRequest};
use skep_model::swarm::{RestoreQuery, Restored};

use self::contents::BackupSummary;
use super::flags::AddressFlags;
use crate::binary::Binary;
use crate::ui::bars::Bars;
use crate::ui::output::{StandardOutput, line, note, warning};
use crate::ui::{backups, human, prompt};

/// Environment variable with the password.
const PASSWORD: &str = "SKEP_BACKUP_PASSWORD";
/// The name of standard input and standard output.
const STREAM: &str = "-";
/// Size limit of a file in bytes. The node accepts a little less.
const MAX_FILE: u64 = 300 << 20;

/// Flags of `swarm backup`.
#[derive(Debug, clap::Args)]
pub(crate) struct Backup {
    /// The file; `-` writes to standard output
    file: PathBuf,
    /// Check an existing backup, and show what it contains
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    password: Password,
}

/// Flags of `swarm restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// The file of a backup, or `-` for standard input. Or the target of `swarm backups`, which has images and
    /// volumes too: DIRECTORY/ or s3://BUCKET/PATH, with $RESTIC_PASSWORD and $AWS_…
    #[arg(value_name = "BACKUP")]
    file: PathBuf,
    /// With a target: the snapshot of the state (default: the newest one)
    #[arg(long, value_name = "ID")]
    snapshot: Option<String>,
    /// With a target: recover the volumes of lost nodes without a prompt
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    password: Password,
    #[command(flatten)]
    addresses: AddressFlags,
    /// Remove this node from the restored swarm, repeatable
    #[arg(long, value_name = "NODE")]
    without: Vec<String>,
    /// Admit this node although it was removed after the backup, repeatable
    #[arg(long, value_name = "NODE")]
    with: Vec<String>,
}

/// Where the password of a backup comes from.
#[derive(Debug, clap::Args)]
struct Password {
    /// File whose first line is the password, `-` for standard input. Without it, the password is the environment
    /// variable SKEP_BACKUP_PASSWORD, or you are asked for it
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

impl Password {
    /// Reads the password. `is_new`: prompt for it twice.
    fn read(&self, is_new: bool) -> Result<String> {
        let given = match &self.password_file {
            Some(file) => Some(first_line(file)?),
            None => std::env::var(PASSWORD).ok(),
        };
        let password = match given {
            Some(password) => password,
            None => ask(is_new)?,
        };
        ensure!(!password.is_empty(), "the password is empty");
        Ok(password)
    }
}

fn first_line(file: &Path) -> Result<String> {
    let text = String::from_utf8(read_file(file)?).context("the password is not text")?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

fn ask(is_new: bool) -> Result<String> {
    let ask = |question: &str| {
        prompt::password(question).with_context(|| {
            format!("there is no terminal to ask for the password: use --password-file, or set {PASSWORD}")
        })
    };
    let password = ask("Password of the backup: ")?;
    if is_new && ask("The same password again: ")? != password {
        bail!("the passwords are different");
    }
    Ok(password)
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    let source: Box<dyn std::io::Read> = match path == Path::new(STREAM) {
        true => Box::new(std::io::stdin()),
        false => Box::new(File::open(path).with_context(|| format!("{} can't be opened", path.display()))?),
    };
    source.take(MAX_FILE + 1).read_to_end(&mut content).with_context(|| format!("{} can't be read", path.display()))?;
    ensure!(content.len() as u64 <= MAX_FILE, "{} is larger than {} MiB", path.display(), MAX_FILE >> 20);
    Ok(content)
}

/// Decrypts a backup, and checks it as far as the CLI can.
fn open(binary: &dyn Binary, file: &[u8], password: &str) -> Result<(Vec<u8>, Option<BackupSummary>)> {
    let backup = age::decrypt(file, password)?;
    let contents = contents::read(binary, &backup)?;
    Ok((backup, contents))
}

/// Makes or checks a backup.
pub(super) async fn backup(binary: &dyn Binary, client: &Client, args: Backup) -> Result<()> {
    let to_stream = args.file == Path::new(STREAM);
    if args.check {
        require_one_stream(&args.file, &args.password)?;
        let password = args.password.read(false)?;
        let (_, contents) =
            open(binary, &read_file(&args.file)?, &password).with_context(|| args.file.display().to_string())?;
        let hint = "check it on a node, or on another machine with Linux";
        let unread = Hinted::new("the password is right, but only Skep for Linux can read the content", hint);
        return contents.context(unread)?.lines.iter().try_for_each(line);
    }
    ensure!(
        !to_stream || !std::io::stdout().is_terminal(),
        "a backup is not text: give a file, or redirect the output"
    );
    let password = args.password.read(true)?;
    let bars = Bars::stderr();
    let state = download(client, &bars).await?;
    let spinner = bars.spinner("Encrypting and checking");
    let encrypted = age::encrypt(&state, &password)?;
    let contents = if to_stream {
        let (_, contents) = open(binary, &encrypted, &password)?;
        std::io::stdout().write_all(&encrypted).context(StandardOutput)?;
        contents
    } else {
        write(binary, &args.file, &encrypted, &password)?
    };
    drop(spinner);
    let size = human::decimal_size(encrypted.len() as f64);
    let saved = match contents {
        Some(BackupSummary { counts, .. }) => {
            format!("Saved the swarm with {counts} ({size}), and checked the backup.")
        }
        None => format!("Saved the swarm ({size}). Only Skep for Linux can check the content of the backup."),
    };
    note(format!("{saved}\nKeep it and its password outside of the swarm's nodes."));
    Ok(())
}

/// Reads the state of the swarm from the node.
async fn download(client: &Client, bars: &Bars) -> Result<Vec<u8>> {
    let response = client.swarm().backup().await?;
    let bar = bars.bytes("Reading the swarm", response.size());
    let (mut pieces, mut state) = (response.stream(), Vec::new());
    while let Some(piece) = pieces.try_next().await? {
        state.extend_from_slice(&piece);
        ensure!(state.len() as u64 <= MAX_FILE, "the swarm's state is larger than {} MiB", MAX_FILE >> 20);
        bar.inc(piece.len() as u64);
    }
    Ok(state)
}

/// Replaces the file once the new content was read back and checked. Only its owner can read it.
fn write(binary: &dyn Binary, path: &Path, encrypted: &[u8], password: &str) -> Result<Option<BackupSummary>> {
    // A link may lead to the disk for backups.
    let path = &if path.is_symlink() { link_target(path)? } else { path.to_owned() };
    if path.metadata().is_ok_and(|existing| !existing.is_file()) {
        let text = format!("{} is not a regular file, so the backup can't be read back from it", path.display());
        bail!(Hinted::new(text, "give a file, or - and redirect the output"));
    }
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let failed = || format!("{} can't be written", path.display());
    let mut file = tempfile::NamedTempFile::new_in(dir).with_context(failed)?;
    file.write_all(encrypted).and_then(|()| file.as_file().sync_all()).with_context(failed)?;
    let (_, contents) =
        open(binary, &read_file(file.path())?, password).context("the backup was not written correctly")?;
    file.persist(path).with_context(failed)?;
    skep_common::file::sync_directory(dir).with_context(failed)?;
    Ok(contents)
}

fn link_target(link: &Path) -> Result<PathBuf> {
    link.canonicalize().with_context(|| format!("the symbolic link {} leads to no file", link.display()))
}

/// Makes a swarm from a backup.
pub(super) async fn restore(binary: &dyn Binary, client: &Client, args: Restore) -> Result<()> {
    require_one_stream(&args.file, &args.password)?;
    // Check the node's state before the user has to type a password.
    if client.swarm().membership().await?.is_member() {
        bail!(
            "this node is already part of a swarm; restore on a new machine, or use `skep swarm leave --force` first"
        );
    }
    let AddressFlags { advertise_addr, availability, data_path_addr, listen_addr } = args.addresses;
    let listen_addr = listen_addr.unwrap_or_default();
    let query = RestoreQuery {
        listen_addr,
        advertise_addr,
        data_path_addr,
        availability,
        with: args.with,
        without: args.without,
    };
    let target = args.file.display().to_string();
    if !target.starts_with("s3://") && !target.ends_with('/') && !args.file.is_dir() {
        ensure!(args.snapshot.is_none(), "{target} is a file, and has no snapshots");
        let (backup, _) = open(binary, &read_file(&args.file)?, &args.password.read(false)?).context(target)?;
        return show_restored(&client.swarm().restore(&query, backup).await?);
    }
    let secrets = backups::secrets(&target, args.password.password_file.as_deref(), false)?;
    let repository = RepositoryAccess { target, secrets };
    let request = SwarmRestoreRequest { repository, snapshot: args.snapshot.unwrap_or_default() };
    let bars = Bars::stderr();
    let spinner = bars.spinner("Reading the state and the images");
    let restored = client.swarm().restore_from(&query, &request).await?;
    drop(spinner);
    show_restored(&restored)?;
    Box::pin(volumes::recover_all(client, &restored, request.repository, args.yes)).await
}

fn show_restored(restored: &Restored) -> Result<()> {
    line(format!(
        "Restored the swarm as it was at {}: current node ({}) is its only manager.\n\n\
         Nodes that still run connect within a minute; `skep node ls` shows them. To add managers, run `skep node promote` for some \
         of them, or `skep swarm join-token manager` and follow the instructions.",
        restored.created, restored.node_id
    ))?;
    if restored.autolock {
        line(
            "\nThe swarm has autolock: after a restart, this manager needs the key that `skep swarm unlock-key` shows now.",
        )?;
    }
    restored.warnings.iter().for_each(|text| warning(text));
    Ok(())
}

/// Gives up this manager's swarm for the one that has replaced it.
pub(super) async fn follow(client: &Client) -> Result<()> {
    client.swarm().follow().await?;
    line(
        "This manager stops. Run the same command on the other managers of its swarm. After that, their nodes become workers of \
         the other swarm within a minute.",
    )
}

fn require_one_stream(file: &Path, password: &Password) -> Result<()> {
    let both = file == Path::new(STREAM) && password.password_file.as_deref() == Some(Path::new(STREAM));
    ensure!(!both, "the backup and its password can't both come from standard input");
    Ok(())
}
