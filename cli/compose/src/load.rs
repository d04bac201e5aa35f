//! Makes one document of all Compose files of a project.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind::FileTooLarge, ErrorKind::TimedOut};
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use crate::env_file::{self, Syntax};
use crate::error::{Error, Result};
use crate::fields::text;
use crate::merge::merge;
use crate::normalize::{absolute, expand, normalize};
use crate::tags::Tags;
use crate::variables::Variables;

/// How deep `include` and `extends` may lead from one file to the next.
const MAX_DEPTH: usize = 32;

/// Reads a file.
pub type Read<'a> = &'a dyn Fn(&Path) -> io::Result<Vec<u8>>;

/// Where a project comes from.
pub struct Sources<'a> {
    /// The Compose files; later files override earlier files.
    pub files: Vec<PathBuf>,
    /// The directory to which relative paths in the files refer; `None`: the directory of the first file.
    pub directory: Option<PathBuf>,
    /// Files with variables. Empty: `.env` in the directory of the project, if it exists.
    pub env_files: Vec<PathBuf>,
    /// Variables that have precedence over those files.
    pub variables: BTreeMap<String, String>,
    /// Services with one of these profiles are included.
    pub profiles: Vec<String>,
    /// Reads files, and standard input as the path `-`.
    pub read: Read<'a>,
}

/// The document of a project, with long forms only, and the variables that have no value.
///
/// # Errors
/// A file can't be read or is invalid.
pub fn load(sources: &Sources<'_>) -> Result<(Value, Vec<String>)> {
    let first = sources.files.first().ok_or_else(|| Error::new("the project", "name a Compose file"))?;
    let parent = first.parent().filter(|_| first.as_os_str() != "-").unwrap_or(Path::new("."));
    let current = std::env::current_dir().unwrap_or_default();
    let directory = current.join(sources.directory.as_deref().unwrap_or(parent));
    let directory = PathBuf::from(absolute(&directory, "."));
    let variables = Variables { values: sources.variables.clone(), ..Variables::default() };
    let mut loader = Loader { read: sources.read, variables };
    loader.add_variables(&sources.env_files, &directory)?;
    let mut document = loader.files(&sources.files, &directory, 0)?;
    remove_inactive(&mut document, &sources.profiles)?;
    Ok((document, loader.variables.missing.into_iter().collect()))
}

struct Loader<'a> {
    read: Read<'a>,
    variables: Variables,
}

