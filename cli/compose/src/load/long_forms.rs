//! Writes the short forms of one file as long ones, and makes its paths absolute. Files can be merged only after that.
//!
//! A value of an unexpected type stays as it is: [`crate::model`] reports it.

use super::short;
use crate::Note;
use crate::budget::Budget;
use crate::error::{Problem, Result};
use crate::files::BaseDirectory;
use crate::model::{RELATIVE_KEY, seccomp_file};
use crate::syntax::{Members, Yaml, words};

/// Rewrites the values of one file.
pub(super) struct LongForms<'a> {
    pub(super) base: BaseDirectory<'a>,
    pub(super) budget: &'a Budget,
    /// Collects the parts of values that Compose drops.
    pub(super) notes: &'a mut Vec<Note>,
}

impl LongForms<'_> {
    pub(super) fn document(&mut self, document: &mut Yaml) -> Result<()> {
        // Compose ignores it, too.
        document.remove("version");
        for key in ["services", "networks", "volumes", "secrets", "configs"] {
            // Another value would replace the mapping of an earlier file.
            if document.get(key).is_some_and(|value| !matches!(value, Yaml::Mapping(_))) {
                return Err(Problem::Expected("a mapping: key: value").at(key));
            }
        }
        for (name, service) in document.each_mut("services") {
            let place = format!("services.{name}");
            self.service(service, &place).map_err(|error| error.below(&place))?;
        }
        for kind in ["networks", "volumes", "secrets", "configs"] {
            for (name, object) in document.each_mut(kind) {
                self.object(object).map_err(|error| error.below(&format!("{kind}.{name}")))?;
            }
        }
        Ok(())
    }

    fn object(&self, object: &mut Yaml) -> Result<()> {
        pairs(object, "labels")?;
        self.path(object, "file");
        // The legacy syntax has the name in `external.name`.
        if let Some(external @ Yaml::Mapping(_)) = object.get_mut("external")
            && let Some(name) = std::mem::replace(external, true.into()).remove("name")
        {
            object.set("name", name);
        }
        if object.text_of("driver").is_some_and(|driver| driver == "local")
            && let Some(options) = object.get_mut("driver_opts")
            && options.text_of("o").is_some_and(|mode| mode == "bind")
        {
            self.path_of_node(options, "device").map_err(|problem| problem.at("driver_opts"))?;
        }
        Ok(())
    }

    fn service(&mut self, service: &mut Yaml, place: &str) -> Result<()> {
        for key in ["environment", "labels", "annotations", "sysctls"] {
            pairs(service, key)?;
        }
        for key in ["command", "entrypoint"] {
            self.command(service, key, place)?;
        }
        for key in ["dns", "dns_search", "tmpfs"] {
            each_item(service, key, |item| Ok(Vec::from_iter((item != Yaml::from("")).then_some(item))))?;
        }
        for key in ["secrets", "configs"] {
            each_item(service, key, |item| Ok(vec![wrapped(item, "source")]))?;
        }
        named(service, "networks", &Yaml::Null)?;
        let started = Yaml::mapping([("condition", "service_started".into()), ("required", true.into())]);
        named(service, "depends_on", &started)?;
        hosts(service)?;
        for (_, limit) in service.each_mut("ulimits").filter(|(_, limit)| limit.scalar().is_some()) {
            *limit = Yaml::mapping([("soft", limit.clone()), ("hard", limit.clone())]);
        }
        if let Some(test @ Yaml::Text(_)) = service.get_mut("healthcheck").and_then(|check| check.get_mut("test")) {
            *test = Yaml::List(vec!["CMD-SHELL".into(), test.clone()]);
        }
        if let Some(deploy) = service.get_mut("deploy") {
            pairs(deploy, "labels").map_err(|error| error.below("deploy"))?;
            if let Some(reserved) = deploy.get_mut("resources").and_then(|all| all.get_mut("reservations")) {
                device_requests(reserved, "devices")?;
            }
        }
        if let Some(build) = service.get_mut("build") {
            self.build(build).map_err(|error| error.below("build"))?;
        }
        if let Some(extends) = service.get_mut("extends") {
            *extends = wrapped(std::mem::take(extends), "service");
            self.path(extends, "file");
        }
        each_item(service, "devices", |item| Ok(vec![item.scalar().map_or(Ok(item), |text| short::device(&text))?]))?;
        device_requests(service, "gpus")?;
        each_item(service, "ports", |item| {
            let Some(short) = item.scalar() else { return Ok(vec![item]) };
            let ports = short::ports(&short)?;
            ports.iter().try_for_each(|port| self.budget.spend_value(port)).map(|()| ports)
        })?;
        self.paths(service)?;
        self.mounts(service, place)
    }

    fn command(&mut self, service: &mut Yaml, key: &str, place: &str) -> Result<()> {
        let Some(Yaml::Text(line)) = service.get(key) else { return Ok(()) };
        let line = words::split(line).map_err(|problem| problem.at(key))?;
        if let Some(operator) = line.ended_at {
            let text = format!("it ends at {operator:?}, as with Compose, because no shell reads it: use sh -c '…'");
            self.notes.push(Note::without_effect(format!("{place}.{key}"), text));
        }
        service.set(key, Yaml::List(line.words.into_iter().map(Yaml::Text).collect()));
        Ok(())
    }

    fn build(&self, build: &mut Yaml) -> Result<()> {
        *build = wrapped(std::mem::take(build), "context");
        if !build.text_of("context").is_some_and(|context| crate::model::is_remote(&context)) {
            self.path(build, "context");
        }
        for key in ["args", "labels", "ssh"] {
            pairs(build, key)?;
        }
        each_item(build, "secrets", |item| Ok(vec![wrapped(item, "source")]))?;
        hosts(build)
    }

    /// The files that Skep reads for a service.
    fn paths(&self, service: &mut Yaml) -> Result<()> {
        each_item(service, "env_file", |item| {
            let mut item = wrapped(item, "path");
            self.path(&mut item, "path");
            Ok(vec![item])
        })?;
        each_item(service, "label_file", |item| {
            Ok(vec![item.scalar().map_or(item, |path| self.base.resolve(&path).into())])
        })?;
        each_item(service, "security_opt", |item| {
            let profile = item.scalar().and_then(|option| Some(self.base.resolve(seccomp_file(&option)?)));
            Ok(vec![profile.map_or(item, |profile| format!("seccomp={}", profile.display()).into())])
        })
    }

    fn mounts(&mut self, service: &mut Yaml, place: &str) -> Result<()> {
        let mut unknown = Vec::new();
        each_item(service, "volumes", |item| {
            let mut mount = item.scalar().map_or(Ok(item), |text| short::mount(&text, &mut unknown))?;
            if mount.text_of("type").is_some_and(|kind| kind == "bind") {
                if mount.text_of("source").is_some_and(|source| !source.starts_with(['/', '~'])) {
                    mount.set(RELATIVE_KEY, true);
                }
                self.path_of_node(&mut mount, "source")?;
            }
            if let Some(volume) = mount.get_mut("volume") {
                pairs(volume, "labels").map_err(|error| error.problem)?;
            }
            Ok(vec![mount])
        })?;
        let note =
            |option| Note::without_effect(format!("{place}.volumes"), format!("the option {option:?} is unknown"));
        self.notes.extend(unknown.into_iter().map(note));
        Ok(())
    }

    /// Like [`Self::path`], but `/srv` is a path of the nodes, and gets no drive on Windows.
    fn path_of_node(&self, parent: &mut Yaml, key: &str) -> Result<(), Problem> {
        match parent.text_of(key) {
            Some(path) if path.starts_with('/') => parent.set(key, skep_common::path::clean(&path).as_str()),
            Some(path) if path.starts_with('~') && self.base.home.is_none() => {
                return Err(Problem::Expected("an absolute path instead of ~: there is no home directory here"));
            }
            _ => self.path(parent, key),
        }
        Ok(())
    }

    /// Makes the path below a key absolute.
    fn path(&self, parent: &mut Yaml, key: &str) {
        if let Some(path) = parent.text_of(key) {
            parent.set(key, self.base.resolve(&path));
        }
    }
}

