//! The submodules that a repository's `.gitmodules` names (gitmodules(5)). Pure.

use std::collections::BTreeMap;
use std::io;

use reqwest::Url;

use super::errors::failed;

/// The addresses of the submodules by their paths.
pub(super) fn parse(text: &[u8]) -> io::Result<BTreeMap<String, String>> {
    let file = gix::submodule::File::from_bytes(text, None, &gix::config::File::default()).map_err(failed)?;
    let value = |name, key: &str| Some(file.config().string_by("submodule", Some(name), key)?.to_string());
    Ok(file.names().filter_map(|name| value(name, "path").zip(value(name, "url"))).collect())
}

/// The address of a submodule. It may be relative to that of the repository, which Git treats as a directory.
pub(super) fn address(repository: &str, url: &str) -> Option<String> {
    if !(url.starts_with("./") || url.starts_with("../")) {
        return Some(url.to_owned());
    }
    let base = Url::parse(&format!("{}/", repository.trim_end_matches('/'))).ok()?;
    base.join(url).ok().map(String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_may_be_relative_to_the_repository() {
        let text =
            "[submodule \"a\"]\n\turl = ../a.git\n\tpath = libs/a\n[submodule \"b\"]\n path = \"b\"\n branch = x\n";
        assert_eq!(
            parse(text.as_bytes()).ok(),
            Some(BTreeMap::from([("libs/a".to_owned(), "../a.git".to_owned())])),
            "b has no address"
        );
        let repository = "https://git.example/team/app.git";
        for (url, expected) in [
            ("../a.git", "https://git.example/team/a.git"),
            ("../../other/a.git", "https://git.example/other/a.git"),
            ("./a", "https://git.example/team/app.git/a"),
            ("https://other.example/a", "https://other.example/a"),
            ("git@git.example:a.git", "git@git.example:a.git"),
        ] {
            assert_eq!(address(repository, url).as_deref(), Some(expected), "{url}");
        }
    }
}
