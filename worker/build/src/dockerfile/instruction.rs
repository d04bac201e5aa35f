//! Types of Dockerfile instructions, and expansion of variables in them. Pure.

use skep_image::Healthcheck;

use super::lines::Heredoc;
use super::mount::Mount;
use super::words::{self, Lookup};

/// Names with values, in order.
pub type Pairs = Vec<(String, String)>;

/// An instruction of a stage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Instruction {
    /// `ADD`.
    Add(Copy),
    /// `ARG`.
    Arg(Vec<Arg>),
    /// `CMD`.
    Cmd(CommandLine),
    /// `COPY`.
    Copy(Copy),
    /// `ENTRYPOINT`.
    Entrypoint(CommandLine),
    /// `ENV`.
    Env(Pairs),
    /// `EXPOSE`: ports, not parsed.
    Expose(Vec<String>),
    /// `HEALTHCHECK`.
    Healthcheck(Healthcheck),
    /// `LABEL`.
    Label(Pairs),
    /// `MAINTAINER`.
    Maintainer(String),
    /// `ONBUILD`: an instruction for images that are built on this one.
    Onbuild(String),
    /// `RUN`.
    Run(Run),
    /// `SHELL`.
    Shell(Vec<String>),
    /// `STOPSIGNAL`.
    StopSignal(String),
    /// `USER`.
    User(String),
    /// `VOLUME`.
    Volume(Vec<String>),
    /// `WORKDIR`.
    Workdir(String),
}

/// A variable of the build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arg {
    /// Name.
    pub name: String,
    /// Default value.
    pub default: Option<String>,
}

/// A command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandLine {
    /// Program and arguments (JSON form).
    Exec(Vec<String>),
    /// A line for the shell.
    Shell(String),
}

/// `COPY` and `ADD`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Copy {
    /// Files, directories and patterns; for `ADD` also URLs.
    pub sources: Vec<String>,
    /// Here-documents: files in the Dockerfile itself.
    pub inline: Vec<Heredoc>,
    /// Destination path.
    pub destination: String,
    /// `--from`: a stage or an image.
    pub from: Option<String>,
    /// `--chown`.
    pub chown: Option<String>,
    /// `--chmod`.
    pub chmod: Option<String>,
    /// `--link`: the layer does not depend on those below it.
    pub link: bool,
    /// `--parents`: the sources keep their directories.
    pub parents: bool,
    /// `--exclude`: patterns of excluded files.
    pub exclude: Vec<String>,
    /// `--checksum` of a downloaded file.
    pub checksum: Option<String>,
    /// `--unpack`: whether to unpack archives. By default, archives of the context are unpacked.
    pub unpack: Option<bool>,
    /// `--keep-git-dir`.
    pub keep_git_dir: bool,
}

/// `RUN`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// The command.
    pub command: CommandLine,
    /// A script in a here-document that starts with `#!`: name and content.
    pub script: Option<(String, String)>,
    /// `--mount`.
    pub mounts: Vec<Mount>,
    /// `--network`.
    pub network: RunNetwork,
    /// `--security=insecure`.
    pub insecure: bool,
}

/// `RUN --network`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RunNetwork {
    /// The network of the build options.
    #[default]
    Default,
    /// No network.
    None,
    /// The network of the node.
    Host,
}

impl Instruction {
    /// Expands variables where the Dockerfile reference allows them. In commands of `RUN`, `CMD` and `ENTRYPOINT`, the
    /// shell expands them.
    ///
    /// # Errors
    /// A substitution is invalid, or a required variable is not set.
    pub fn expand(&self, escape: char, lookup: Lookup<'_>) -> Result<Self, words::Error> {
        let word = |text: &String| words::expand(text, escape, lookup);
        let all = |texts: &[String]| texts.iter().map(word).collect::<Result<Vec<_>, _>>();
        let pairs = |pairs: &Pairs| {
            pairs.iter().map(|(name, value)| Ok((word(name)?, word(value)?))).collect::<Result<Pairs, _>>()
        };
        Ok(match self {
            Self::Add(copy) => Self::Add(copy.expand(escape, lookup)?),
            Self::Copy(copy) => Self::Copy(copy.expand(escape, lookup)?),
            Self::Arg(args) => {
                let expand = |arg: &Arg| {
                    Ok(Arg { name: word(&arg.name)?, default: arg.default.as_ref().map(word).transpose()? })
                };
                Self::Arg(args.iter().map(expand).collect::<Result<_, _>>()?)
            }
            Self::Env(values) => Self::Env(pairs(values)?),
            Self::Label(values) => Self::Label(pairs(values)?),
            Self::Expose(ports) => {
                let ports = ports.iter().map(|port| words::expand_words(port, escape, lookup));
                Self::Expose(ports.collect::<Result<Vec<_>, _>>()?.concat())
            }
            Self::StopSignal(signal) => Self::StopSignal(word(signal)?),
            Self::User(user) => Self::User(word(user)?),
            Self::Volume(paths) => Self::Volume(all(paths)?),
            Self::Workdir(path) => Self::Workdir(word(path)?),
            Self::Run(run) => {
                let mounts = run.mounts.iter().map(|mount| mount.expand(escape, lookup));
                Self::Run(Run { mounts: mounts.collect::<Result<_, _>>()?, ..run.clone() })
            }
            Self::Cmd(_)
            | Self::Entrypoint(_)
            | Self::Healthcheck(_)
            | Self::Maintainer(_)
            | Self::Onbuild(_)
            | Self::Shell(_) => self.clone(),
        })
    }

    /// Its name.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Add(_) => "ADD",
            Self::Arg(_) => "ARG",
            Self::Cmd(_) => "CMD",
            Self::Copy(_) => "COPY",
            Self::Entrypoint(_) => "ENTRYPOINT",
            Self::Env(_) => "ENV",
            Self::Expose(_) => "EXPOSE",
            Self::Healthcheck(_) => "HEALTHCHECK",
            Self::Label(_) => "LABEL",
            Self::Maintainer(_) => "MAINTAINER",
            Self::Onbuild(_) => "ONBUILD",
            Self::Run(_) => "RUN",
            Self::Shell(_) => "SHELL",
            Self::StopSignal(_) => "STOPSIGNAL",
            Self::User(_) => "USER",
            Self::Volume(_) => "VOLUME",
            Self::Workdir(_) => "WORKDIR",
        }
    }
}

impl Copy {
    fn expand(&self, escape: char, lookup: Lookup<'_>) -> Result<Self, words::Error> {
        let word = |text: &String| words::expand(text, escape, lookup);
        let maybe = |text: &Option<String>| text.as_ref().map(word).transpose();
        let inline = |heredoc: &Heredoc| {
            let text = heredoc.text();
            // In a file, quotes have no special meaning.
            let content = if heredoc.expand { words::expand_text(&text, escape, lookup)? } else { text };
            Ok(Heredoc { content, expand: false, strip_tabs: false, ..heredoc.clone() })
        };
        Ok(Self {
            sources: self.sources.iter().map(word).collect::<Result<_, _>>()?,
            inline: self.inline.iter().map(inline).collect::<Result<_, _>>()?,
            destination: word(&self.destination)?,
            from: maybe(&self.from)?,
            chown: maybe(&self.chown)?,
            chmod: maybe(&self.chmod)?,
            exclude: self.exclude.iter().map(word).collect::<Result<_, _>>()?,
            checksum: maybe(&self.checksum)?,
            ..self.clone()
        })
    }
}
