//! Finds questionable instructions in a Dockerfile, for `docker build --check`. The rules have the names of Docker's.
//! Pure.

use std::collections::BTreeSet;

use super::instruction::{CommandLine, Instruction};
use super::lines::{self, Line};
use super::parse::{self, Parsed};
use super::{Error, Stage, words};

/// A questionable instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// Name of the rule.
    pub rule: &'static str,
    /// What is wrong.
    pub detail: String,
    /// Number of the instruction's first line, from 1.
    pub line: usize,
}

/// Parts of names that are used for passwords and keys.
const SECRETS: [&str; 8] = ["apikey", "auth", "credential", "key", "password", "pword", "secret", "token"];
/// Parts of names that show that the value is no secret.
const PUBLIC: [&str; 2] = ["public", "file"];
/// Names that have a meaning of their own in `FROM` and `--from`.
const RESERVED: [&str; 2] = ["context", "scratch"];

/// Checks a Dockerfile.
///
/// # Errors
/// The first invalid line.
pub fn lint(text: &str) -> Result<Vec<Warning>, Error> {
    let (escape, lines) = lines::read(text).map_err(|(line, why)| Error { line, why })?;
    let mut linter = Linter { escape, ..Linter::default() };
    let keywords = lines.iter().map(|line| keyword(line).0);
    let lower = keywords.filter(|keyword| keyword.chars().all(char::is_lowercase)).count();
    linter.is_lower_case = lower * 2 > lines.len();
    for line in &lines {
        let parsed = parse::line(line, escape).map_err(|why| Error { line: line.number, why })?;
        linter.casing(line);
        match parsed {
            Parsed::From(stage) => linter.from(line, &stage),
            Parsed::Other(instruction) => linter.instruction(line, &instruction),
        }
    }
    Ok(linter.warnings)
}

