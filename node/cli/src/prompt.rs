//! Asks the administrator at the terminal.

use std::io;

use anyhow::ensure;

/// Returns the answer without the white space around it. It is empty at the end of the input.
pub(super) fn ask(question: &str) -> io::Result<String> {
    eprint!("{question}");
    Ok(io::stdin().lines().next().transpose()?.unwrap_or_default().trim().to_owned())
}

/// Fails unless the administrator types "force".
pub(super) fn confirm_force(action: &str) -> anyhow::Result<()> {
    let answer = ask(&format!("Type \"force\" to {action}: "))?;
    ensure!(answer == "force", "not confirmed, so nothing was changed");
    Ok(())
}
