//! Lists the parameters of a build, for `docker build --call outline`. Pure.

use std::collections::BTreeMap;

use crate::dockerfile::{Instruction, MountKind};
use crate::{Options, Plan};

/// The inputs of a target and of the stages that it needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outline {
    /// Name of the target stage; empty: it has none.
    pub target: String,
    /// Build arguments with the values that the build would use.
    pub args: Vec<(String, String)>,
    /// Secrets.
    pub secrets: Vec<Input>,
    /// SSH agents.
    pub agents: Vec<Input>,
    /// Ids of cache directories.
    pub caches: Vec<String>,
}

/// A secret or an SSH agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Input {
    /// Its id.
    pub id: String,
    /// Whether the build fails without it.
    pub required: bool,
}

impl Plan {
    /// The inputs of the build.
    pub fn outline(&self, options: &Options) -> Outline {
        let mut outline =
            Outline { target: self.file.stages[self.target].name.clone().unwrap_or_default(), ..Outline::default() };
        let mut args = BTreeMap::new();
        let value = |name: &String, default: Option<&String>| {
            let given = options.args.get(name).or(default).or_else(|| self.globals.get(name));
            (name.clone(), given.cloned().unwrap_or_default())
        };
        args.extend(self.file.args.iter().map(|arg| value(&arg.name, self.globals.get(&arg.name))));
        let needed = self.file.stages.iter().zip(&self.stages).filter(|(_, planned)| planned.needed);
        for step in needed.flat_map(|(stage, _)| &stage.steps) {
            match &step.instruction {
                Instruction::Arg(found) => args.extend(found.iter().map(|arg| value(&arg.name, arg.default.as_ref()))),
                Instruction::Run(run) => {
                    for mount in &run.mounts {
                        let target = mount.target.clone().unwrap_or_default();
                        let id = mount.id.clone().unwrap_or(target);
                        match mount.kind {
                            MountKind::Secret => outline.secrets.push(Input { id, required: mount.required }),
                            MountKind::Ssh => outline.agents.push(Input { id, required: mount.required }),
                            MountKind::Cache => outline.caches.push(id),
                            MountKind::Bind | MountKind::Tmpfs => {}
                        }
                    }
                }
                _ => {}
            }
        }
        outline.args = args.into_iter().collect();
        outline
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Dockerfile;

    #[test]
    fn an_outline_has_the_inputs_of_the_needed_stages() {
        let text = "ARG V=1\nFROM busybox:$V AS unused\nARG OTHER\nFROM busybox AS main\nARG A=2\nARG B=3\n\
                    RUN --mount=type=secret,id=key,required=true --mount=type=cache,target=/cache x\n";
        let options = Options { args: [("B".to_owned(), "given".to_owned())].into(), ..Options::default() };
        let outline = Plan::new(Dockerfile::parse(text).unwrap(), &options).unwrap().outline(&options);
        let args = [("A", "2"), ("B", "given"), ("V", "1")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!((outline.target.as_str(), &outline.args[..]), ("main", &args[..]));
        assert_eq!(outline.secrets, [Input { id: "key".to_owned(), required: true }]);
        assert_eq!((outline.caches, outline.agents.len()), (vec!["/cache".to_owned()], 0));
    }
}
