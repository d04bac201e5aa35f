//! What a revision passes on to the next one: its project, and its overrides.
//!
//! An *edit* changes a variable, secret or config of a stack without its files. It is an ordinary revision, whose
//! document is the stack as it is. The revision records the setting as an *override*: later commits and projects keep
//! its value. That value is only in the revision's content, so a rollback returns values and overrides together. For a
//! reset, the override has the value of the files. It never has that of a secret.
//!
//! Files from a terminal replace all overrides, unless the stack follows a repository. A pipeline that passes a new
//! value must not be ignored.

use std::borrow::Cow;
use std::collections::BTreeMap;

use prost::Message as _;
use prost::bytes::Bytes;
use skep_proto::formats::STACK_INPUTS;
use skep_proto::id::{StackId, StackRevisionId, StackSourceId};
use skep_proto::v1::stack_edit::Change;
use skep_proto::v1::{
    DeployStackRequest, DeploymentResult, SettingValue, Stack, StackDeployment, StackDocument, StackEdit, StackInputs,
    StackObject, StackObjectKind as Kind, StackOverride, StackRevision, StackService, StackSetting, StackSettings,
};
use skep_state::State;

use super::error::Error;
use super::{content, history};

/// The inputs are one part of a revision, so they have to fit into a command.
const MAX_BYTES: usize = 512 << 10;
/// The end of the id of that part.
const PART_SUFFIX: &str = "/inputs";

/// A request with the document that is deployed.
pub(super) struct Resolved<'a> {
    pub(super) request: Cow<'a, DeployStackRequest>,
    pub(super) inputs: StackInputs,
    /// For the plan.
    pub(super) notes: Vec<String>,
}

/// Gives an edit its document, and any other document the values of the overrides.
///
/// # Errors
/// An edit names something that the stack does not have, or the inputs are too large.
pub(super) fn resolve<'a>(
    state: &State,
    stack: &Stack,
    request: &'a DeployStackRequest,
) -> Result<Resolved<'a>, Error> {
    let stored = stack.newest().map(|newest| of(state, newest)).unwrap_or_default();
    let resolved = match &request.document {
        _ if !request.edits.is_empty() => edited(state, stack, request, stored)?,
        Some(document) => with_overrides(state, stack, request, document, stored)?,
        None => Resolved { request: Cow::Borrowed(request), inputs: StackInputs::default(), notes: Vec::new() },
    };
    if resolved.inputs != StackInputs::default() && !is_supported(state) {
        return Err(Error::refused("this needs a newer version of Skep on all managers", "complete the upgrade"));
    }
    if resolved.inputs.encoded_len() > MAX_BYTES {
        let message = format!("the files and overrides of stack {} exceed {} KiB", stack.id, MAX_BYTES >> 10);
        return Err(Error::refused(message, "deploy it from a Git repository, or with \"skep stack deploy\""));
    }
    Ok(resolved)
}

/// Whether all managers store inputs and the details of commits.
pub(super) fn is_supported(state: &State) -> bool {
    state.cluster().is_none_or(|cluster| cluster.wire_version >= STACK_INPUTS)
}

/// The inputs of a revision.
pub(super) fn of(state: &State, deployment: &StackDeployment) -> StackInputs {
    let part = deployment.parts.iter().find(|id| is_part(id));
    part.and_then(|id| state.stack_revision(StackRevisionId::new(id))?.inputs.clone()).unwrap_or_default()
}

fn is_part(id: &str) -> bool {
    id.ends_with(PART_SUFFIX)
}

/// Gives a new revision its inputs. Returns the part that has to be stored, unless the newest revision has the same.
pub(super) fn attach(
    state: &State,
    stack: &Stack,
    deployment: &mut StackDeployment,
    inputs: &StackInputs,
) -> Option<StackRevision> {
    deployment.parts.retain(|id| !is_part(id));
    if let Some(newest) = stack.newest().filter(|newest| of(state, newest) == *inputs) {
        deployment.parts.extend(newest.parts.iter().filter(|id| is_part(id)).cloned());
        return None;
    }
    if *inputs == StackInputs::default() {
        return None;
    }
    let id = format!("{}/{}{PART_SUFFIX}", stack.id, deployment.number);
    deployment.parts.push(id.clone());
    Some(StackRevision {
        meta: state.stack_revision(StackRevisionId::new(&id)).and_then(|old| old.meta),
        id,
        stack: stack.id.clone(),
        number: deployment.number,
        inputs: Some(inputs.clone()),
        ..StackRevision::default()
    })
}

