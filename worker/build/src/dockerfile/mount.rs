//! Parses `RUN --mount`. Pure.

use super::syntax::MountError;
use super::words::{self, Lookup};

/// A mount of a `RUN` instruction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mount {
    /// Type.
    pub kind: Kind,
    /// `from`: a stage or an image. The default is the build context.
    pub from: Option<String>,
    /// `source`: path in the stage, image or context.
    pub source: Option<String>,
    /// `target`: path in the container.
    pub target: Option<String>,
    /// `ro` or `rw`, if given.
    pub read_only: Option<bool>,
    /// `id` of a cache, secret or agent.
    pub id: Option<String>,
    /// `sharing` of a cache.
    pub sharing: Sharing,
    /// `required`: fail if the secret or agent is missing.
    pub required: bool,
    /// `size` of a tmpfs, in bytes.
    pub size: Option<u64>,
    /// `mode`, `uid` and `gid`.
    pub access: FileOwnership,
    /// `env`: name of an environment variable for the secret.
    pub env: Option<String>,
}

/// Owner and permissions of a cache or secret.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileOwnership {
    /// Mode.
    pub mode: Option<u32>,
    /// User.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
}

/// Type of a mount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Kind {
    /// Files of the context, a stage or an image.
    #[default]
    Bind,
    /// A cache directory, which is kept for the next build.
    Cache,
    /// A tmpfs.
    Tmpfs,
    /// A secret of the client.
    Secret,
    /// The client's SSH agent.
    Ssh,
}

/// How concurrent builds share a cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Sharing {
    /// The builds use the same directory.
    #[default]
    Shared,
    /// Each gets its own directory.
    Private,
    /// A build waits until no other one uses the directory.
    Locked,
}

impl Mount {
    /// Parses the value of `--mount`.
    pub(super) fn parse(text: &str) -> Result<Self, MountError> {
        let mut mount = Self::default();
        let fields = fields(text);
        let find = |name: &str| {
            fields.iter().find_map(|field| field.split_once('=').filter(|(key, _)| key.eq_ignore_ascii_case(name)))
        };
        if let Some((_, kind)) = find("type") {
            mount.kind = match kind.to_ascii_lowercase().as_str() {
                "bind" => Kind::Bind,
                "cache" => Kind::Cache,
                "tmpfs" => Kind::Tmpfs,
                "secret" => Kind::Secret,
                "ssh" => Kind::Ssh,
                _ => return Err(MountError::Type(kind.to_owned())),
            };
        }
        for field in &fields {
            let (name, value) =
                field.split_once('=').map_or((field.as_str(), None), |(name, value)| (name, Some(value)));
            mount.set(&name.to_ascii_lowercase(), value)?;
        }
        mount.check()
    }

    fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), MountError> {
        let truth = |value: Option<&str>| match value.map(str::to_ascii_lowercase).as_deref() {
            None | Some("true" | "1") => Ok(true),
            Some("false" | "0") => Ok(false),
            Some(other) => Err(MountError::NotBoolean { key: name.to_owned(), value: other.to_owned() }),
        };
        let text = || value.ok_or_else(|| MountError::NoValue(name.to_owned()));
        let given = || value.unwrap_or_default().to_owned();
        let invalid = || MountError::Value { key: name.to_owned(), value: given() };
        let number = || text()?.parse().map_err(|_| invalid());
        match name {
            "type" => drop(text()?),
            "from" => self.from = Some(text()?.to_owned()),
            "source" | "src" => self.source = Some(text()?.to_owned()),
            "target" | "dst" | "destination" => self.target = Some(text()?.to_owned()),
            "readonly" | "ro" => self.read_only = Some(truth(value)?),
            "readwrite" | "rw" => self.read_only = Some(!truth(value)?),
            "id" => self.id = Some(text()?.to_owned()),
            "required" => self.required = truth(value)?,
            "env" => self.env = Some(text()?.to_owned()),
            "uid" => self.access.uid = Some(number()?),
            "gid" => self.access.gid = Some(number()?),
            "mode" => self.access.mode = Some(u32::from_str_radix(text()?, 8).map_err(|_| invalid())?),
            "size" => self.size = Some(size(text()?).ok_or_else(invalid)?),
            "sharing" => {
                self.sharing = match text()?.to_ascii_lowercase().as_str() {
                    "shared" => Sharing::Shared,
                    "private" => Sharing::Private,
                    "locked" => Sharing::Locked,
                    _ => return Err(MountError::Sharing(given())),
                }
            }
            _ => return Err(MountError::UnknownKey { key: name.to_owned(), value: given() }),
        }
        Ok(())
    }

    fn check(self) -> Result<Self, MountError> {
        let refuse = |what| Err(MountError::NotForType(what));
        match self.kind {
            Kind::Bind | Kind::Cache | Kind::Tmpfs if self.target.as_deref().unwrap_or_default().is_empty() => {
                return Err(MountError::NoTarget);
            }
            Kind::Bind | Kind::Cache => {}
            _ if self.from.is_some() => return refuse("from"),
            Kind::Tmpfs if self.source.is_some() => return refuse("source"),
            Kind::Secret | Kind::Ssh if self.read_only.is_some() => return refuse("ro or rw"),
            _ => {}
        }
        if self.size.is_some() && self.kind != Kind::Tmpfs {
            return refuse("size");
        }
        if self.env.is_some() && self.kind != Kind::Secret {
            return refuse("env");
        }
        Ok(self)
    }

    pub(super) fn expand(&self, escape: char, lookup: Lookup<'_>) -> Result<Self, words::Error> {
        let maybe = |text: &Option<String>| text.as_ref().map(|text| words::expand(text, escape, lookup)).transpose();
        Ok(Self {
            from: maybe(&self.from)?,
            source: maybe(&self.source)?,
            target: maybe(&self.target)?,
            id: maybe(&self.id)?,
            ..self.clone()
        })
    }
}

/// Splits at commas that are not between double quotes.
fn fields(text: &str) -> Vec<String> {
    let (mut fields, mut field, mut quoted) = (Vec::new(), String::new(), false);
    for c in text.chars() {
        match c {
            '"' => quoted = !quoted,
            ',' if !quoted => fields.push(std::mem::take(&mut field)),
            c => field.push(c),
        }
    }
    fields.push(field);
    fields
}

/// `64m`, `1GB`, `4096`.
fn size(text: &str) -> Option<u64> {
    let text = text.to_ascii_lowercase();
    let digits = text.find(|character: char| !character.is_ascii_digit()).unwrap_or(text.len());
    let shift = match text[digits..].trim_end_matches('b').trim_end_matches('i') {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        _ => return None,
    };
    text[..digits].parse::<u64>().ok()?.checked_mul(1 << shift)
}
