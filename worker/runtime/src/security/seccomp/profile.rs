//! Seccomp profiles of users, in the JSON format of container engines.

use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpSyscall};
use serde::Deserialize;

use super::{Error, context, export};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Profile {
    default_action: String,
    default_errno_ret: Option<i32>,
    #[serde(default)]
    syscalls: Vec<ProfileRule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProfileRule {
    #[serde(default)]
    names: Vec<String>,
    /// Used by old profiles.
    name: Option<String>,
    action: String,
    errno_ret: Option<i32>,
    args: Option<Vec<Argument>>,
    #[serde(default)]
    includes: RuleCondition,
    #[serde(default)]
    excludes: RuleCondition,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Argument {
    index: u32,
    value: u64,
    #[serde(default)]
    value_two: u64,
    op: String,
}

/// The capabilities and architectures for which a rule applies.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RuleCondition {
    caps: Vec<String>,
    arches: Vec<String>,
}

/// The name of this architecture in profiles.
#[cfg(target_arch = "x86_64")]
const ARCH: &str = "amd64";
#[cfg(not(target_arch = "x86_64"))]
const ARCH: &str = "arm64";

impl ProfileRule {
    fn counts(&self, caps: &[&str]) -> bool {
        let has = |cap: &String| caps.contains(&cap.as_str());
        let here = |arches: &[String]| arches.iter().any(|arch| arch == ARCH);
        self.includes.caps.iter().all(has)
            && (self.includes.arches.is_empty() || here(&self.includes.arches))
            && !self.excludes.caps.iter().any(has)
            && !here(&self.excludes.arches)
    }
}

fn action(name: &str, errno: Option<i32>) -> Result<ScmpAction, Error> {
    Ok(match name {
        "SCMP_ACT_ALLOW" => ScmpAction::Allow,
        "SCMP_ACT_ERRNO" => ScmpAction::Errno(errno.unwrap_or(libc::EPERM)),
        "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" => ScmpAction::KillThread,
        "SCMP_ACT_KILL_PROCESS" => ScmpAction::KillProcess,
        "SCMP_ACT_TRAP" => ScmpAction::Trap,
        "SCMP_ACT_LOG" => ScmpAction::Log,
        other => return Err(Error::Profile(format!("unknown action {other:?}: use SCMP_ACT_ALLOW or SCMP_ACT_ERRNO"))),
    })
}

fn comparison(argument: &Argument) -> Result<ScmpArgCompare, Error> {
    let (op, value) = match argument.op.as_str() {
        "SCMP_CMP_NE" => (ScmpCompareOp::NotEqual, argument.value),
        "SCMP_CMP_LT" => (ScmpCompareOp::Less, argument.value),
        "SCMP_CMP_LE" => (ScmpCompareOp::LessOrEqual, argument.value),
        "SCMP_CMP_EQ" => (ScmpCompareOp::Equal, argument.value),
        "SCMP_CMP_GE" => (ScmpCompareOp::GreaterEqual, argument.value),
        "SCMP_CMP_GT" => (ScmpCompareOp::Greater, argument.value),
        "SCMP_CMP_MASKED_EQ" => (ScmpCompareOp::MaskedEqual(argument.value), argument.value_two),
        other => {
            return Err(Error::Profile(format!("unknown comparison {other:?}: use SCMP_CMP_EQ or SCMP_CMP_MASKED_EQ")));
        }
    };
    Ok(ScmpArgCompare::new(argument.index, op, value))
}

/// Compiles a profile for a container with these capabilities.
pub(crate) fn compile(profile: &str, caps: &[&str]) -> Result<Vec<u64>, Error> {
    let profile: Profile = serde_json::from_str(profile).map_err(|error| Error::Profile(error.to_string()))?;
    let otherwise = action(&profile.default_action, profile.default_errno_ret)?;
    let mut context = context(otherwise)?;
    for rule in profile.syscalls.iter().filter(|rule| rule.counts(caps)) {
        let action = action(&rule.action, rule.errno_ret)?;
        // The library refuses a rule whose action is the default action.
        if action == otherwise {
            continue;
        }
        let conditions = rule.args.iter().flatten().map(comparison).collect::<Result<Vec<_>, _>>()?;
        for name in rule.names.iter().chain(&rule.name) {
            // System calls that the library doesn't know get the default action.
            let Ok(call) = ScmpSyscall::from_name(name) else { continue };
            context.add_rule_conditional(action, call, &conditions)?;
        }
    }
    export(&context)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn profiles_are_compiled() {
        let profile = r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[
            {"names":["mkdir","mkdirat"],"action":"SCMP_ACT_ERRNO","args":[]},
            {"names":["personality"],"action":"SCMP_ACT_ERRNO","args":[{"index":0,"value":8,"op":"SCMP_CMP_EQ"}]},
            {"names":["chown"],"action":"SCMP_ACT_ERRNO","args":null,"excludes":{"caps":["CAP_CHOWN"]}}]}"#;
        let (with, without) = (compile(profile, &["CAP_CHOWN"]).unwrap(), compile(profile, &[]).unwrap());
        assert!(with.len() > 5 && with != without);
        for wrong in ["", "{}", r#"{"defaultAction":"ALLOW"}"#] {
            assert!(compile(wrong, &[]).is_err(), "{wrong}");
        }
    }
}
