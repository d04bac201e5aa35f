//! The setting `userns-remap`: the subordinate ids to which user namespaces map the users of containers. Pure except
//! [`read`].

use std::path::Path;

use anyhow::{Context, Result, bail};
use skep_runtime::Ids;

/// The files with the subordinate id ranges of each user: subuid(5) and subgid(5).
const FILES: [&str; 2] = ["/etc/subuid", "/etc/subgid"];
/// The setting `default` means the first of these users that has a range.
const DEFAULT_USERS: [&str; 2] = ["skep", "dockremap"];
/// The range of `default` if none of [`DEFAULT_USERS`] has one. Distributions assign these ids to no user.
const DEFAULT_RANGE: Ids = Ids { uid: 1_879_048_192, gid: 1_879_048_192, count: 65_536 };

/// The id range for a setting: `default`, or `USER[:GROUP]` with a line in each file. `None` if the setting is empty.
pub(crate) fn read(setting: &str) -> Result<Option<Ids>> {
    if setting.is_empty() {
        return Ok(None);
    }
    let [users, groups] = FILES.map(|path| std::fs::read_to_string(Path::new(path)).unwrap_or_default());
    range(setting, &users, &groups).map(Some)
}

fn range(setting: &str, users: &str, groups: &str) -> Result<Ids> {
    let find = |user: &str, group: &str| Some((first_range(users, user)?, first_range(groups, group)?));
    let found = if setting == "default" {
        DEFAULT_USERS.iter().find_map(|user| find(user, user))
    } else {
        let (user, group) = setting.split_once(':').unwrap_or((setting, setting));
        let found = find(user, group);
        Some(found.with_context(|| {
            format!("userns-remap {setting:?}: add a line \"{user}:100000:65536\" to {} and {}", FILES[0], FILES[1])
        })?)
    };
    let Some(((uid, users), (gid, groups))) = found else { return Ok(DEFAULT_RANGE) };
    let count = users.min(groups);
    if count < 2 || uid == 0 || gid == 0 {
        bail!("userns-remap {setting:?}: use a range that does not start at 0 and has at least 2 ids, usually 65536");
    }
    Ok(Ids { uid, gid, count })
}

/// The first id and the size of the first range of `name`.
fn first_range(text: &str, name: &str) -> Option<(u32, u32)> {
    text.lines().find_map(|line| {
        let mut fields = line.trim().split(':');
        let matches = fields.next()? == name;
        let (first, count) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        matches.then_some((first, count))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_come_from_the_files() {
        let (users, groups) =
            ("# ids\nme:1000:5\nyou:x:y\ndockremap:3000:70000\n", "me:2000:9\ndockremap:4000:70000\n");
        for (setting, users, groups, expected) in [
            ("me", users, groups, Some((1000, 2000, 5))),
            ("me:dockremap", users, groups, Some((1000, 4000, 5))),
            ("default", users, groups, Some((3000, 4000, 70000))),
            ("default", "", "", Some((DEFAULT_RANGE.uid, DEFAULT_RANGE.gid, DEFAULT_RANGE.count))),
            ("you", users, groups, None),
            ("none", users, groups, None),
            ("me", "me:0:65536", "me:0:65536", None),
        ] {
            let found = range(setting, users, groups).ok().map(|ids| (ids.uid, ids.gid, ids.count));
            assert_eq!(found, expected, "{setting}");
        }
    }
}
