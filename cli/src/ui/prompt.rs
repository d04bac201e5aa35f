//! Questions to the user.

use std::io::IsTerminal as _;

use anyhow::{Result, ensure};

use crate::ui::{output, style};

/// Whether a person can answer: standard input is a terminal.
pub(crate) fn is_interactive() -> bool {
    std::io::stdin().is_terminal()
}

/// Asks for confirmation. Any answer but yes means no.
pub(crate) fn confirmed(warning: &str) -> Result<bool> {
    let answer = ask(&format!("{warning}\nAre you sure you want to continue? [y/N] "))?;
    Ok(matches!(answer.to_lowercase().as_str(), "y" | "yes"))
}

/// Like [`confirmed`], but a refusal is an error, so that a script does not continue as if the command had succeeded.
pub(crate) fn require_consent(warning: &str) -> Result<()> {
    ensure!(confirmed(warning)?, "nothing was changed; in a script, confirm with --yes");
    Ok(())
}

/// Prints a question and reads one line, which is returned without surrounding white space.
pub(crate) fn ask(question: &str) -> Result<String> {
    if is_interactive() && !std::io::stdout().is_terminal() {
        // Standard output is redirected, so the user would not see the question there.
        eprint!("{}", style::printable(question));
    } else {
        output::text(question)?;
    }
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().to_owned())
}

/// Reads a password from the terminal without showing it.
pub(crate) fn password(question: &str) -> Result<String> {
    Ok(rpassword::prompt_password(question)?)
}

/// Reads a password twice, so that a typing error does not become the password.
pub(crate) fn new_password(question: &str) -> Result<String> {
    let first = password(question)?;
    ensure!(first == password("Repeat the password: ")?, "the passwords are not the same");
    Ok(first)
}
