//! Checks of the repository. `cargo xtask verify` runs all checks except tests and licences, `fix` applies automatic
//! corrections, and `tidy` checks the rules of this repository.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a command-line program")]

mod source;
mod steps;
mod tidy;
mod untested;
mod world;

use std::process::ExitCode;

const USAGE: &str = "\
usage: cargo xtask COMMAND

  verify   format, clippy with warnings as errors, tidy, documentation; stops at the first failure
  fix      format, and apply what clippy can repair by itself
  tidy     rules that the compiler does not know: dependencies between crates, purity, unsafe code, module docs, paths, words
  doc      documentation of our crates, warnings as errors
  untested FILE
           the lines that `make test` left in FILE: fails if one is not in .ci/untested.txt
";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let done = match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["verify"] => steps::verify(),
        ["fix"] => steps::fix(),
        ["tidy"] => steps::tidy(),
        ["doc"] => steps::doc(),
        ["untested", file] => untested::check(file.as_ref()),
        ["help" | "-h" | "--help"] | [] => {
            print!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        _ => {
            eprint!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}
