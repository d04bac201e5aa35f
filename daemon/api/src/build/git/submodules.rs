//! The submodules that a repository's `.gitmodules` names (gitmodules(5)). Pure.

use std::collections::BTreeMap;

use reqwest::Url;

/// The addresses of the submodules by their paths.
pub(super) fn parse(text: &str) -> BTreeMap<String, String> {
    let (mut found, mut path, mut url) = (BTreeMap::new(), None, None);
    for line in text.lines().map(str::trim) {
        if line.starts_with('[') {
            (path, url) = (None, None);
            continue;
        }
        let Some((name, value)) = line.split_once('=') else { continue };
        let value = value.trim().trim_matches('"').to_owned();
        match name.trim().to_ascii_lowercase().as_str() {
            "path" => path = Some(value),
            "url" => url = Some(value),
            _ => continue,
        }
        if let (Some(path), Some(url)) = (&path, &url) {
            found.insert(path.clone(), url.clone());
        }
    }
    found
}

/// The address of a submodule. It may be relative to that of the repository, which Git treats as a directory.
pub(super) fn address(repository: &str, url: &str) -> Option<String> {
    if !(url.starts_with("./") || url.starts_with("../")) {
        return Some(url.to_owned());
    }
    let base = Url::parse(&format!("{}/", repository.trim_end_matches('/'))).ok()?;
    base.join(url).ok().map(String::from)
}

/// Whether credentials for one address may be sent to the other one.
pub(super) fn same_server(one: &str, other: &str) -> bool {
    matches!((Url::parse(one), Url::parse(other)), (Ok(one), Ok(other)) if one.origin() == other.origin())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_may_be_relative_to_the_repository() {
        let text =
            "[submodule \"a\"]\n\turl = ../a.git\n\tpath = libs/a\n[submodule \"b\"]\n path = \"b\"\n branch = x\n";
        assert_eq!(parse(text), BTreeMap::from([("libs/a".to_owned(), "../a.git".to_owned())]), "b has no address");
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

    #[test]
    fn credentials_are_for_one_server() {
        let repository = "https://git.example/app.git";
        for (other, expected) in [
            ("https://git.example:443/a", true),
            ("http://git.example/a", false),
            ("https://git.example.org/a", false),
            ("git@git.example:a.git", false),
        ] {
            assert_eq!(same_server(repository, other), expected, "{other}");
        }
    }
}
