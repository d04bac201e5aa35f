//! Keys of a service that confine its containers. Such a key takes effect or is refused, because a container must not run with
//! more rights than its file gives it. A key that would give it more rights may stay without effect.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::fields::Fields;
use crate::load::Read;

/// Name and value of an entry of `security_opt`. Either `=` or `:` separates them.
fn split(option: &str) -> (&str, &str) {
    option.split_once(['=', ':']).unwrap_or((option, ""))
}

/// The file of the seccomp profile, if an entry of `security_opt` names one.
pub(crate) fn seccomp_file(option: &str) -> Option<&str> {
    match split(option) {
        ("seccomp", file) if !["", "unconfined", "builtin"].contains(&file) => Some(file),
        _ => None,
    }
}

/// The `Privileges` of a service's containers; null for the defaults.
pub(crate) fn privileges(fields: &mut Fields<'_>, read: Read<'_>) -> Result<Value> {
    match fields.text("runtime")?.as_deref() {
        Some(runtime @ ("runsc" | "kata" | "kata-runtime")) => return Err(other_runtime(fields, runtime)),
        Some(runtime) if runtime.contains(".runsc.") || runtime.contains(".kata") => {
            return Err(other_runtime(fields, runtime));
        }
        runtime => fields.ignore("runtime", runtime.is_some()),
    }
    let mut privileges = Value::Null;
    for option in fields.texts("security_opt")? {
        if let Some(file) = seccomp_file(&option) {
            let profile = read(file.as_ref()).map_err(|error| Error::new(file, format!("can't be read: {error}")))?;
            privileges["Seccomp"] = json!({ "Mode": "custom", "Profile": STANDARD.encode(profile) });
            continue;
        }
        let (name, value) = split(&option);
        match (name, split(value)) {
            ("no-new-privileges", ("" | "true", "")) => privileges["NoNewPrivileges"] = json!(true),
            ("no-new-privileges", ("false", ""))
            | ("seccomp", ("builtin", ""))
            | ("apparmor", ("docker-default", "")) => {}
            ("label", ("user", part)) => privileges["SELinuxContext"]["User"] = json!(part),
            ("label", ("role", part)) => privileges["SELinuxContext"]["Role"] = json!(part),
            ("label", ("type", part)) => privileges["SELinuxContext"]["Type"] = json!(part),
            ("label", ("level", part)) => privileges["SELinuxContext"]["Level"] = json!(part),
            ("seccomp" | "apparmor" | "systempaths", ("unconfined", "")) | ("label", ("disable", "")) => {
                fields.ignore("security_opt", true);
            }
            _ => {
                let why = format!("{option:?} is not possible for a service: remove it, or use `skep run`");
                return Err(fields.error("security_opt", why));
            }
        }
    }
    Ok(privileges)
}

/// The error for a runtime that isolates containers with a kernel of their own.
fn other_runtime(fields: &Fields<'_>, runtime: &str) -> Error {
    fields.error("runtime", format!("{runtime} is not supported: remove the key if namespaces are enough isolation"))
}