/// Writes a scalar as a mapping that has it below `key`.
pub(super) fn wrapped(value: Yaml, key: &str) -> Yaml {
    if value.scalar().is_some() { Yaml::mapping([(key, value)]) } else { value }
}

/// The texts of the list below a key, if there is a list.
fn texts(parent: &Yaml, key: &str) -> Result<Option<Vec<String>>> {
    let Some(Yaml::List(items)) = parent.get(key) else { return Ok(None) };
    let texts = items.iter().map(Yaml::scalar).collect::<Option<_>>();
    texts.map(Some).ok_or_else(|| Problem::Expected("a list of texts, or a mapping without dashes").at(key))
}

/// Writes a list such as `[NAME=value, OTHER]` as a mapping.
fn pairs(parent: &mut Yaml, key: &str) -> Result<()> {
    let Some(items) = texts(parent, key)? else { return Ok(()) };
    let pair = |item: &String| match item.split_once('=') {
        Some((name, value)) => (name.to_owned(), value.into()),
        None => (item.clone(), Yaml::Null),
    };
    parent.set(key, Yaml::Mapping(items.iter().map(pair).collect()));
    Ok(())
}

/// Writes a list of names as a mapping with the same value for each.
fn named(parent: &mut Yaml, key: &str, value: &Yaml) -> Result<()> {
    let Some(names) = texts(parent, key)? else { return Ok(()) };
    parent.set(key, Yaml::Mapping(names.into_iter().map(|name| (name, value.clone())).collect::<Members>()));
    Ok(())
}

