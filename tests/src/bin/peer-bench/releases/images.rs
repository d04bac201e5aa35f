//! The applications of `tests/releases/`, and their images.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use skep_tests::{client, shell_archive};

use crate::stage::{Contestant, command};

const GUNICORN_IMAGE: &str = "gunicorn";
/// It also has nginx, and the builds of the Vite site.
pub(super) const PHP_IMAGE: &str = "php";
/// The Vite site is built for so many releases after the first deployment.
pub(super) const SITE_RELEASES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Application {
    /// `app.py`.
    Gunicorn,
    /// `index.php`, with PHP-FPM behind nginx.
    Php,
    /// `shop.py`, with gunicorn.
    Shop,
    /// A build of `vite/`, with nginx.
    Vite,
}

impl Application {
    /// The argument of the program `start`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Gunicorn => "gunicorn",
            Self::Php => "php",
            Self::Shop => "shop",
            Self::Vite => "vite",
        }
    }

    pub(super) fn image(self) -> &'static str {
        match self {
            Self::Gunicorn | Self::Shop => GUNICORN_IMAGE,
            Self::Php | Self::Vite => PHP_IMAGE,
        }
    }

    /// With this signal, the server finishes its requests.
    pub(super) fn stop_signal(self) -> &'static str {
        match self {
            Self::Gunicorn | Self::Shop => "SIGTERM",
            Self::Php | Self::Vite => "SIGQUIT",
        }
    }
}

/// A path in a directory that `scripts/setup.sh` has filled.
pub(super) fn installed(name: &str, path: &str) -> Result<String> {
    let directory = client(name).with_context(|| format!("{name} is missing; run: scripts/setup.sh bench"))?;
    Ok(directory.join(path).canonicalize()?.to_string_lossy().into_owned())
}

/// Creates the images on all nodes.
pub(super) fn import_all(contestant: &Contestant) -> Result<()> {
    let builds = tempfile::tempdir()?;
    (0..=SITE_RELEASES).try_for_each(|version| build_site(version, &builds.path().join(format!("site/{version}"))))?;
    import(contestant, GUNICORN_IMAGE, &[])?;
    import(contestant, PHP_IMAGE, &["-C", &builds.path().to_string_lossy(), "site"])
}

fn build_site(version: usize, directory: &Path) -> Result<()> {
    let mut npm = Command::new("npm");
    npm.args(["run", "build", "--", "--outDir"]).arg(directory);
    npm.current_dir(installed("vite", ".")?).env("VITE_VERSION", version.to_string());
    let output = npm.output().context("npm")?;
    ensure!(output.status.success(), "the Vite build failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Creates an image of a shell, the packages of a server, and `tests/releases/`. `more`: further arguments of tar.
fn import(contestant: &Contestant, image: &str, more: &[&str]) -> Result<()> {
    let (shell, root) = (shell_archive()?, installed(&format!("{image}-image"), "root")?);
    let (archive, tests) = (shell.path().to_string_lossy(), env!("CARGO_MANIFEST_DIR"));
    // The workers of PHP-FPM and nginx are not root, and a checkout may be private.
    command(&[&["tar", "--mode=a+rX", "-rf", &archive, "-C", &root, ".", "-C", tests, "releases"], more].concat())?;
    let import = |node: &String| contestant.ok(node, &["image", "import", &archive, image]).map(drop);
    contestant.lab.nodes().iter().try_for_each(import)
}