/// The revision whose project users edit. After a failure, they want to correct the files that have failed.
pub(super) fn project_revision(stack: &Stack) -> Option<&StackDeployment> {
    history::failed_request(stack).or(stack.newest())
}

/// The variables, secrets and configs of a stack, and its project.
///
/// # Errors
/// There is no such stack.
pub fn settings(state: &State, name: &str) -> Result<StackSettings, Error> {
    let stored = state.stack(StackId::new(name));
    let stack = stored.as_deref().cloned().unwrap_or_else(|| Stack { id: name.to_owned(), ..Stack::default() });
    let present = starting_point(state, &stack);
    if stored.is_none() && present.services.is_empty() && !follows_repository(state, name) {
        return Err(Error::NotFound(name.to_owned()));
    }
    let inputs = stack.newest().map(|newest| of(state, newest)).unwrap_or_default();
    let entry = |setting: StackSetting| SettingValue {
        is_override: is_overridden(&inputs.overrides, &setting),
        setting: Some(setting),
        ..SettingValue::default()
    };
    let mut settings = Vec::new();
    for service in &present.services {
        for (name, value) in service.spec().task().container().env.iter().map(|pair| split(pair)) {
            settings.push(SettingValue { value: Some(value.to_owned()), ..entry(variable(service.name(), name)) });
        }
    }
    for file in &present.files {
        settings.push(SettingValue { version_id: file.version_id.clone(), ..entry(whole(content::file_object(file))) });
    }
    for setting in inputs.overrides.iter().map(StackOverride::setting) {
        if settings.iter().all(|listed| listed.setting() != setting) {
            settings.push(entry(setting.clone()));
        }
    }
    let requested = project_revision(&stack);
    Ok(StackSettings {
        stack: name.to_owned(),
        revision: stack.newest().map_or(0, |newest| newest.number),
        settings,
        services: present.services.iter().map(|service| service.name().to_owned()).collect(),
        project: requested.map(|requested| of(state, requested).project).unwrap_or_default(),
        project_revision: requested.map_or(0, |requested| requested.number),
        keeps_overrides: keeps_overrides(state, name, &inputs.project),
    })
}

fn is_overridden(overrides: &[StackOverride], setting: &StackSetting) -> bool {
    overrides.iter().any(|own| own.setting() == setting)
}

fn follows_repository(state: &State, stack: &str) -> bool {
    state.stack_source(StackSourceId::new(stack)).is_some()
}

fn keeps_overrides(state: &State, stack: &str, project: &BTreeMap<String, String>) -> bool {
    !project.is_empty() || follows_repository(state, stack)
}

/// What an edit changes, and where overrides get their values. A deployed stack may have been scaled since, and one
/// that is not deployed yet lacks some of its objects.
fn starting_point(state: &State, stack: &Stack) -> StackRevision {
    let Some(newest) = stack.newest() else {
        let mut present = StackRevision::default();
        content::capture(state, &mut present, &content::members(state, &stack.id), false);
        return present;
    };
    let defined = content::defined(state, newest);
    if newest.result() == DeploymentResult::Deployed { content::present(state, &stack.id, &defined) } else { defined }
}

