//! Compose files. Lines with `#---` separate the first file from `other.yaml` and from the content of all other files.
#![no_main]

use std::io;
use std::path::Path;

use libfuzzer_sys::fuzz_target;
use skep_compose::{PathInfo, PathKind, Project, ProjectFiles, Sources};

struct Parts<'a>(Vec<&'a str>);

impl ProjectFiles for Parts<'_> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let number = ["compose.yaml", "other.yaml"].iter().position(|name| path.ends_with(name)).unwrap_or(2);
        self.0.get(number).map(|file| file.as_bytes().to_vec()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn inspect(&self, path: &Path) -> io::Result<PathInfo> {
        Ok(PathInfo { kind: PathKind::File(self.read(path)?.len() as u64), mode: 0o644, uid: 0, gid: 0 })
    }
}

fuzz_target!(|text: &str| {
    let files = Parts(text.split("\n#---\n").collect());
    let sources = Sources {
        files: vec!["compose.yaml".into()],
        env_files: Vec::new(),
        profiles: vec!["debug".to_owned()],
        variables: [("TAG".to_owned(), "1".to_owned()), ("EMPTY".to_owned(), String::new())].into(),
        stack: Some("shop"),
        current_directory: "/project".into(),
        access: &files,
    };
    if let Ok(project) = Project::load(&sources) {
        drop((project.to_yaml(), project.convert("shop", &files)));
    }
});
