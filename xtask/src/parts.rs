//! Writes for a release a software bill of materials in the CycloneDX format, and the licences of the libraries that
//! are part of the program. Only libraries that are linked for the given target are listed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, Node, Package, PackageId, TargetKind};
use serde_json::{Value, json};
use spdx::{Expression, LicenseReq, ParseMode};

use crate::world::World;

/// The crate of the program.
const PROGRAM: &str = "skep";
/// Many crates have it as one of two licences. Its text is the same everywhere, so it is chosen where possible.
const COMMON_LICENCE: &str = "Apache-2.0";
/// Names of files with licences, in upper case.
const LICENCE_FILES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "UNLICENSE"];
const NOTICE_FILE: &str = "NOTICE";

/// Debian packages of the C libraries that are linked into the program, with their licences.
const C_LIBRARIES: [(&str, &str); 3] = [
    ("libc6-dev", "LGPL-2.1-or-later"),
    ("libseccomp-dev", "LGPL-2.1-only"),
    ("libzstd-dev", "BSD-3-Clause OR GPL-2.0-only"),
];

/// A C library that is linked into the program.
struct CLibrary {
    package: &'static str,
    version: String,
    licence: &'static str,
    /// The copyright and licence texts of the library.
    text: String,
}

impl CLibrary {
    fn read((package, licence): (&'static str, &'static str)) -> Result<Self> {
        let query = Command::new("dpkg-query").args(["--show", "--showformat=${Version}", package]).output();
        let output = query.context("dpkg-query can't be run: make releases on Debian")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        let path = format!("/usr/share/doc/{package}/copyright");
        let text = fs::read_to_string(&path).with_context(|| path.clone())?;
        Ok(Self { package, version: String::from_utf8_lossy(&output.stdout).into_owned(), licence, text })
    }

    fn reference(&self) -> String {
        format!("pkg:deb/debian/{}@{}", self.package, self.version.replace('+', "%2B").replace(':', "%3A"))
    }
}

/// Writes `sbom.cdx.json` and `THIRD-PARTY.txt` into a directory.
pub(crate) fn write(target: &str, directory: &Path) -> Result<()> {
    let metadata = MetadataCommand::new()
        .current_dir(World::root())
        .other_options(vec!["--locked".to_owned(), "--filter-platform".to_owned(), target.to_owned()])
        .exec()
        .context("cargo metadata failed")?;
    let linked = linked(&metadata)?;
    let checksums = checksums(&fs::read_to_string(World::root().join("Cargo.lock"))?);
    let c_libraries = C_LIBRARIES.into_iter().map(CLibrary::read).collect::<Result<Vec<_>>>()?;
    let bill = serde_json::to_string_pretty(&bill(&metadata, &linked, &checksums, &c_libraries))?;
    fs::write(directory.join("sbom.cdx.json"), bill + "\n")?;
    fs::write(directory.join("THIRD-PARTY.txt"), licences(&metadata, &linked, &c_libraries)?)?;
    Ok(())
}

/// The crates that are linked into the program, the program first.
fn linked(metadata: &Metadata) -> Result<Vec<&Node>> {
    let graph = metadata.resolve.as_ref().context("cargo metadata has no graph")?;
    let nodes: BTreeMap<&PackageId, &Node> = graph.nodes.iter().map(|node| (&node.id, node)).collect();
    let program = metadata.packages.iter().find(|package| package.name.as_str() == PROGRAM);
    let mut found = vec![&program.context("the program has no crate")?.id];
    let mut known: BTreeSet<&PackageId> = found.iter().copied().collect();
    let mut next = 0;
    while let Some(node) = found.get(next).and_then(|id| nodes.get(id)) {
        next += 1;
        for dependency in &node.deps {
            let is_linked = dependency.dep_kinds.iter().any(|kind| kind.kind == DependencyKind::Normal)
                && !is_macro(&metadata[&dependency.pkg]);
            if is_linked && known.insert(&dependency.pkg) {
                found.push(&dependency.pkg);
            }
        }
    }
    Ok(found.iter().filter_map(|id| nodes.get(id).copied()).collect())
}

/// Macros run in the compiler.
fn is_macro(package: &Package) -> bool {
    package.targets.iter().any(|target| target.kind.contains(&TargetKind::ProcMacro))
}

/// The checksum of each crate of a registry in `Cargo.lock`, by name and version.
fn checksums(lock: &str) -> BTreeMap<String, String> {
    let packages = lock.split("[[package]]").skip(1);
    let value = |package: &str, name: &str| {
        let line = package.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = "));
        line.map(|value| value.trim_matches('"').to_owned())
    };
    let found = packages.filter_map(|package| {
        Some((format!("{} {}", value(package, "name")?, value(package, "version")?), value(package, "checksum")?))
    });
    found.collect()
}

fn reference(package: &Package) -> String {
    format!("pkg:cargo/{}@{}", package.name, package.version)
}