/// A document in which the overrides, and the secrets that it does not give, have their present values.
fn with_overrides<'a>(
    state: &State,
    stack: &Stack,
    request: &'a DeployStackRequest,
    given: &StackDocument,
    stored: StackInputs,
) -> Result<Resolved<'a>, Error> {
    let mut inputs = StackInputs { project: given.project.clone(), overrides: stored.overrides };
    if !request.plans_git_sync && !keeps_overrides(state, &stack.id, &given.project) {
        inputs.overrides.clear();
    }
    // A project has no data of secrets, so what a user sends with it is new.
    inputs.overrides.retain(|own| given.project.is_empty() || own.setting().object().kind() != Kind::Secret);
    if inputs.overrides.is_empty() && given.kept_secrets.is_empty() {
        return Ok(Resolved { request: Cow::Borrowed(request), inputs, notes: Vec::new() });
    }
    let (mut present, mut document) = (content::document(state, starting_point(state, stack)), given.clone());
    for name in &given.kept_secrets {
        let secret = StackObject::new(Kind::Secret, name);
        if copy_value(&mut present, &mut document, &whole(secret.clone())).is_none() {
            return Err(Error::refused(format!("{secret} has no content yet"), "enter its content"));
        }
    }
    let mut notes = Vec::new();
    for setting in std::mem::take(&mut inputs.overrides).into_iter().filter_map(|own| own.setting) {
        let original = original_value(&mut document, &setting);
        let Some(differs) = copy_value(&mut present, &mut document, &setting) else { continue };
        if differs {
            notes.push(format!("{} is overridden, so the value in the files has no effect", describe(&setting)));
        }
        inputs.overrides.push(StackOverride { setting: Some(setting), original });
    }
    let request = DeployStackRequest { document: Some(document), ..request.clone() };
    Ok(Resolved { request: Cow::Owned(request), inputs, notes })
}

/// What an override stores about the value that it replaces.
fn original_value(document: &mut StackDocument, setting: &StackSetting) -> Option<Bytes> {
    let object = setting.object();
    match object.kind() {
        Kind::Service => value_of(env_mut(document, &object.name)?, &setting.variable).map(Bytes::from),
        Kind::Config => data_mut(document, object).cloned(),
        Kind::Secret | Kind::Network => None,
    }
}

/// Copies a setting. Returns whether that has changed it. `None`: one of the documents lacks its object.
fn copy_value(from: &mut StackDocument, to: &mut StackDocument, setting: &StackSetting) -> Option<bool> {
    let object = setting.object();
    if object.kind() != Kind::Service {
        let data = data_mut(from, object)?.clone();
        return Some(std::mem::replace(data_mut(to, object)?, data.clone()) != data);
    }
    let value = value_of(env_mut(from, &object.name)?, &setting.variable);
    let env = env_mut(to, &object.name)?;
    let differs = value_of(env, &setting.variable) != value;
    set_variable(env, &setting.variable, value.as_deref());
    Some(differs)
}

/// The request that deploys the stack as it is, with the edits.
fn edited(
    state: &State,
    stack: &Stack,
    request: &DeployStackRequest,
    mut inputs: StackInputs,
) -> Result<Resolved<'static>, Error> {
    check_no_other_deployment(stack)?;
    let mut document = content::document(state, starting_point(state, stack));
    if document.services.is_empty() {
        return Err(match stack.newest().is_some() || follows_repository(state, &stack.id) {
            true => Error::refused(format!("stack {} has no services yet", stack.id), "deploy it first"),
            false => Error::NotFound(stack.id.clone()),
        });
    }
    let (mut summary, mut notes) = (Vec::<String>::new(), Vec::new());
    for edit in &request.edits {
        let change = edit
            .change
            .as_ref()
            .ok_or_else(|| Error::refused("no new value was given for the setting", "give a value"))?;
        for setting in targets(&stack.id, &document, &inputs.overrides, edit)? {
            let words = summarise(&setting, change);
            if !summary.contains(&words) {
                summary.push(words);
            }
            notes.extend(apply(&mut document, &mut inputs.overrides, setting, change)?);
        }
    }
    inputs.overrides.sort_by_cached_key(|own| describe(own.setting()));
    if !inputs.overrides.is_empty() && !keeps_overrides(state, &stack.id, &inputs.project) {
        notes.push("the next \"skep stack deploy\" replaces this change, so make it in your files too".to_owned());
    }
    let note = if request.note.is_empty() { summary.join(", ") } else { request.note.clone() };
    let request = DeployStackRequest { document: Some(document), note, ..with_settings_of(stack, request) };
    Ok(Resolved { request: Cow::Owned(request), inputs, notes })
}