/// Writes `extra_hosts` as a list of `name=address`.
fn hosts(parent: &mut Yaml) -> Result<()> {
    const KEY: &str = "extra_hosts";
    const EXPECTED: &str = "each host like db=192.0.2.1";
    let mut entries = Vec::new();
    if let Some(Yaml::Mapping(hosts)) = parent.get(KEY) {
        for (name, addresses) in hosts {
            let addresses = addresses.clone().into_items().iter().map(Yaml::scalar).collect::<Option<Vec<_>>>();
            entries.push((name.clone(), addresses.ok_or_else(|| Problem::Expected(EXPECTED).at(KEY))?.join(",")));
        }
    } else if let Some(items) = texts(parent, KEY)? {
        for item in items {
            let (name, addresses) = item
                .split_once('=')
                .or_else(|| item.split_once(':'))
                .ok_or_else(|| Problem::Expected(EXPECTED).at(KEY))?;
            entries.push((name.to_owned(), addresses.to_owned()));
        }
    } else {
        return Ok(());
    }
    let mut lines = Vec::new();
    for (name, addresses) in entries {
        // Each address repeats the name.
        if name.len() > crate::model::MAX_NAME {
            return Err(Problem::TooMany(crate::model::MAX_NAME, "bytes in a name").at(KEY));
        }
        lines.extend(
            addresses.split(',').map(|address| Yaml::Text(format!("{name}={}", address.trim_matches(['[', ']'])))),
        );
    }
    parent.set(KEY, Yaml::List(lines));
    Ok(())
}

/// Replaces each item of a list; a single item counts as a list.
fn each_item(parent: &mut Yaml, key: &str, mut convert: impl FnMut(Yaml) -> Result<Vec<Yaml>, Problem>) -> Result<()> {
    let Some(value) = parent.get_mut(key) else { return Ok(()) };
    let mut converted = Vec::new();
    for item in std::mem::take(value).into_items() {
        converted.extend(convert(item).map_err(|problem| problem.at(key))?);
    }
    *value = Yaml::List(converted);
    Ok(())
}

/// Gives each request for devices a number as its count, unless it has ids. The default is all.
fn device_requests(parent: &mut Yaml, key: &str) -> Result<()> {
    each_item(parent, key, |item| {
        let mut request = wrapped(item, "count");
        if request.text_of("count").map_or(request.get("device_ids").is_none(), |count| count == "all") {
            request.set("count", Yaml::Integer(skep_model::devices::ALL));
        }
        Ok(vec![request])
    })
}
