//! Edits of variables and secrets, and what later deployments and rollbacks make of them.

use skep_proto::v1::stack_edit::Change;

use super::*;

/// A service with a variable and a secret. With `project`, the managers store its files.
fn files(image: &str, value: &str, project: &str) -> StackDocument {
    let web = with(service("shop_web", image), |spec| container(spec).env = vec![format!("MODE={value}")]);
    let project = (!project.is_empty()).then(|| ("compose.yaml".to_owned(), project.to_owned()));
    StackDocument { project: project.into_iter().collect(), ..with_objects(document([web]), "shop_key", "first") }
}

fn edit(kind: StackObjectKind, name: &str, variable: &str, change: Change) -> DeployStackRequest {
    let setting = Some(StackSetting { object: Some(StackObject::new(kind, name)), variable: variable.to_owned() });
    DeployStackRequest { edits: vec![StackEdit { setting, change: Some(change) }], ..request(StackDocument::default()) }
}

fn edit_mode(change: Change) -> DeployStackRequest {
    edit(StackObjectKind::Service, "", "MODE", change)
}

fn env(shop: &Shop) -> String {
    shop.service("shop_web").unwrap().spec().task().container().env.join(" ")
}

#[test]
fn an_override_lasts_until_it_is_reset_or_rolled_back() {
    let mut shop = Shop::new();
    shop.deploy(files("v1", "file", "one"));
    assert_eq!(shop.run(&edit_mode(Change::Set("edited".into()))).note, "set MODE");
    let answer = shop.send(&request(files("v2", "other", "two"))).unwrap();
    assert!(answer.notes.iter().any(|note| note.contains("MODE of service shop_web is overridden")), "{answer:?}");
    shop.finish(answer.revision);
    assert_eq!((env(&shop).as_str(), shop.image("shop_web").as_str()), ("MODE=edited", "v2"));

    shop.run(&edit_mode(Change::Unset(true)));
    shop.deploy(files("v3", "other", "three"));
    assert_eq!(env(&shop), "");
    shop.run(&edit_mode(Change::Reset(true)));
    assert_eq!(env(&shop), "MODE=other");
    shop.deploy(files("v3", "later", "three"));
    assert_eq!(env(&shop), "MODE=later");

    shop.run(&rollback(2));
    assert_eq!(stack::settings(&shop.w.state, "shop").unwrap().project["compose.yaml"], "one");
    shop.deploy(files("v4", "other", "four"));
    assert_eq!(env(&shop), "MODE=edited");
}

#[test]
fn files_from_a_terminal_replace_overrides() {
    let mut shop = Shop::new();
    shop.deploy(files("v1", "file", ""));
    shop.run(&edit_mode(Change::Set("edited".into())));
    shop.run(&edit(StackObjectKind::Secret, "key", "", Change::Set("second".into())));
    assert_eq!((env(&shop).as_str(), shop.secret("shop_web").as_str()), ("MODE=edited", "second"));
    shop.deploy(files("v1", "file", ""));
    assert_eq!((env(&shop).as_str(), shop.secret("shop_web").as_str()), ("MODE=file", "first"));
}

#[test]
fn a_failed_revision_leaves_its_files_for_the_next_edit_but_changes_no_setting() {
    let mut shop = Shop::new();
    let keeping = |document| StackDocument { kept_secrets: vec!["shop_key".to_owned()], ..document };
    assert!(shop.send(&request(keeping(files("v1", "file", "good")))).is_err(), "there is no content to keep");
    shop.deploy(files("v1", "file", "good"));
    shop.run(&edit(StackObjectKind::Secret, "shop_key", "", Change::Set("second".into())));
    assert!(!shop.run(&request(keeping(files(BROKEN, "bad", "bad")))).is_good());
    let settings = stack::settings(&shop.w.state, "shop").unwrap();
    assert_eq!((settings.project["compose.yaml"].as_str(), settings.project_revision), ("bad", 3));
    shop.run(&edit(StackObjectKind::Service, "web", "EXTRA", Change::Set("1".into())));
    assert_eq!((env(&shop).as_str(), shop.image("shop_web").as_str()), ("EXTRA=1 MODE=file", "v1"));
    assert_eq!(shop.secret("shop_web"), "second");
    // A comment is a change too, or the editor would lose it.
    let (tasks, commented) = (shop.tasks("shop_web"), keeping(files("v1", "file", "good # really")));
    assert_eq!(shop.run(&request(commented)).number, 6);
    assert_eq!(shop.tasks("shop_web"), tasks);
}

#[test]
fn a_bad_or_outdated_edit_changes_nothing() {
    let mut shop = Shop::new();
    shop.deploy(files("v1", "file", ""));
    let set = || Change::Set("x".into());
    let viewer = Rights { role: AccessRole::View.into(), all_stacks: true, ..Rights::default() };
    for (request, expected) in [
        (edit(StackObjectKind::Service, "", "OTHER", set()), "no service of stack shop has"),
        (edit(StackObjectKind::Service, "db", "MODE", set()), "has no service db"),
        (edit(StackObjectKind::Service, "web", "A=B", set()), "invalid name"),
        (edit(StackObjectKind::Secret, "other", "", set()), "has no secret other"),
        (edit(StackObjectKind::Secret, "key", "", Change::Unset(true)), "can't be unset"),
        (DeployStackRequest { expected_revision: Some(0), ..edit_mode(set()) }, "is at revision 1"),
        (DeployStackRequest { rights: Some(viewer), ..edit_mode(set()) }, "this needs"),
    ] {
        let error = shop.send(&request).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(shop.stack().deployments.len(), 1);
}

#[test]
fn an_edit_does_not_take_over_a_deployment_or_hide_its_failure() {
    let mut shop = Shop::new();
    shop.deploy(files("v1", "file", "good"));
    let revision = shop.send(&request(files(BROKEN, "file", "bad"))).unwrap().revision;
    let error = shop.send(&edit_mode(Change::Set("edited".into()))).unwrap_err().to_string();
    assert!(error.contains("is deploying revision 2"), "{error}");
    shop.finish(revision);
    shop.run(&edit_mode(Change::Set("edited".into())));
    assert_eq!(stack::failed_request(&shop.stack()).map(|failed| failed.number), Some(2));
    assert_eq!(stack::settings(&shop.w.state, "shop").unwrap().project["compose.yaml"], "bad");
}
