//! Plans a build: selects the needed stages, resolves their base images, and numbers their steps. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_budget::Budget;

use crate::dockerfile::{Dockerfile, Instruction, MountKind, words};
use crate::{Error, NamedContext, Options, variables};

/// The budget of a plan. That of a Dockerfile with a thousand instructions takes milliseconds and a megabyte.
const PLAN_TIME: Duration = Duration::from_secs(3);
const PLAN_BYTES: usize = 64 << 20;

/// The base of a stage, or the source of copied files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Origin {
    /// An empty file system.
    Scratch,
    /// An earlier stage.
    Stage(usize),
    /// An image.
    Image(String),
    /// A named context.
    Context(NamedContext),
}

/// The plan of a build.
#[derive(Debug, Clone)]
pub struct Plan {
    pub(crate) file: Dockerfile,
    pub(crate) globals: BTreeMap<String, String>,
    pub(crate) stages: Vec<PlannedStage>,
    pub(crate) target: usize,
    steps: Vec<PlannedStep>,
}

#[derive(Debug, Clone)]
pub(crate) struct PlannedStage {
    pub(crate) origin: Origin,
    /// Platform, for example `linux/arm64`. Empty = that of this machine, or that of an image on the node.
    pub(crate) platform: String,
    pub(crate) needed: bool,
    /// Number of its `FROM` step in the build.
    pub(crate) first: usize,
}

/// A step of the build, for progress messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedStep {
    /// Name of the stage, or `stage-N`; empty if there is only one stage.
    pub stage: String,
    /// Number in its stage, from 1. Only steps that can change files are counted. `None` = it changes only the
    /// configuration.
    pub number: Option<usize>,
    /// Number of steps in its stage that can change files, including `FROM`.
    pub of: usize,
    /// Text of the instruction.
    pub source: String,
}

impl PlannedStep {
    /// Its place and the first line of its instruction: `[base 2/3] RUN make`.
    #[must_use]
    pub fn title(&self) -> String {
        let stage = if self.stage.is_empty() { String::new() } else { format!("{} ", self.stage) };
        let place = self.number.map(|number| format!("[{stage}{number}/{}] ", self.of)).unwrap_or_default();
        format!("{place}{}", self.source.lines().next().unwrap_or_default())
    }
}

impl Plan {
    /// Parses a Dockerfile and plans its build, within a budget. Blocks.
    ///
    /// # Errors
    /// The Dockerfile is invalid or exceeds the budget.
    pub fn read(text: &str, options: &Options) -> Result<Self, Error> {
        Budget::new(PLAN_TIME, PLAN_BYTES).run(|| Self::new(Dockerfile::parse(text)?, options))?
    }

    /// Plans a build.
    ///
    /// # Errors
    /// The target stage does not exist, or a variable is invalid.
    pub fn new(file: Dockerfile, options: &Options) -> Result<Self, Error> {
        let target = target(&file, &options.target)?;
        let stage = file.stages[target].name.clone().unwrap_or_else(|| "default".to_owned());
        let wrong = |error: words::Error| Error::Invalid(error.to_string());
        let globals = variables::global(&file.args, file.escape, options, &stage).map_err(wrong)?;
        let mut stages = Vec::new();
        for (index, stage) in file.stages.iter().enumerate() {
            let base = words::expand(&stage.base, file.escape, &|name| globals.get(name).cloned()).map_err(wrong)?;
            if base.is_empty() {
                let why = format!("base name ({}) should not be blank", stage.base);
                return Err(Error::Invalid(why));
            }
            let origin = find(&file, index, &base, options, false);
            let own = stage.platform.as_ref();
            let own = own.map(|text| words::expand(text, file.escape, &|name| globals.get(name).cloned()));
            let platform = own.transpose().map_err(wrong)?.unwrap_or_else(|| options.platform.clone());
            stages.push(PlannedStage { origin, platform, needed: false, first: 0 });
        }
        let mut plan = Self { file, globals, stages, target, steps: Vec::new() };
        plan.mark_needed(target, options);
        plan.number();
        Ok(plan)
    }

    /// The steps of the build, in the order of the Dockerfile.
    pub fn steps(&self) -> &[PlannedStep] {
        &self.steps
    }

    /// Marks a stage and its dependencies as needed. A stage can only depend on earlier ones, so there are no cycles.
    fn mark_needed(&mut self, index: usize, options: &Options) {
        let mut open = vec![index];
        while let Some(index) = open.pop() {
            if std::mem::replace(&mut self.stages[index].needed, true) {
                continue;
            }
            let steps = self.file.stages[index].steps.iter();
            open.extend(steps.flat_map(|step| self.source_stages(index, &step.instruction, options)));
            if let Origin::Stage(base) = self.stages[index].origin {
                open.push(base);
            }
        }
    }

    /// The earlier stages from which an instruction of a stage takes files.
    pub(crate) fn source_stages(&self, stage: usize, instruction: &Instruction, options: &Options) -> Vec<usize> {
        let stages = names(instruction).into_iter().filter_map(|name| match self.origin(stage, &name, options) {
            Origin::Stage(index) => Some(index),
            _ => None,
        });
        stages.collect()
    }

