//! Deploys files that a user has pasted or uploaded. The managers store them with the revision, for the next edit.
//!
//! The form begins with `compose.yaml` and `.env`. It gets a further field for each file that these refer to, and for
//! each secret. Secrets are never among the stored files, so they stay write-only.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use axum::Extension;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use maud::{Markup, html};
use serde::Deserialize;
use skep_client::{Client, OrNone as _};
use skep_compose::{MemoryFiles, PathInfo, Problem, Project, ProjectFiles, Sources, line_of};
use skep_model::settings::{StackSetting, StackSettings};
use skep_model::stack::{DeployOptions, DeployRequest, Document};

use super::{check_name, line_of_service, locate, name_in_use, plan_fingerprint, read_project, relative, started};
use crate::error::{Error, FieldError, REMOTE_TIMEOUT, Result, change_within, required, within};
use crate::extract::{Fields, Viewer};
use crate::form::{FormField, fingerprint, unconfirmed};
use crate::need::Need;
use crate::view::changes;

pub(crate) const COMPOSE_FILE: &str = "compose.yaml";
pub(crate) const ENV_FILE: &str = ".env";
/// The names of fields begin with these.
const FILE_PREFIX: &str = "file:";
const SECRET_PREFIX: &str = "secret:";
/// Relative paths are below this directory and the name of the stack. That shows only in bind mounts of directories.
const PROJECTS: &str = "/srv/skep";
const MAX_MISSING_FILES: usize = 20;
const READABLE: u32 = 0o644;

#[derive(Deserialize)]
pub(crate) struct ComposeForm {
    stack: String,
    /// The [`version`] of the stack when the form was opened. Absent: the stack is new.
    opened: Option<String>,
    #[serde(default)]
    note: String,
    seen: Option<String>,
    /// The files and secrets.
    #[serde(flatten)]
    others: BTreeMap<String, String>,
}

impl ComposeForm {
    /// The fields with a prefix that are not empty, without the prefix.
    fn filled(&self, prefix: &str) -> BTreeMap<String, String> {
        let filled = self.others.iter().filter(|(_, text)| !text.is_empty());
        filled.filter_map(|(name, text)| Some((name.strip_prefix(prefix)?.to_owned(), text.clone()))).collect()
    }
}

/// Changes with all that the form can overwrite.
pub(crate) fn version(settings: &StackSettings) -> String {
    let secrets = settings.settings.iter().filter(|one| matches!(one.setting, StackSetting::Secret { .. }));
    fingerprint(&(&settings.project, secrets.map(|one| &one.version_id).collect::<Vec<_>>()))
}

pub(crate) fn secrets_of(settings: &StackSettings) -> impl Iterator<Item = &str> {
    settings.settings.iter().filter_map(|one| match &one.setting {
        StackSetting::Secret { name } => Some(name.as_str()),
        StackSetting::Variable { .. } | StackSetting::Config { .. } => None,
    })
}

pub(crate) fn file_field(path: &str, text: &str) -> Markup {
    let name = format!("{FILE_PREFIX}{path}");
    let field = FormField::new(&name, path).value(text);
    match path {
        COMPOSE_FILE => {
            field.example("services:\n  web:\n    image: nginx\n    ports: [\"8080:80\"]").required().file(18)
        }
        ENV_FILE => field
            .help("Optional. The values for ${NAME} in the file above. All who may deploy the stack can read them.")
            .file(3),
        _ => field.file(6),
    }
}

pub(crate) fn secret_field(secret: &str, exists: bool) -> Markup {
    let help = if exists { "Leave it empty to keep the present content." } else { "It can't be read again." };
    FormField::new(&format!("{SECRET_PREFIX}{secret}"), &format!("Secret {secret}")).help(help).file(2)
}

/// What keeps a project from becoming a document.
#[derive(Default)]
struct Incomplete {
    errors: Vec<FieldError>,
    /// The paths of files that the project refers to, and the names of secrets without content.
    missing_files: Vec<String>,
    missing_secrets: Vec<String>,
}

impl Incomplete {
    /// The errors, and a field for all that is missing.
    fn into_response(mut self) -> Response {
        let mut fields = Vec::new();
        for path in &self.missing_files {
            let text = "The Compose file needs this file: paste or upload it. For a directory, deploy from Git.";
            self.errors.push(FieldError::new(&format!("{FILE_PREFIX}{path}"), text));
            fields.push(file_field(path, ""));
        }
        for name in &self.missing_secrets {
            self.errors.push(FieldError::new(&format!("{SECRET_PREFIX}{name}"), "Enter the content of this secret."));
            fields.push(secret_field(name, false));
        }
        let body = html! { @for field in fields { div data-new-field { (field) } } (Error::Fields(self.errors)) };
        (StatusCode::BAD_REQUEST, body).into_response()
    }
}

