//! Runs setup commands and summarizes their failures.

use std::io::{self, BufRead, BufReader};
use std::process::{Command, Stdio};

/// Runs a command and forwards its stderr. On failure, returns the last line of stderr.
pub(crate) fn run(mut command: Command) -> Result<(), String> {
    let name = command.get_program().to_owned();
    let describe_error = |error: io::Error| format!("{}: {error}", name.display());
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(describe_error)?;

    let mut last_line = String::new();
    for line in child.stderr.take().into_iter().flat_map(|stderr| BufReader::new(stderr).lines()) {
        let line = line.map_err(describe_error)?;
        eprintln!("{line}");
        // uv's parse errors end with the invalid input, underlined with carets.
        if line.contains(char::is_alphanumeric) {
            last_line = line.trim().trim_start_matches("cause: ").to_owned();
        } else if line.contains('^') {
            last_line = format!("`{last_line}` is not valid; the log has the reason");
        }
    }

    match child.wait().map_err(describe_error)?.success() {
        true => Ok(()),
        false => Err(last_line),
    }
}
