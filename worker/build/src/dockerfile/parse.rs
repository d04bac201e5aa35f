//! Parses a single instruction. Pure.

use skep_image::Healthcheck;

use super::Stage;
use super::flags::Flags;
use super::instruction::{Arg, CommandLine, Copy, Instruction, Pairs, Run, RunNetwork};
use super::lines::{self, Heredoc, Line};
use super::mount::Mount;
use super::syntax::{ArgumentRule, DurationError, SyntaxError};
use super::words;

pub(super) enum Parsed {
    From(Stage),
    Other(Instruction),
}

type Result<T, E = SyntaxError> = std::result::Result<T, E>;

pub(super) fn line(line: &Line, escape: char) -> Result<Parsed> {
    let text = line.text.trim();
    let (name, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    let name = name.to_ascii_uppercase();
    let (mut flags, rest) = Flags::split(rest, escape);
    let rest = rest.trim();
    if name == "FROM" {
        let stage = from(rest, &mut flags, text)?;
        flags.end()?;
        return Ok(Parsed::From(stage));
    }
    let one =
        || if rest.is_empty() { Err(SyntaxError::arguments(&name, ArgumentRule::One)) } else { Ok(rest.to_owned()) };
    let instruction = match name.as_str() {
        "ADD" | "COPY" => copy(&name, rest, &line.heredocs, &mut flags)?,
        "ARG" => Instruction::Arg(args(rest, escape)?),
        "CMD" => Instruction::Cmd(command(rest)?),
        "ENTRYPOINT" => Instruction::Entrypoint(command(rest)?),
        "ENV" => Instruction::Env(pairs("ENV", rest, escape)?),
        "EXPOSE" => Instruction::Expose(at_least_one(&name, rest)?),
        "HEALTHCHECK" => Instruction::Healthcheck(checked(rest, &mut flags)?),
        "LABEL" => Instruction::Label(pairs("LABEL", rest, escape)?),
        "MAINTAINER" => Instruction::Maintainer(one()?),
        "ONBUILD" => Instruction::Onbuild(onbuild(rest, line)?),
        "RUN" => Instruction::Run(run(rest, &line.heredocs, &mut flags)?),
        "SHELL" => match json(rest)? {
            Some(shell) if !shell.is_empty() => Instruction::Shell(shell),
            Some(_) => return Err(SyntaxError::arguments("SHELL", ArgumentRule::AtLeastOne)),
            None => return Err(SyntaxError::arguments("SHELL", ArgumentRule::Json)),
        },
        "STOPSIGNAL" => Instruction::StopSignal(one()?),
        "USER" => Instruction::User(one()?),
        "VOLUME" => {
            let paths = match json(rest)? {
                Some(paths) => paths,
                None => at_least_one(&name, rest)?,
            };
            if paths.iter().any(|path| path.trim().is_empty()) {
                return Err(SyntaxError::arguments("VOLUME", ArgumentRule::NotEmpty));
            }
            if paths.is_empty() {
                return Err(SyntaxError::arguments("VOLUME", ArgumentRule::AtLeastOne));
            }
            Instruction::Volume(paths)
        }
        "WORKDIR" => Instruction::Workdir(one()?),
        _ => return Err(SyntaxError::UnknownInstruction(name.to_owned())),
    };
    flags.end()?;
    Ok(Parsed::Other(instruction))
}

fn from(rest: &str, flags: &mut Flags, source: &str) -> Result<Stage> {
    let words: Vec<&str> = rest.split_whitespace().collect();
    let (base, name) = match words[..] {
        [base] => (base, None),
        [base, word, name] if word.eq_ignore_ascii_case("as") => (base, Some(name)),
        _ => return Err(SyntaxError::arguments("FROM", ArgumentRule::OneOrThree)),
    };
    let lower = name.map(str::to_ascii_lowercase);
    let valid = |name: &String| {
        let allowed =
            |character: char| character.is_ascii_lowercase() || character.is_ascii_digit() || "-_.".contains(character);
        name.starts_with(|character: char| character.is_ascii_lowercase()) && name.chars().all(allowed)
    };
    if !lower.as_ref().is_none_or(valid) {
        let name = name.unwrap_or_default();
        return Err(SyntaxError::StageName(name.to_owned()));
    }
    Ok(Stage {
        base: base.to_owned(),
        name: lower,
        platform: flags.text("platform")?,
        source: source.to_owned(),
        steps: Vec::new(),
    })
}

/// Parses a JSON list of strings. `None` if the arguments have another form.
fn json(text: &str) -> Result<Option<Vec<String>>> {
    if !text.starts_with('[') {
        return Ok(None);
    }
    let Ok(items) = serde_json::from_str::<Vec<serde_json::Value>>(text) else { return Ok(None) };
    let text = |item: serde_json::Value| match item {
        serde_json::Value::String(text) => Ok(text),
        _ => Err(SyntaxError::NotStrings),
    };
    items.into_iter().map(text).collect::<Result<Vec<_>>>().map(Some)
}

fn command(text: &str) -> Result<CommandLine> {
    Ok(json(text)?.map_or_else(|| CommandLine::Shell(text.to_owned()), CommandLine::Exec))
}

fn at_least_one(name: &str, text: &str) -> Result<Vec<String>> {
    let words: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
    if words.is_empty() { Err(SyntaxError::arguments(name, ArgumentRule::AtLeastOne)) } else { Ok(words) }
}

/// Parses `name=value …`, or the old form `name value`.
fn pairs(instruction: &str, text: &str, escape: char) -> Result<Pairs> {
    let words = words::split(text, escape);
    let first = words.first().ok_or_else(|| SyntaxError::arguments(instruction, ArgumentRule::AtLeastOne))?;
    if !first.contains('=') {
        let (name, value) = text
            .split_once(char::is_whitespace)
            .ok_or_else(|| SyntaxError::arguments(instruction, ArgumentRule::Two))?;
        return Ok(vec![(name.to_owned(), value.trim().to_owned())]);
    }
    let pair = |word: &String| match word.split_once('=') {
        Some(("", _)) => Err(SyntaxError::arguments(instruction, ArgumentRule::Named)),
        Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
        None => Err(SyntaxError::NotAPair(word.to_owned())),
    };
    words.iter().map(pair).collect()
}

fn args(text: &str, escape: char) -> Result<Vec<Arg>> {
    let words = words::split(text, escape);
    if words.is_empty() {
        return Err(SyntaxError::arguments("ARG", ArgumentRule::AtLeastOne));
    }
    let arg = |word: &String| match word.split_once('=') {
        Some(("", _)) => Err(SyntaxError::arguments("ARG", ArgumentRule::Named)),
        Some((name, value)) => Ok(Arg { name: name.to_owned(), default: Some(value.to_owned()) }),
        None => Ok(Arg { name: word.clone(), default: None }),
    };
    words.iter().map(arg).collect()
}

fn copy(name: &str, text: &str, heredocs: &[Heredoc], flags: &mut Flags) -> Result<Instruction> {
    let listed = json(text)?;
    let is_json = listed.is_some();
    let mut words = listed.unwrap_or_else(|| text.split_whitespace().map(str::to_owned).collect());
    let destination = words.pop().filter(|_| !words.is_empty());
    let missing = || SyntaxError::arguments(name, ArgumentRule::AtLeastTwo);
    let destination = destination.ok_or_else(missing)?;
    let announced = |word: &str| if is_json { None } else { lines::heredoc(word) };
    if announced(&destination).is_some() {
        return Err(SyntaxError::arguments(name, ArgumentRule::PlainDestination));
    }
    let mut copy = Copy { destination, chown: flags.text("chown")?, chmod: flags.text("chmod")?, ..Copy::default() };
    for word in words {
        skep_budget::checkpoint();
        let inline = announced(&word).and_then(|named| heredocs.iter().find(|heredoc| heredoc.name == named.name));
        match inline {
            Some(heredoc) => copy.inline.push(heredoc.clone()),
            None => copy.sources.push(word),
        }
    }
    copy.link = flags.truth("link")?.unwrap_or(false);
    copy.exclude = flags.list("exclude")?;
    if name == "COPY" {
        copy.from = flags.text("from")?;
        copy.parents = flags.truth("parents")?.unwrap_or(false);
        return Ok(Instruction::Copy(copy));
    }
    copy.checksum = flags.text("checksum")?;
    copy.unpack = flags.truth("unpack")?;
    copy.keep_git_dir = flags.truth("keep-git-dir")?.unwrap_or(false);
    Ok(Instruction::Add(copy))
}

fn run(text: &str, heredocs: &[Heredoc], flags: &mut Flags) -> Result<Run> {
    let mounts = flags.list("mount")?;
    let network = match flags.text("network")?.as_deref() {
        None | Some("default") => RunNetwork::Default,
        Some("none") => RunNetwork::None,
        Some("host") => RunNetwork::Host,
        Some(other) => return Err(SyntaxError::Network(other.to_owned())),
    };
    let insecure = match flags.text("security")?.as_deref() {
        None | Some("sandbox") => false,
        Some("insecure") => true,
        Some(other) => return Err(SyntaxError::Security(other.to_owned())),
    };
    let mut run = Run {
        command: command(text)?,
        script: None,
        mounts: mounts.iter().map(|mount| Mount::parse(mount)).collect::<Result<_, _>>()?,
        network,
        insecure,
    };
    match heredocs {
        [] => {}
        // If there is only a here-document, it is the script.
        [heredoc] if lines::heredoc(text).is_some() => {
            let script = heredoc.text();
            if script.starts_with("#!") {
                run.script = Some((heredoc.name.clone(), script));
            } else {
                run.command = CommandLine::Shell(script);
            }
        }
        // Otherwise the shell reads the here-documents.
        _ => run.command = CommandLine::Shell(lines::with_heredocs(text, heredocs)),
    }
    Ok(run)
}

fn onbuild(rest: &str, line: &Line) -> Result<String> {
    let trigger = rest.split_whitespace().next().unwrap_or_default().to_ascii_uppercase();
    match trigger.as_str() {
        "" => return Err(SyntaxError::arguments("ONBUILD", ArgumentRule::AtLeastOne)),
        "ONBUILD" => return Err(SyntaxError::NestedTrigger),
        "FROM" | "MAINTAINER" => return Err(SyntaxError::arguments(&trigger, ArgumentRule::NoTrigger)),
        _ => {}
    }
    Ok(lines::with_heredocs(rest, &line.heredocs))
}

/// Parses the arguments of `HEALTHCHECK`.
///
/// # Errors
/// Why they are invalid.
pub fn healthcheck(text: &str) -> Result<Healthcheck> {
    let (mut flags, rest) = Flags::split(text, '\\');
    let check = checked(rest.trim(), &mut flags)?;
    flags.end()?;
    Ok(check)
}

fn checked(rest: &str, flags: &mut Flags) -> Result<Healthcheck> {
    let (kind, rest) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    let rest = rest.trim();
    let test = match (kind.to_ascii_uppercase().as_str(), rest) {
        ("", _) => return Err(SyntaxError::arguments("HEALTHCHECK", ArgumentRule::AtLeastOne)),
        ("NONE", "") => return Ok(Healthcheck { test: vec!["NONE".to_owned()], ..Healthcheck::default() }),
        ("NONE", _) => return Err(SyntaxError::arguments("HEALTHCHECK NONE", ArgumentRule::None)),
        ("CMD", "") => return Err(SyntaxError::NoHealthCommand),
        ("CMD", _) => match command(rest)? {
            CommandLine::Exec(args) => std::iter::once("CMD".to_owned()).chain(args).collect(),
            CommandLine::Shell(line) => vec!["CMD-SHELL".to_owned(), line],
        },
        (other, _) => return Err(SyntaxError::HealthType(other.to_owned())),
    };
    let mut time = |name: &str| match flags.text(name)? {
        Some(text) => {
            duration(&text).map_err(|error| SyntaxError::Duration { flag: name.to_owned(), value: text, error })
        }
        None => Ok(0),
    };
    let (interval, timeout) = (time("interval")?, time("timeout")?);
    let (start_period, start_interval) = (time("start-period")?, time("start-interval")?);
    let retries = match flags.text("retries")? {
        Some(text) => text.parse().map_err(|_| SyntaxError::Retries(text))?,
        None => 0,
    };
    Ok(Healthcheck { test, interval, timeout, start_period, start_interval, retries })
}

/// Parses a duration such as `1m30s` or `1.5h`. Returns nanoseconds.
fn duration(text: &str) -> Result<u64, DurationError> {
    const UNITS: [(&str, f64); 7] =
        [("ns", 1.0), ("us", 1e3), ("µs", 1e3), ("ms", 1e6), ("s", 1e9), ("m", 60e9), ("h", 3600e9)];

    if text == "0" {
        return Ok(0);
    }
    let (mut total, mut rest) = (0.0, text);
    while !rest.is_empty() {
        let digits = rest
            .find(|character: char| !character.is_ascii_digit() && character != '.')
            .ok_or(DurationError::Malformed)?;
        let number: f64 = rest[..digits].parse().map_err(|_| DurationError::Malformed)?;
        rest = &rest[digits..];
        let end = rest.find(|character: char| character.is_ascii_digit() || character == '.').unwrap_or(rest.len());
        let (_, unit) = UNITS.iter().find(|(name, _)| *name == &rest[..end]).ok_or(DurationError::Malformed)?;
        total += number * unit;
        rest = &rest[end..];
    }
    match total {
        _ if text.is_empty() => Err(DurationError::Malformed),
        0.0 => Ok(0),
        total if total < 1e6 => Err(DurationError::TooShort),
        // About 100 years.
        total if total > 3.2e18 => Err(DurationError::TooLong),
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "bounded above and below")]
        total => Ok(total as u64),
    }
}
