//! Tests of names, ids, removal and garbage collection.

use std::collections::{HashMap, HashSet};
use std::fs;

use skep_image::{Collected, Error, Removed};

use crate::kit::{Layer, TestStore, docker_save};

fn load(place: &TestStore, content: &str, tags: &[&str]) -> String {
    let base = Layer::new().file("base", b"base").tar();
    let top = Layer::new().file("top", content.as_bytes()).tar();
    let loaded = place.load(&docker_save(&[base, top], tags)).unwrap();
    loaded[0].id.clone()
}

fn untagged(removed: &[Removed]) -> Vec<&str> {
    let mut names = Vec::new();
    for removed in removed {
        if let Removed::Untagged(name) = removed {
            names.push(name.as_str());
        }
    }
    names
}

#[test]
fn images_are_found_by_tag_digest_and_beginning_of_the_id() {
    let place = TestStore::new();
    let ids: Vec<String> = (0..20).map(|number| load(&place, &number.to_string(), &[&format!("x:{number}")])).collect();
    assert_eq!(place.store.list().unwrap().len(), 20);
    for (n, id) in ids.iter().enumerate() {
        let image = place.store.resolve(&format!("docker.io/library/x:{n}")).unwrap();
        assert_eq!(image.references, [format!("x:{n}")]);
        for text in [id.as_str(), &id[7..], &id[7..40], &id[..30], image.digests[0].as_str()] {
            assert_eq!(place.store.resolve(text).unwrap().id, *id, "{text}");
        }
    }
    // Of twenty ids, at least two start with the same digit.
    let shared =
        ids.iter().map(|id| &id[7..8]).find(|digit| ids.iter().filter(|id| &id[7..8] == *digit).count() > 1).unwrap();
    match place.store.resolve(shared).unwrap_err() {
        Error::Ambiguous { candidates, .. } => {
            assert!(candidates.len() > 1 && candidates[0].starts_with("sha256:"))
        }
        other => panic!("{other}"),
    }
    for absent in ["x", "y:1", "x:99", "", "sha256:", "zz", "../x", "X", &ids[0].replace("sha256:", "sha256:0")] {
        assert!(matches!(place.store.resolve(absent), Err(Error::NotFound(_))), "{absent}");
    }
    place.store.tag("x:3", "other").unwrap();
    assert_eq!(place.store.resolve("other:latest").unwrap().references, ["other:latest", "x:3"]);
    place.store.tag("x:4", "other").unwrap();
    assert_eq!(place.store.resolve("other").unwrap().id, ids[4]);
    place.store.tag("x:99", "other").unwrap_err();
    place.store.tag("x:1", "Bad").unwrap_err();
}

#[test]
fn a_digest_finds_no_image_of_another_repository() {
    let place = TestStore::new();
    let id = load(&place, "a", &["a:1"]);
    place.store.tag("a:1", "b:1").unwrap();
    let before = place.store.resolve(&id).unwrap();
    let digest = skep_image::reference::by_content(&before.digests[0]);
    for name in [format!("nosuch@{digest}"), format!("other.example/a:1@{digest}"), format!("nosuch@{id}")] {
        let results = [
            place.store.resolve(&name).map(drop),
            place.store.tag(&name, "c"),
            place.store.save(&[&name], Vec::new()),
            place.store.portable(&name).map(drop),
            place.store.remove(&name, true, &HashMap::new()).map(drop),
        ];
        assert!(results.iter().all(|result| matches!(result, Err(Error::NotFound(_)))), "{name}: {results:?}");
    }
    let tagged = format!("b@{digest}");
    assert!(matches!(place.store.remove(&tagged, true, &HashMap::new()), Err(Error::NotFound(_))));
    assert_eq!(place.store.resolve(&tagged).unwrap(), before);
}

#[test]
fn removing_the_last_name_removes_the_image_and_its_own_layers() {
    let place = TestStore::new();
    let none = HashMap::new();
    let a = load(&place, "a", &["a:1", "a:2", "b:1"]);
    let c = load(&place, "c", &["c:1"]);
    assert!(matches!(place.store.remove(&a, false, &none), Err(Error::Conflict { .. })));
    let removed = place.store.remove("a:1", false, &none).unwrap();
    assert_eq!(untagged(&removed), ["a:1"]);
    let removed = place.store.remove("a:2", false, &none).unwrap();
    assert_eq!(untagged(&removed).len(), 2, "with the last tag the digest goes: {removed:?}");
    let removed = place.store.remove("b", false, &none);
    assert!(matches!(removed, Err(Error::NotFound(_))));
    let removed = place.store.remove("b:1", false, &none).unwrap();
    let deleted = removed.iter().filter(|removed| matches!(removed, Removed::Deleted(_))).count();
    assert_eq!(deleted, 2, "the image and its own layer, not the shared one: {removed:?}");
    assert!(removed.contains(&Removed::Deleted(a)));
    assert_eq!(place.store.layers(&c).unwrap().len(), 2);
    place.store.remove(&c[7..20], false, &none).unwrap();
    assert_eq!(place.left(), Vec::<String>::new());
}

