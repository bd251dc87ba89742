//! Finds out what this host allows. `tests/skips.toml` says on which hosts CI accepts each skip.

use std::process::Command;

use super::{repo_path, run};

/// Returns whether the test must be skipped because this host denies user namespaces, and prints
/// the reason if so. Images, `/opt/ml`, processing jobs and network isolation need them.
pub fn lacks_user_namespaces() -> bool {
    let attempt = run(&mut Command::new(repo_path("tests/tools/try-user-namespaces")));
    let is_denied = attempt.code != 0;
    if is_denied {
        eprintln!("SKIPPED: this test needs user namespaces: {}", attempt.stderr.trim());
    }
    is_denied
}