fn bill(
    metadata: &Metadata,
    linked: &[&Node],
    checksums: &BTreeMap<String, String>,
    c_libraries: &[CLibrary],
) -> Value {
    let component = |node: &&Node| {
        let package = &metadata[&node.id];
        let mut component = json!({
            "type": if package.name.as_str() == PROGRAM { "application" } else { "library" },
            "bom-ref": reference(package), "name": package.name.as_str(), "version": package.version.to_string(),
            "purl": reference(package),
        });
        if let Some(licence) = &package.license {
            component["licenses"] = json!([{ "expression": licence.replace('/', " OR ") }]);
        }
        if let Some(checksum) = checksums.get(&format!("{} {}", package.name, package.version)) {
            component["hashes"] = json!([{ "alg": "SHA-256", "content": checksum }]);
        }
        component
    };
    let included: BTreeSet<&PackageId> = linked.iter().map(|node| &node.id).collect();
    let dependencies = linked.iter().map(|node| {
        let direct: BTreeSet<String> =
            node.deps.iter().filter(|d| included.contains(&d.pkg)).map(|d| reference(&metadata[&d.pkg])).collect();
        json!({ "ref": reference(&metadata[&node.id]), "dependsOn": direct })
    });
    let c_components = c_libraries.iter().map(|library| {
        json!({
            "type": "library", "bom-ref": library.reference(), "name": library.package, "version": library.version,
            "purl": library.reference(), "licenses": [{ "expression": library.licence }],
        })
    });
    json!({
        "$schema": "http://cyclonedx.org/schema/bom-1.5.schema.json",
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": { "component": linked.first().map(component) },
        "components": linked.iter().skip(1).map(component).chain(c_components).collect::<Vec<_>>(),
        "dependencies": dependencies.collect::<Vec<_>>(),
    })
}

/// The libraries with their licences. Each text is written once, with the libraries that it is for.
fn licences(metadata: &Metadata, linked: &[&Node], c_libraries: &[CLibrary]) -> Result<String> {
    let mut texts: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut list = String::new();
    for CLibrary { package, version, licence, text } in c_libraries {
        let name = format!("{package} {version}");
        list.push_str(&format!("  {name}: {licence}\n"));
        texts.entry(text.clone()).or_default().push(name);
    }
    // Crates of this repository have no source.
    for package in linked.iter().map(|node| &metadata[&node.id]).filter(|package| package.source.is_some()) {
        let name = format!("{} {}", package.name, package.version);
        let expression = package.license.as_deref().unwrap_or("see below");
        list.push_str(&format!("  {name}: {expression}\n"));
        let directory = package.manifest_path.parent().context("a manifest in no directory")?;
        for text in licence_texts(directory.as_std_path(), is_common(expression))? {
            texts.entry(text).or_default().push(name.clone());
        }
    }
    let common = fs::read_to_string(World::root().join("LICENSE"))?;
    let mut out = format!("The program skep contains these libraries:\n\n{list}");
    for (text, names) in &texts {
        out.push_str(&format!("\n{}\n{}\n\n{}\n", "=".repeat(80), names.join(", "), text.trim_end()));
    }
    out.push_str(&format!("\n{}\nAll others, and skep: {COMMON_LICENCE}\n\n{common}", "=".repeat(80)));
    Ok(out)
}

/// Whether the common licence suffices to use a crate.
fn is_common(expression: &str) -> bool {
    let allowed = |required: &LicenseReq| required.license.id().is_some_and(|id| id.name == COMMON_LICENCE);
    Expression::parse_mode(expression, ParseMode::LAX).is_ok_and(|expression| expression.evaluate(allowed))
}

/// The texts that a crate has to be distributed with. With the common licence, that is only its notice.
fn licence_texts(directory: &Path, is_common: bool) -> Result<Vec<String>> {
    let mut texts = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
        let is_wanted =
            name.starts_with(NOTICE_FILE) || (!is_common && LICENCE_FILES.iter().any(|start| name.starts_with(start)));
        if is_wanted && path.is_file() {
            texts.push(fs::read_to_string(&path).with_context(|| path.display().to_string())?);
        }
    }
    texts.sort();
    Ok(texts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_are_read_from_the_lock_file() {
        let lock = "version = 4\n\n[[package]]\nname = \"a\"\nversion = \"1.0.0\"\nchecksum = \"00ff\"\n\n\
                    [[package]]\nname = \"own\"\nversion = \"0.1.0\"\n";
        assert_eq!(checksums(lock), BTreeMap::from([("a 1.0.0".to_owned(), "00ff".to_owned())]));
    }

    #[test]
    fn the_common_licence_is_chosen_where_possible() {
        for (expression, common) in [
            ("MIT OR Apache-2.0", true),
            ("Apache-2.0/MIT", true),
            ("MIT", false),
            ("Apache-2.0 AND ISC", false),
            ("see below", false),
        ] {
            assert_eq!(is_common(expression), common, "{expression}");
        }
    }
}