#[test]
fn images_that_share_a_layer_report_the_same_id() {
    let place = TestStore::new();
    let (a, b) = (load(&place, "a", &["a:1"]), load(&place, "bb", &["b:1"]));
    let images = place.store.layers_by_image().unwrap();
    assert_eq!(images.len(), 2);
    assert_eq!(images[&a][0], images[&b][0]);
    assert_ne!(images[&a][1].chain_id, images[&b][1].chain_id);
    for (id, layers) in &images {
        let size: u64 = layers.iter().map(|layer| layer.size).sum();
        assert_eq!(size, place.store.resolve(id).unwrap().size);
    }
    // A removal reports the same ids.
    let removed = place.store.remove("a:1", false, &HashMap::new()).unwrap();
    assert!(removed.contains(&Removed::Deleted(images[&a][1].chain_id.clone())), "{removed:?}");
    assert!(!removed.contains(&Removed::Deleted(images[&a][0].chain_id.clone())), "{removed:?}");
}

#[test]
fn used_images_and_layers_are_kept() {
    let place = TestStore::new();
    let id = load(&place, "a", &["a:1"]);
    let used = HashMap::from([(id.clone(), "web".to_owned())]);
    assert!(matches!(place.store.remove("a:1", false, &used), Err(Error::Conflict { .. })));
    assert!(matches!(place.store.remove(&id, true, &used), Err(Error::Conflict { .. })));
    assert_eq!(place.store.resolve("a:1").unwrap().id, id);
    let removed = place.store.remove("a:1", true, &used).unwrap();
    assert!(removed.iter().all(|removed| matches!(removed, Removed::Untagged(_))));
    assert_eq!(place.store.layers(&id).unwrap().len(), 2);
    place.store.remove(&id, false, &HashMap::new()).unwrap();
    assert_eq!(place.left(), Vec::<String>::new());
}

#[test]
fn collection_removes_unused_layers_and_blobs() {
    let place = TestStore::new();
    let id = load(&place, "a", &["a:1"]);
    assert_eq!(place.store.collect(&HashSet::new()).unwrap(), Collected::default());
    let paths = place.store.layers(&id).unwrap();
    // The state after a crash between adding layers and writing the record.
    fs::remove_file(place.path("store/images").join(format!("{}.json", &id[7..]))).unwrap();
    let kept = HashSet::from([paths[0].clone()]);
    let collected = place.store.collect(&kept).unwrap();
    assert_eq!((collected.layers, collected.blobs), (1, 4));
    assert!(paths[0].is_dir() && !paths[1].exists());
    // The crash has also left its staging directory, so the next start collects.
    fs::create_dir(place.path("store/tmp/1-0")).unwrap();
    skep_image::Store::open(&place.path("store")).unwrap();
    assert!(!paths[0].exists());
    // Loading the image again repairs it.
    assert_eq!(load(&place, "a", &["a:1"]), id);
    assert_eq!(place.store.layers(&id).unwrap().len(), 2);
}

#[test]
fn a_damaged_image_is_not_listed_and_a_load_repairs_it() {
    let place = TestStore::new();
    let (a, b) = (load(&place, "a", &["a:1"]), load(&place, "b", &["b:1"]));
    fs::write(place.path("store/blobs/sha256").join(&a[7..]), "{}").unwrap();
    assert!(matches!(place.store.resolve("a:1"), Err(Error::Damaged { .. })));
    let ids: Vec<String> = place.store.list().unwrap().into_iter().map(|image| image.id).collect();
    assert_eq!(ids, [b]);
    place.store.remove("a:1", true, &HashMap::new()).unwrap();
    load(&place, "a", &["a:1"]);
    assert_eq!(place.store.resolve("a:1").unwrap().id, a);
}

#[test]
fn layers_are_kept_while_a_record_is_damaged() {
    let place = TestStore::new();
    let (a, b) = (load(&place, "a", &["a:1"]), load(&place, "b", &["b:1"]));
    let shared = place.store.layers(&b).unwrap().remove(0);
    fs::write(place.path("store/images").join(format!("{}.json", &a[7..])), "{").unwrap();
    place.store.remove("b:1", false, &HashMap::new()).unwrap();
    assert!(shared.is_dir());
    assert!(matches!(place.store.collect(&HashSet::new()), Err(Error::Damaged { .. })));
    place.store.remove(&a, true, &HashMap::new()).unwrap();
    place.store.collect(&HashSet::new()).unwrap();
    assert_eq!(place.left(), Vec::<String>::new());
}

#[test]
fn only_an_image_that_has_lost_its_last_tag_is_a_leftover() {
    let place = TestStore::new();
    let leftovers = || -> Vec<String> {
        place.store.last_used().unwrap().into_iter().filter(|image| image.leftover).map(|image| image.id).collect()
    };
    load(&place, "never tagged", &[]);
    let first = load(&place, "1", &["web:latest", "web:1"]);
    let second = load(&place, "2", &["web:latest"]);
    assert_eq!(leftovers(), [""; 0]);
    place.store.tag(&second, "web:1").unwrap();
    assert_eq!(leftovers(), [first.as_str()]);
    place.store.tag(&first, "kept").unwrap();
    assert_eq!(leftovers(), [""; 0]);
}
