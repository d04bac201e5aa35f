//! Creates an image of one static binary: `skep-image-pack EXECUTABLE REFERENCE OUTPUT.tar [PORT/PROTOCOL…]`.
//!
//! The Makefile uses it for the demo image. `docker load` and Skep can load the output.
#![forbid(unsafe_code)]

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use skep_image::Reference;
use skep_image::archive::{SingleBinary, single_binary};

const USAGE: &str = "usage: skep-image-pack EXECUTABLE REFERENCE OUTPUT.tar [PORT/PROTOCOL...]";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    // Ignore errors of standard output and standard error.
    match pack(&args) {
        Ok(id) => {
            let _ = writeln!(io::stdout(), "{id}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            let _ = writeln!(io::stderr(), "skep-image-pack: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn pack(args: &[String]) -> Result<String> {
    let [executable, reference, output, ports @ ..] = args else { bail!(USAGE) };
    let binary = Path::new(executable).file_name().and_then(|name| name.to_str()).context(USAGE)?;
    let content = fs::read(executable).with_context(|| format!("cannot read {executable}"))?;
    let spec = SingleBinary {
        reference: Reference::parse(reference)?,
        binary: binary.to_owned(),
        exposed_ports: if ports.is_empty() { vec!["80/tcp".to_owned()] } else { ports.to_vec() },
        env: Vec::new(),
    };
    // Write to a temporary file, so that `make` never sees an incomplete archive.
    let temporary = format!("{output}.new");
    let file = File::create(&temporary).with_context(|| format!("cannot create {temporary}"))?;
    let id = single_binary(&spec, &content, BufWriter::new(file)).inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    fs::rename(&temporary, output).with_context(|| format!("cannot create {output}"))?;
    Ok(id)
}