pub(crate) async fn submit(
    Extension(client): Extension<Client>,
    Fields(form): Fields<ComposeForm>,
) -> Result<Response> {
    Viewer(Some(required(client.access().whoami()).await?)).require(Need::Deploy)?;
    let stack = form.stack.trim().to_owned();
    check_name(&stack)?;
    let stored = required(async { client.stacks().settings(&stack).await.or_none() }).await?;
    match (&form.opened, &stored) {
        (None, Some(_)) => return Err(name_in_use(&stack)),
        (Some(opened), stored) if Some(opened) != stored.as_ref().map(version).as_ref() => {
            return Err(conflict(&stack));
        }
        _ => {}
    }
    let (stored, files) = (stored.unwrap_or_default(), form.filled(FILE_PREFIX));
    let text = files.get(COMPOSE_FILE).cloned().unwrap_or_default();
    let name = stack.clone();
    let read = read_project(move || read(&name, files)).await?;
    let document = match read.and_then(|document| with_secrets(document, &form.filled(SECRET_PREFIX), &stored)) {
        Ok(document) => document,
        Err(incomplete) => return Ok(incomplete.into_response()),
    };
    let options =
        DeployOptions { dry_run: true, expected_revision: Some(stored.revision), note: form.note, timeout: 0 };
    let mut request = DeployRequest { document, prune: true, confirmed: true, options, ..DeployRequest::default() };
    let at_its_line = |error: Error| match error.is_about_input() {
        true => Error::Fields(vec![in_compose_file(line_of_service(&error.text(), &stack, &text), error.text())]),
        false => error,
    };
    let plan = within(REMOTE_TIMEOUT, client.stacks().deploy(&stack, &request)).await.map_err(at_its_line)?;
    if let Some(question) = unconfirmed(form.seen.as_deref(), &plan_fingerprint(&plan), "Deploy", changes::plan(&plan))
    {
        return Ok(question.into_response());
    }
    request.options.dry_run = false;
    let answer = change_within(REMOTE_TIMEOUT, client.stacks().deploy(&stack, &request)).await?;
    Ok(started(&stack, &answer).into_response())
}

fn conflict(stack: &str) -> Error {
    Error::Refused(format!(
        "another user has changed stack {stack} since you opened this form, so nothing was deployed; open it again in \
         another tab, and copy your changes there"
    ))
}

fn in_compose_file(line: Option<usize>, text: String) -> FieldError {
    FieldError { field: format!("{FILE_PREFIX}{COMPOSE_FILE}"), line, text }
}

/// The files of a form. Only those that are read belong to the project.
struct PastedFiles {
    files: MemoryFiles,
    read: RefCell<BTreeSet<PathBuf>>,
}

impl ProjectFiles for PastedFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.read.borrow_mut().insert(path.to_owned());
        self.files.read(path)
    }

    fn inspect(&self, path: &Path) -> io::Result<PathInfo> {
        self.files.inspect(path)
    }
}

/// The document for some files, with empty secrets. Reading ends at a missing file, so it is repeated with an empty
/// one, and the form asks for all files at once.
fn read(stack: &str, mut texts: BTreeMap<String, String>) -> Result<Document, Incomplete> {
    let mut missing_files = Vec::new();
    while missing_files.len() < MAX_MISSING_FILES {
        match convert(stack, texts.clone()) {
            Ok(document) if missing_files.is_empty() => return Ok(document),
            Ok(_) => break,
            Err(found) if found.missing_files.is_empty() => return Err(Incomplete { missing_files, ..found }),
            Err(found) => {
                texts.extend(found.missing_files.iter().map(|path| (path.clone(), String::new())));
                missing_files.extend(found.missing_files);
            }
        }
    }
    Err(Incomplete { missing_files, ..Incomplete::default() })
}

fn convert(stack: &str, mut texts: BTreeMap<String, String>) -> Result<Document, Incomplete> {
    let root = Path::new(PROJECTS).join(stack);
    let mut files = MemoryFiles::new(&root);
    for path in [COMPOSE_FILE, ENV_FILE].into_iter().chain(texts.keys().map(String::as_str)) {
        files.add(Path::new(path), texts.get(path).cloned().unwrap_or_default().into(), READABLE);
    }
    let access = &PastedFiles { files, read: RefCell::default() };
    let sources = Sources {
        files: vec![root.join(COMPOSE_FILE)],
        env_files: Vec::new(),
        profiles: Vec::new(),
        variables: BTreeMap::new(),
        stack: Some(stack),
        current_directory: root.clone(),
        access,
    };
    let explain = |error: skep_compose::Error| explain(&error, &root, &texts);
    let mut project = Project::load(&sources).map_err(explain)?;
    project.clear_secrets().map_err(explain)?;
    let converted = project.convert(stack, access).map_err(explain)?;
    if let Some(build) = converted.builds.first() {
        let keys = format!("services.{}.build", build.service.strip_prefix(&format!("{stack}_")).unwrap_or_default());
        let text = format!("{keys}: a build needs the sources; deploy from a Git repository, or name an image instead");
        let line = line_of(&texts[COMPOSE_FILE], &keys, None);
        return Err(Incomplete { errors: vec![in_compose_file(line, text)], ..Incomplete::default() });
    }
    let mut document = converted.document;
    let unset = project.unset_variables().iter().map(|unset| format!("{unset}; it defaults to an empty string"));
    document.notes.extend(unset);
    texts.retain(|path, _| access.read.borrow().contains(&root.join(path)));
    Ok(Document { project: texts, ..document })
}

