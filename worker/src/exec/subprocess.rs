//! Runs a program that prepares something, and reports how it failed.

use std::io::{self, BufRead, BufReader};
use std::process::{Command, Stdio};

/// Runs a command and passes its output on to standard error. Returns the last line if it fails.
pub(crate) fn run(mut command: Command) -> Result<(), String> {
    let name = command.get_program().to_owned();
    let failed = |error: io::Error| format!("{}: {error}", name.display());
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    let mut last = String::new();
    for line in child.stderr.take().into_iter().flat_map(|stderr| BufReader::new(stderr).lines()) {
        let line = line.map_err(failed)?;
        eprintln!("{line}");
        // uv ends with the wrong text and a line of marks below it.
        if line.contains(char::is_alphanumeric) {
            last = line.trim().trim_start_matches("cause: ").to_owned();
        } else if line.contains('^') {
            last = format!("`{last}` is not valid; the log has the reason");
        }
    }
    match child.wait().map_err(failed)?.success() {
        true => Ok(()),
        false => Err(last),
    }
}
