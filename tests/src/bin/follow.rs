//! `follow DOCUMENT PROGRAM` follows a guide on other machines, for `make test-install`. It runs each step as
//! `PROGRAM MACHINE LINE`, and prints it with its output and duration.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "the report is what it is for")]

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skep_tests::documents::{Reader, steps};

/// An emulated machine needs minutes to start an application.
const LIMIT: Duration = Duration::from_secs(900);

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, path, program] = arguments.as_slice() else { bail!("usage: follow DOCUMENT PROGRAM") };
    let document = std::fs::read_to_string(path).with_context(|| path.clone())?;
    let mut reader = Reader::new(LIMIT, |machine: &str| {
        let mut command = Command::new(program);
        command.arg(machine);
        Ok(command)
    });
    for step in steps(&document)? {
        println!("\n{}$ {}", step.machine, step.line);
        let begun = Instant::now();
        println!("{}\n({} s)", reader.run(&step)?.trim(), begun.elapsed().as_secs());
    }
    Ok(())
}
