//! Compose files. Lines with `#---` separate the first file from `other.yaml` and from the content of all other files.
#![no_main]

use std::collections::BTreeMap;
use std::path::Path;

use libfuzzer_sys::fuzz_target;
use skep_compose::{Sources, Stack, differences, load};

fuzz_target!(|text: &str| {
    let files: Vec<&str> = text.split("\n#---\n").collect();
    let read = |path: &Path| {
        let number = ["compose.yaml", "other.yaml"].iter().position(|name| path.ends_with(name)).unwrap_or(2);
        files.get(number).map(|file| file.as_bytes().to_vec()).ok_or_else(|| std::io::ErrorKind::NotFound.into())
    };
    let variables = BTreeMap::from([("TAG".to_owned(), "1".to_owned()), ("EMPTY".to_owned(), String::new())]);
    let sources = Sources {
        files: vec!["/project/compose.yaml".into()],
        directory: None,
        env_files: Vec::new(),
        variables: variables.clone(),
        profiles: vec!["debug".to_owned()],
        read: &read,
    };
    let Ok(stack) = load(&sources).and_then(|(document, _)| Stack::new("shop", document, &variables, &read)) else {
        return;
    };
    for service in &stack.services {
        assert_eq!(differences(&service.spec, &service.spec), []);
        differences(&stack.services[0].spec, &service.spec);
    }
});