impl Loader<'_> {
    /// The text of a file. `content`: the result of reading it.
    fn text(&self, path: &Path, content: io::Result<Vec<u8>>) -> Result<String> {
        let place = path.display().to_string();
        let content = content.and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other));
        let content = content.map_err(|error| Error::new(&place, format!("can't be read: {error}")))?;
        self.variables.budget.spend_file(&place, content.as_bytes())?;
        Ok(content)
    }

    /// Adds the variables of files, or of `.env` in the project's directory. Known variables keep their values.
    fn add_variables(&mut self, files: &[PathBuf], directory: &Path) -> Result<()> {
        let (default, mut found) = (directory.join(".env"), BTreeMap::new());
        let files = if files.is_empty() { std::slice::from_ref(&default) } else { files };
        for file in files {
            let content = match (self.read)(file) {
                // `.env` is optional, and Python projects have a directory of this name.
                Err(error) if file == &default && !matches!(error.kind(), FileTooLarge | TimedOut) => continue,
                content => self.text(file, content)?,
            };
            let parsed = env_file::parse(&content, Syntax::Compose, &self.variables);
            found.extend(parsed.map_err(|reason| Error::new(file.display().to_string(), reason))?);
        }
        for (name, value) in found {
            if let Some(value) = value {
                self.variables.values.entry(name).or_insert(value);
            }
        }
        Ok(())
    }

    /// Several files of one project, with all that they include.
    fn files(&mut self, files: &[PathBuf], directory: &Path, depth: usize) -> Result<Value> {
        let mut all = Value::Object(Map::new());
        for file in files {
            let (document, tags) = self.file(file, directory, depth)?;
            tags.remove_earlier(&mut all, &[]);
            merge(&mut all, document);
        }
        Ok(all)
    }

    /// One file without `include` and `extends`, and the tags that say what it removes from earlier ones.
    fn file(&mut self, file: &Path, directory: &Path, depth: usize) -> Result<(Value, Tags)> {
        let in_file = |error: Error| Error::new(format!("{}: {}", file.display(), error.place), error.reason);
        if depth > MAX_DEPTH {
            return Err(Error::new(file.display().to_string(), "the files include or extend each other in a circle"));
        }
        let content = self.text(file, (self.read)(file))?;
        // As in Docker's own parser, 0444 is an octal number.
        let options = serde_saphyr::options! { legacy_octal_numbers: true };
        let parsed = serde_saphyr::from_str_with_options::<Option<Value>>(&content, options);
        let parsed = parsed.map_err(|error| Error::new(file.display().to_string(), error.to_string()))?;
        let mut document = parsed.unwrap_or_else(|| Value::Object(Map::new()));
        if !document.is_object() {
            return Err(Error::new(file.display().to_string(), "it is no Compose file: it needs the key \"services\""));
        }
        let (budget, place) = (self.variables.budget.clone(), file.display().to_string());
        budget.spend_value(&place, &document)?;
        let tags = Tags::read(&content).map_err(|reason| Error::new(file.display().to_string(), reason))?;
        tags.remove_own(&mut document);
        expand(&mut document, "", &mut self.variables).map_err(in_file)?;
        normalize(&mut document, directory, &budget).map_err(in_file)?;
        budget.spend_value(&place, &document)?;
        self.extend_services(&mut document, &tags, file, directory, depth)?;
        let Some(included) = document.as_object_mut().and_then(|document| document.remove("include")) else {
            return Ok((document, tags));
        };
        if !included.is_array() && !included.is_null() {
            return Err(in_file(Error::new("include", "write a list")));
        }
        let mut all = Value::Object(Map::new());
        for entry in included.as_array().into_iter().flatten() {
            merge(&mut all, self.include(entry, directory, depth)?);
        }
        tags.remove_earlier(&mut all, &[]);
        merge(&mut all, document);
        Ok((all, tags))
    }

    /// Another project: `include: [PATH]` or `include: [{ path, project_directory, env_file }]`.
    fn include(&mut self, entry: &Value, directory: &Path, depth: usize) -> Result<Value> {
        let paths = |value: &Value| -> Vec<PathBuf> {
            let texts = value.as_array().map_or_else(|| vec![value], |items| items.iter().collect());
            texts.into_iter().filter_map(text).map(|path| PathBuf::from(absolute(directory, &path))).collect()
        };
        let files = if entry.is_object() { paths(&entry["path"]) } else { paths(entry) };
        let Some(first) = files.first() else { return Err(Error::new("include", "an entry needs a path")) };
        let own = paths(&entry["project_directory"]).into_iter().next();
        let own = own.unwrap_or_else(|| first.parent().unwrap_or(directory).to_owned());
        let outer = self.variables.values.clone();
        self.variables.budget.spend("include", outer.iter().map(|(name, value)| name.len() + value.len()).sum())?;
        self.add_variables(&paths(&entry["env_file"]), &own)?;
        let included = self.files(&files, &own, depth + 1);
        self.variables.values = outer;
        included
    }

    /// Merges each service with the service that it extends.
    fn extend_services(
        &mut self,
        document: &mut Value,
        tags: &Tags,
        file: &Path,
        directory: &Path,
        depth: usize,
    ) -> Result<()> {
        let names: Vec<String> = match document.get("services").and_then(Value::as_object) {
            Some(services) => services.keys().cloned().collect(),
            None => return Ok(()),
        };
        let mut others: BTreeMap<PathBuf, Value> = BTreeMap::new();
        for name in names {
            let mut seen = vec![name.clone()];
            while let Some(extends) = document["services"][&name].as_object_mut().and_then(|own| own.remove("extends"))
            {
                let place = format!("services.{name}.extends");
                let base = text(&extends).or_else(|| text(&extends["service"]));
                let base = base.ok_or_else(|| Error::new(&place, "name a service"))?;
                let other = text(&extends["file"]).map(|other| PathBuf::from(absolute(directory, &other)));
                let found = match other.filter(|other| other != file) {
                    Some(other) => {
                        if !others.contains_key(&other) {
                            let (loaded, _) = self.file(&other, other.parent().unwrap_or(directory), depth + 1)?;
                            others.insert(other.clone(), loaded);
                        }
                        others[&other]["services"][&base].clone()
                    }
                    None if seen.contains(&base) => {
                        return Err(Error::new(&place, "the services extend each other in a circle"));
                    }
                    None => document["services"][&base].clone(),
                };
                if !found.is_object() {
                    return Err(Error::new(&place, format!("there is no service {base:?}")));
                }
                self.variables.budget.spend_value(&place, &found)?;
                seen.push(base);
                let own = std::mem::replace(&mut document["services"][&name], found);
                tags.remove_earlier(&mut document["services"][&name], &["services", &name]);
                merge(&mut document["services"][&name], own);
            }
        }
        Ok(())
    }
}