/// Puts each error beside the field of its file, and lists the missing files.
fn explain(all: &skep_compose::Error, root: &Path, texts: &BTreeMap<String, String>) -> Incomplete {
    let mut found = Incomplete::default();
    for error in all.each() {
        let file = error.file().and_then(|file| relative(file, root));
        let missing = match &error.problem {
            Problem::Unreadable(why) if why.kind() == io::ErrorKind::NotFound => file.as_deref(),
            Problem::MissingSource(path) => path.strip_prefix("./"),
            _ => None,
        };
        if let Some(path) = missing {
            found.missing_files.push(path.to_owned());
            continue;
        }
        let path = file.as_deref().filter(|path| texts.contains_key(*path)).unwrap_or(COMPOSE_FILE);
        let (line, mut text) = locate(error, texts.get(path).map_or("", String::as_str));
        if let Some(outside) = error.file().filter(|_| file.is_none()) {
            text = format!(
                "{} is outside of the project, and the dashboard reads no files of its machine; use a path that begins with ./",
                outside.display()
            );
        }
        found.errors.push(FieldError { field: format!("{FILE_PREFIX}{path}"), line, text });
    }
    found
}

/// Gives each secret what the user has entered, or else lets it keep its content.
fn with_secrets(
    mut document: Document,
    entered: &BTreeMap<String, String>,
    stored: &StackSettings,
) -> Result<Document, Incomplete> {
    let mut missing = Incomplete::default();
    for secret in &mut document.secrets {
        let name = secret.name.clone().unwrap_or_default();
        if let Some(content) = entered.get(&name) {
            secret.data = Some(STANDARD.encode(content));
        } else if secrets_of(stored).any(|known| known == name) {
            document.kept_secrets.push(name);
        } else {
            missing.missing_secrets.push(name);
        }
    }
    if missing.missing_secrets.is_empty() { Ok(document) } else { Err(missing) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stored files, or the errors with their fields and lines.
    fn outcome(files: &[(&str, &str)]) -> String {
        let texts = files.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect();
        match read("shop", texts) {
            Ok(document) => format!("stored {:?}", document.project.keys()),
            Err(found) if !found.missing_files.is_empty() => format!("missing {:?}", found.missing_files),
            Err(Incomplete { errors, .. }) => {
                errors.iter().map(|error| format!("{} {:?} {}", error.field, error.line, error.text)).collect()
            }
        }
    }

    #[test]
    fn each_error_has_its_field_and_line() {
        let web = "services:\n  web:\n    image: nginx\n";
        let secret = "    secrets: [key]\nsecrets:\n  key:\n";
        for (rest, other, expected) in [
            ("", ("unused", "x"), r#"stored ["compose.yaml"]"#),
            ("    env_file: a.env\n", ("a.env", "A=1"), r#"stored ["a.env", "compose.yaml"]"#),
            ("    env_file: a.env\n    volumes: [./a.conf:/a:ro]\n", (".env", ""), r#"missing ["a.env", "a.conf"]"#),
            ("    volumes: [~/etc:/a]\n", (".env", ""), "file:compose.yaml Some(4) services.web.volumes"),
            ("    imag: x\n", (".env", ""), "file:compose.yaml Some(4) services.web.imag"),
            ("    ports:\n      - 80\n      - eighty\n", (".env", ""), "file:compose.yaml Some(6) services.web.ports"),
            ("   ports: [\n", (".env", ""), "file:compose.yaml Some(4)"),
            ("    build: .\n", (".env", ""), "file:compose.yaml Some(4) services.web.build: a build needs"),
            ("", (".env", "A=1\nB='open"), "file:.env Some(2)"),
            (&format!("{secret}    file: key.txt\n"), ("key.txt", "hunter2"), r#"stored ["compose.yaml"]"#),
            (
                &format!("{secret}    environment: KEY\n"),
                (".env", "KEY=hunter2"),
                "file:compose.yaml Some(6) secrets.key",
            ),
        ] {
            let found = outcome(&[(COMPOSE_FILE, &format!("{web}{rest}")), other]);
            assert!(found.starts_with(expected), "{rest}: {found}");
        }
    }

    #[test]
    fn nothing_of_this_machine_is_read() {
        for rest in [
            "    env_file: /etc/os-release\n",
            "    env_file: ../../../etc/os-release\n",
            "    label_file: ~/../etc/os-release\n",
            "    extends: {file: /etc/passwd, service: root}\n",
            "    volumes: [../../../etc/passwd:/a:ro]\n",
            "    configs: [a]\nconfigs: {a: {file: /etc/passwd}}\n",
            "include: [/etc/passwd]\n",
            "    command: ${PATH:?unset}\n",
        ] {
            let found = outcome(&[(COMPOSE_FILE, &format!("services:\n  web:\n    image: nginx\n{rest}"))]);
            assert!(found.starts_with("file:compose.yaml") && !found.contains("root:"), "{rest}: {found}");
        }
    }
}
