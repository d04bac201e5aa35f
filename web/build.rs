//! Says what to run if the libraries that the dashboard embeds are not installed.

use std::path::Path;

/// npm writes this file last.
const INSTALLED: &str = "node_modules/.package-lock.json";

fn main() {
    println!("cargo::rerun-if-changed={INSTALLED}");
    if !Path::new(INSTALLED).exists() {
        println!("cargo::error=the libraries of the dashboard are missing; run `make setup-build`, or `npm ci` in web");
    }
}