/// An edit would take over a deployment in progress, and hide whether its files work. But a first deployment that
/// waits for a correct value has nothing to return to.
fn check_no_other_deployment(stack: &Stack) -> Result<(), Error> {
    let has_good_revision = stack.deployments.iter().any(StackDeployment::is_good);
    match stack.deploying().filter(|deployment| has_good_revision && !history::is_edit(deployment)) {
        None => Ok(()),
        Some(deployment) => Err(Error::refused(
            format!("stack {} is deploying revision {}, so nothing was changed", stack.id, deployment.number),
            format!("try again when that has ended: skep stack wait {}", stack.id),
        )),
    }
}

/// A request with the commit of the present content, and the reactions to failures that its files have asked for.
fn with_settings_of(stack: &Stack, request: &DeployStackRequest) -> DeployStackRequest {
    let origin = stack.newest().map(|newest| newest.origin);
    let first = stack.deployments.iter().find(|earlier| earlier.restores == 0 && Some(earlier.origin) == origin);
    let first = first.cloned().unwrap_or_default();
    let provenance = stack.newest().and_then(|newest| newest.provenance.clone()).unwrap_or_default();
    DeployStackRequest {
        commit: provenance.commit,
        commit_details: provenance.details,
        keeps_failure: first.keeps_failure,
        undoes_late_failure: first.undoes_late_failure,
        timeout_ns: if request.timeout_ns == 0 { first.timeout_ns } else { request.timeout_ns },
        ..request.clone()
    }
}

/// The settings that an edit means, with their full names.
fn targets(
    stack: &str,
    document: &StackDocument,
    overrides: &[StackOverride],
    edit: &StackEdit,
) -> Result<Vec<StackSetting>, Error> {
    let (object, name) = (edit.setting().object(), &edit.setting().variable);
    if object.kind() == Kind::Service && (name.is_empty() || name.contains(['=', '\0']) || name.trim() != name) {
        let message = format!("invalid name of a variable: {:?}", skep_common::shortened(name, 100));
        return Err(Error::refused(message, "use a name such as LOG_LEVEL"));
    }
    if object.kind() != Kind::Service || !object.name.is_empty() {
        let object = full_name(stack, document, object)?;
        return Ok(vec![if object.kind() == Kind::Service { variable(&object.name, name) } else { whole(object) }]);
    }
    let has_it = |service: &&StackService| {
        value_of(&service.spec().task().container().env, name).is_some()
            || is_overridden(overrides, &variable(service.name(), name))
    };
    let found: Vec<_> = document.services.iter().filter(has_it).map(|service| variable(service.name(), name)).collect();
    if found.is_empty() {
        let message = format!("no service of stack {stack} has the variable {name}");
        return Err(Error::refused(message, "to add it, name a service with --service"));
    }
    Ok(found)
}

/// Finds an object by its name in the cluster, or by its key in the Compose file.
fn full_name(stack: &str, document: &StackDocument, given: &StackObject) -> Result<StackObject, Error> {
    let names: Vec<&str> = match given.kind() {
        Kind::Service => document.services.iter().map(StackService::name).collect(),
        Kind::Secret => document.secrets.iter().map(|secret| secret.annotations().name.as_str()).collect(),
        Kind::Config => document.configs.iter().map(|config| config.annotations().name.as_str()).collect(),
        Kind::Network => Vec::new(),
    };
    let candidates = [given.name.clone(), format!("{stack}_{}", given.name)];
    let found = candidates.iter().find(|name| names.contains(&name.as_str()));
    found.map(|name| StackObject::new(given.kind(), name)).ok_or_else(|| {
        let hint = format!("\"skep stack set {stack}\" lists its variables, secrets and configs");
        Error::refused(format!("stack {stack} has no {}", skep_common::shortened(&given.to_string(), 200)), hint)
    })
}