    fn number(&mut self) {
        for (index, stage) in self.file.stages.iter().enumerate() {
            if !self.stages[index].needed {
                continue;
            }
            let unnamed = || if self.file.stages.len() == 1 { String::new() } else { format!("stage-{index}") };
            let name = stage.name.clone().unwrap_or_else(unnamed);
            let works = |instruction: &Instruction| {
                matches!(
                    instruction,
                    Instruction::Run(_) | Instruction::Copy(_) | Instruction::Add(_) | Instruction::Workdir(_)
                )
            };
            let of = 1 + stage.steps.iter().filter(|step| works(&step.instruction)).count();
            let step =
                |number, source: &String| PlannedStep { stage: name.clone(), number, of, source: source.clone() };
            self.stages[index].first = self.steps.len();
            self.steps.push(step(Some(1), &stage.source));
            let mut number = 1;
            for planned in &stage.steps {
                skep_budget::checkpoint();
                let is_work = works(&planned.instruction);
                number += usize::from(is_work);
                self.steps.push(step(is_work.then_some(number), &planned.source));
            }
        }
    }

    /// Resolves `--from`, or `from` of a mount, in a stage.
    pub(crate) fn origin(&self, stage: usize, name: &str, options: &Options) -> Origin {
        find(&self.file, stage, name, options, true)
    }
}

fn target(file: &Dockerfile, name: &str) -> Result<usize, Error> {
    let last = file.stages.len() - 1;
    if name.is_empty() {
        return Ok(last);
    }
    let named =
        file.stages.iter().position(|stage| stage.name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name)));
    let numbered = || name.parse().ok().filter(|index| *index <= last);
    named.or_else(numbered).ok_or_else(|| Error::Invalid(format!("target stage {name:?} could not be found")))
}

/// Resolves a name in a stage: a named context, an earlier stage or an image. `numbered`: numbers mean stages.
fn find(file: &Dockerfile, stage: usize, name: &str, options: &Options, numbered: bool) -> Origin {
    skep_budget::checkpoint();
    let lower = name.to_ascii_lowercase();
    if let Some(context) = options.contexts.get(name).or_else(|| options.contexts.get(&lower)) {
        return Origin::Context(context.clone());
    }
    let earlier = &file.stages[..stage];
    // If several stages have the same name, use the last one.
    let named = earlier.iter().rposition(|stage| stage.name.as_ref() == Some(&lower));
    let number = name.parse().ok().filter(|index| numbered && *index < stage);
    match named.or(number) {
        Some(index) => Origin::Stage(index),
        None if name == "scratch" => Origin::Scratch,
        None => Origin::Image(name.to_owned()),
    }
}

/// The names of stages and images from which an instruction takes files.
fn names(instruction: &Instruction) -> Vec<String> {
    match instruction {
        Instruction::Copy(copy) => copy.from.clone().into_iter().collect(),
        Instruction::Run(run) => {
            let mounts = run.mounts.iter().filter(|mount| matches!(mount.kind, MountKind::Bind | MountKind::Cache));
            mounts.filter_map(|mount| mount.from.clone()).collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const TEXT: &str = "ARG BASE=busybox\nFROM $BASE AS base\nFROM base AS one\nRUN a\nFROM base AS unused\nRUN b\n\
                        FROM scratch\nCOPY --from=one /a /b\nRUN --mount=from=0,target=/x c\nCOPY --from=other/image /x /y\n";

    fn plan(target: &str) -> Result<Plan, Error> {
        Plan::new(Dockerfile::parse(TEXT).unwrap(), &Options { target: target.to_owned(), ..Options::default() })
    }

    #[test]
    fn only_what_the_target_needs_is_built() {
        for (target, needed) in [
            ("", [true, true, false, true]),
            ("one", [true, true, false, false]),
            ("UNUSED", [true, false, true, false]),
            ("0", [true, false, false, false]),
        ] {
            let planned: Vec<bool> = plan(target).unwrap().stages.iter().map(|stage| stage.needed).collect();
            assert_eq!(planned, needed, "{target}");
        }
        assert!(plan("nothing").is_err());
    }

    #[test]
    fn names_resolve_to_earlier_stages_before_images() {
        let plan = plan("").unwrap();
        let origins: Vec<Origin> = plan.stages.iter().map(|stage| stage.origin.clone()).collect();
        assert_eq!(origins, [Origin::Image("busybox".to_owned()), Origin::Stage(0), Origin::Stage(0), Origin::Scratch]);
        assert_eq!(plan.origin(3, "other/image", &Options::default()), Origin::Image("other/image".to_owned()));
        assert_eq!(plan.steps().len(), 1 + 2 + 4);
        let steps = plan.file.stages[3].steps.iter();
        let sources: Vec<_> = steps.map(|step| plan.source_stages(3, &step.instruction, &Options::default())).collect();
        assert_eq!(sources, [vec![1], vec![0], vec![]]);
    }
}