/// Removes the services whose profiles are not active, and optional dependencies on them.
fn remove_inactive(document: &mut Value, active: &[String]) -> Result<()> {
    let Some(services) = document.get_mut("services").and_then(Value::as_object_mut) else {
        return Err(Error::new("services", "the project has no services"));
    };
    services.retain(|_, service| {
        let profiles = service.as_object_mut().and_then(|service| service.remove("profiles"));
        let profiles: Vec<String> = profiles.iter().filter_map(Value::as_array).flatten().filter_map(text).collect();
        profiles.is_empty()
            || profiles.iter().any(|profile| active.contains(profile) || active.iter().any(|a| a == "*"))
    });
    let names: Vec<String> = services.keys().cloned().collect();
    for (name, service) in services {
        let Some(needed) = service.get_mut("depends_on").and_then(Value::as_object_mut) else { continue };
        needed.retain(|other, how| names.contains(other) || how["required"] != false);
        if let Some(other) = needed.keys().find(|other| !names.contains(other)) {
            let reason = format!("there is no service {other:?}; if it has a profile, activate that with --profile");
            return Err(Error::new(format!("services.{name}.depends_on"), reason));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn project(files: &[(&str, &str)], main: &[&str], profiles: &[&str]) -> Result<(Value, Vec<String>)> {
        let read = |path: &Path| {
            let found = files.iter().find(|(name, _)| Path::new("/p").join(name) == path);
            found.map(|(_, text)| text.as_bytes().to_vec()).ok_or_else(|| io::ErrorKind::NotFound.into())
        };
        load(&Sources {
            files: main.iter().map(|name| Path::new("/p").join(name)).collect(),
            directory: None,
            env_files: Vec::new(),
            variables: [("TAG".to_owned(), "2".to_owned())].into(),
            profiles: profiles.iter().map(|profile| (*profile).to_owned()).collect(),
            read: &read,
        })
    }

    #[test]
    fn files_are_merged_with_what_they_include_and_extend() {
        let files = [
            (
                "a.yaml",
                "include: [sub/c.yaml]\nx-all: &all { restart: always }\nservices:\n  web:\n    <<: *all\n    image: web:${TAG}\n    \
                 environment: [A=1, B=$HERE]\n  api: { extends: { service: web }, image: api }\n",
            ),
            ("b.yaml", "services:\n  web:\n    environment: { A: 2 }\n  debug: { image: sh, profiles: [debug] }\n"),
            ("sub/c.yaml", "services:\n  db: { image: \"db:$IN\", env_file: db.env }\n"),
            ("sub/.env", "IN=sub\n"),
            (".env", "TAG=1\nHERE=env\n"),
        ];
        let (document, missing) = project(&files, &["a.yaml", "b.yaml"], &[]).unwrap();
        let expected = json!({
            "web": { "image": "web:2", "restart": "always", "environment": { "A": 2, "B": "env" } },
            "api": { "image": "api", "restart": "always", "environment": { "A": "1", "B": "env" } },
            "db": { "image": "db:sub", "env_file": [{ "path": "/p/sub/db.env" }] },
        });
        assert_eq!((&document["services"], missing), (&expected, Vec::new()));
        let (document, _) = project(&files, &["a.yaml", "b.yaml"], &["debug"]).unwrap();
        assert_eq!(document["services"]["debug"], json!({ "image": "sh" }));
    }

    #[test]
    fn a_file_removes_and_replaces_values_of_those_before_it() {
        let files = [
            (
                "a.yaml",
                "services:\n  web: { image: web, ports: ['80:80'], environment: { A: 1, B: 2 }, command: [x] }\n  old: { image: old }\n",
            ),
            (
                "b.yaml",
                "services:\n  web:\n    ports: !override ['81:81']\n    environment: { A: !reset null, C: 3 }\n    command: !reset []\n  \
                 old: !reset {}\n  api:\n    extends: { file: a.yaml, service: web }\n    environment: !override { D: 4 }\n",
            ),
        ];
        let (document, _) = project(&files, &["a.yaml", "b.yaml"], &[]).unwrap();
        let port = |number: u16| json!([{ "target": number, "published": number.to_string(), "protocol": "tcp" }]);
        let services = &document["services"];
        assert_eq!(services["web"]["environment"], json!({ "B": 2, "C": 3 }));
        assert_eq!((&services["web"]["command"], &services["old"]), (&Value::Null, &Value::Null));
        assert_eq!(services["web"]["ports"], port(81));
        assert_eq!((&services["api"]["environment"], &services["api"]["ports"]), (&json!({ "D": 4 }), &port(80)));
    }

    #[test]
    fn errors_say_where() {
        for (text, expected) in [
            ("services: { a: { image: $X, extends: b } }", "services.a.extends: there is no service \"b\""),
            (
                "services: { a: { extends: b }, b: { extends: a } }",
                "services.a.extends: the services extend each other",
            ),
            ("services: { a: { depends_on: [b] } }", "services.a.depends_on: there is no service \"b\""),
            ("services: { a: { image: \"${X?}\" } }", "/p/a.yaml: services.a.image: the variable X needs a value"),
            ("include: [a.yaml]\nservices: {}", "/p/a.yaml: the files include or extend each other in a circle"),
            ("[1]", "/p/a.yaml: it is no Compose file"),
            ("networks: {}", "services: the project has no services"),
        ] {
            let error = project(&[("a.yaml", text)], &["a.yaml"], &[]).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