/// Changes a setting and its override. Returns a note for the plan.
fn apply(
    document: &mut StackDocument,
    overrides: &mut Vec<StackOverride>,
    setting: StackSetting,
    change: &Change,
) -> Result<Option<String>, Error> {
    let earlier = overrides.extract_if(.., |own| *own.setting() == setting).next();
    let original = earlier.map_or_else(|| original_value(document, &setting), |earlier| earlier.original);
    match change {
        Change::Set(value) => set_value(document, &setting, Some(value))?,
        Change::Unset(_) => set_value(document, &setting, None)?,
        Change::Reset(_) if setting.object().kind() == Kind::Secret => {
            return Ok(Some(format!("{} keeps its content until the files are deployed again", setting.object())));
        }
        Change::Reset(_) => return set_value(document, &setting, original.as_ref()).map(|()| None),
    }
    overrides.push(StackOverride { setting: Some(setting), original });
    Ok(None)
}

fn set_value(document: &mut StackDocument, setting: &StackSetting, value: Option<&Bytes>) -> Result<(), Error> {
    let object = setting.object();
    if object.kind() == Kind::Service {
        let text = value.map(|value| str::from_utf8(value)).transpose();
        let text = text.map_err(|_| Error::refused(format!("{} is not text", describe(setting)), "use UTF-8"))?;
        env_mut(document, &object.name).into_iter().for_each(|env| set_variable(env, &setting.variable, text));
        return Ok(());
    }
    let value =
        value.ok_or_else(|| Error::refused(format!("{object} can't be unset"), "remove it from the Compose files"))?;
    data_mut(document, object).into_iter().for_each(|data| data.clone_from(value));
    Ok(())
}

/// The words for the history. They have no values, because all viewers read them.
fn summarise(setting: &StackSetting, change: &Change) -> String {
    let verb = match change {
        Change::Set(_) => "set",
        Change::Unset(_) => "unset",
        Change::Reset(_) => "reset",
    };
    match setting.object().kind() {
        Kind::Service => format!("{verb} {}", setting.variable),
        Kind::Secret | Kind::Config | Kind::Network => format!("{verb} {}", setting.object()),
    }
}

fn describe(setting: &StackSetting) -> String {
    match setting.object().kind() {
        Kind::Service => format!("variable {} of {}", setting.variable, setting.object()),
        Kind::Secret | Kind::Config | Kind::Network => setting.object().to_string(),
    }
}

fn variable(service: &str, name: &str) -> StackSetting {
    StackSetting { object: Some(StackObject::new(Kind::Service, service)), variable: name.to_owned() }
}

fn whole(object: StackObject) -> StackSetting {
    StackSetting { object: Some(object), variable: String::new() }
}

fn split(entry: &str) -> (&str, &str) {
    entry.split_once('=').unwrap_or((entry, ""))
}

fn value_of(env: &[String], name: &str) -> Option<String> {
    env.iter().map(|entry| split(entry)).rfind(|(own, _)| *own == name).map(|(_, value)| value.to_owned())
}

/// A variable keeps its place, so that the order shows no difference.
fn set_variable(env: &mut Vec<String>, name: &str, value: Option<&str>) {
    let place = env.iter().position(|entry| split(entry).0 == name);
    env.retain(|entry| split(entry).0 != name);
    if let Some(value) = value {
        let place = place.unwrap_or_else(|| env.partition_point(|entry| split(entry).0 < name));
        env.insert(place, format!("{name}={value}"));
    }
}

fn env_mut<'a>(document: &'a mut StackDocument, service: &str) -> Option<&'a mut Vec<String>> {
    let spec = document.services.iter_mut().find(|own| own.name() == service)?.spec.as_mut()?;
    Some(&mut spec.task.as_mut()?.container.as_mut()?.env)
}

fn data_mut<'a>(document: &'a mut StackDocument, file: &StackObject) -> Option<&'a mut Bytes> {
    if file.kind() == Kind::Secret {
        document.secrets.iter_mut().find(|secret| secret.annotations().name == file.name).map(|found| &mut found.data)
    } else {
        document.configs.iter_mut().find(|config| config.annotations().name == file.name).map(|found| &mut found.data)
    }
}