/// The name of an instruction as it is written, and the rest.
fn keyword(line: &Line) -> (&str, &str) {
    let text = line.text.trim();
    let (name, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (name, rest.trim())
}

#[derive(Default)]
struct Linter {
    escape: char,
    /// Whether most instructions are written in lower case.
    is_lower_case: bool,
    /// Names of the stages so far.
    stages: BTreeSet<String>,
    /// Variables that `FROM` can use.
    globals: BTreeSet<String>,
    in_stage: bool,
    /// Instructions of this stage of which only the last one counts.
    single: BTreeSet<&'static str>,
    has_workdir: bool,
    warnings: Vec<Warning>,
}

impl Linter {
    fn warn(&mut self, rule: &'static str, line: &Line, detail: String) {
        self.warnings.push(Warning { rule, detail, line: line.number });
    }

    fn casing(&mut self, line: &Line) {
        let (name, _) = keyword(line);
        let expected = if self.is_lower_case { name.to_ascii_lowercase() } else { name.to_ascii_uppercase() };
        if name != expected {
            let detail = format!("{name} is written {expected} in most of this file");
            self.warn("ConsistentInstructionCasing", line, detail);
        }
    }

    fn from(&mut self, line: &Line, stage: &Stage) {
        (self.in_stage, self.has_workdir) = (true, false);
        self.single.clear();
        let (from, rest) = keyword(line);
        let words: Vec<&str> = rest.split_whitespace().collect();
        if let [.., word, name] = words[..]
            && let Some(lower) = &stage.name
        {
            let is_lower = |text: &str| text.chars().all(char::is_lowercase);
            if is_lower(word) != is_lower(from) {
                self.warn("FromAsCasing", line, format!("{from} and {word} are written differently"));
            }
            if name != lower {
                self.warn("StageNameCasing", line, format!("the name of stage {name} is not in lower case"));
            }
            if RESERVED.contains(&lower.as_str()) {
                self.warn("ReservedStageName", line, format!("{lower} is a reserved name"));
            }
            if !self.stages.insert(lower.clone()) {
                self.warn("DuplicateStageName", line, format!("another stage has the name {lower}"));
            }
        }
        for name in variables(&stage.base, self.escape) {
            let is_platform = ["TARGET", "BUILD"].iter().any(|prefix| name.starts_with(prefix));
            if !self.globals.contains(&name) && !is_platform {
                let detail = format!("no ARG before the first FROM declares {name}");
                self.warn("UndefinedArgInFrom", line, detail);
            }
        }
        match stage.platform.as_deref() {
            Some("$TARGETPLATFORM" | "${TARGETPLATFORM}") => {
                let detail = "--platform=$TARGETPLATFORM is the default".to_owned();
                self.warn("RedundantTargetPlatform", line, detail);
            }
            Some(platform) if !platform.contains('$') => {
                let detail = format!("--platform={platform} ignores the platform of the build");
                self.warn("FromPlatformFlagConstDisallowed", line, detail);
            }
            _ => {}
        }
    }

    fn instruction(&mut self, line: &Line, instruction: &Instruction) {
        let name = instruction.name();
        if matches!(instruction, Instruction::Cmd(_) | Instruction::Entrypoint(_) | Instruction::Healthcheck(_))
            && !self.single.insert(name)
        {
            let detail = format!("this stage has several {name} instructions, of which only the last one counts");
            self.warn("MultipleInstructionsDisallowed", line, detail);
        }
        match instruction {
            Instruction::Cmd(CommandLine::Shell(_)) | Instruction::Entrypoint(CommandLine::Shell(_)) => {
                let detail = format!("a shell runs this {name}, and may not forward signals: use the JSON form");
                self.warn("JSONArgsRecommended", line, detail);
            }
            Instruction::Maintainer(_) => {
                let detail = "MAINTAINER is deprecated: use LABEL org.opencontainers.image.authors".to_owned();
                self.warn("MaintainerDeprecated", line, detail);
            }
            Instruction::Workdir(path) => {
                if !self.has_workdir && !path.starts_with(['/', '$']) {
                    let detail = format!("{path} is relative to the working directory of the base image");
                    self.warn("WorkdirRelativePath", line, detail);
                }
                self.has_workdir = true;
            }
            Instruction::Arg(args) => {
                if !self.in_stage {
                    self.globals.extend(args.iter().map(|arg| arg.name.clone()));
                }
                args.iter().for_each(|arg| self.secret(line, name, &arg.name));
            }
            Instruction::Env(pairs) | Instruction::Label(pairs) => {
                let first = keyword(line).1.split_whitespace().next().unwrap_or_default();
                if !first.contains('=') {
                    self.warn("LegacyKeyValueFormat", line, format!("write {name} {first}=value"));
                }
                if let Instruction::Env(_) = instruction {
                    pairs.iter().for_each(|(variable, _)| self.secret(line, name, variable));
                }
            }
            _ => {}
        }
    }

    fn secret(&mut self, line: &Line, instruction: &str, variable: &str) {
        let lower = variable.to_ascii_lowercase();
        let has = |part: &&str| lower.split('_').any(|word| word == *part);
        if SECRETS.iter().any(has) && !PUBLIC.iter().any(has) {
            let detail =
                format!("the value of {instruction} {variable} stays in the image: use RUN --mount=type=secret");
            self.warn("SecretsUsedInArgOrEnv", line, detail);
        }
    }
}

/// The variables that a word uses.
fn variables(word: &str, escape: char) -> BTreeSet<String> {
    let found = std::cell::RefCell::new(BTreeSet::new());
    let note = |name: &str| {
        found.borrow_mut().insert(name.to_owned());
        Some("x".to_owned())
    };
    // A malformed word is an error of the build.
    let _ = words::expand(word, escape, &note);
    found.into_inner()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn questionable_instructions_are_found() {
        for (text, rules) in [
            ("ARG V=1\nFROM busybox:$V AS one\nWORKDIR /a\nWORKDIR b\nENV A=1\nCMD [\"x\"]\n", &[][..]),
            ("FROM busybox as One\n", &["FromAsCasing", "StageNameCasing"]),
            ("FROM a AS x\nFROM b AS x\nFROM c AS scratch\n", &["DuplicateStageName", "ReservedStageName"]),
            ("FROM busybox:$V\nRUN x\nrun y\n", &["UndefinedArgInFrom", "ConsistentInstructionCasing"]),
            ("from busybox\nrun x\n", &[]),
            ("FROM --platform=linux/arm64 busybox\n", &["FromPlatformFlagConstDisallowed"]),
            ("FROM --platform=$TARGETPLATFORM busybox\n", &["RedundantTargetPlatform"]),
            ("FROM --platform=$BUILDPLATFORM busybox\n", &[]),
            ("FROM busybox\nWORKDIR a\nMAINTAINER me\n", &["WorkdirRelativePath", "MaintainerDeprecated"]),
            (
                "FROM busybox\nCMD a\nCMD [\"b\"]\nENV A 1\n",
                &["JSONArgsRecommended", "MultipleInstructionsDisallowed", "LegacyKeyValueFormat"],
            ),
            ("FROM busybox\nENV DB_PASSWORD=x PUBLIC_KEY=y KEYBOARD=z\nARG TOKEN\n", &["SecretsUsedInArgOrEnv"; 2]),
        ] {
            let found: Vec<&str> = lint(text).unwrap().iter().map(|warning| warning.rule).collect();
            assert_eq!(found, rules, "{text}");
        }
        assert_eq!(lint("FROM a\nNOSUCH\n").unwrap_err().line, 2);
    }
}
