//! Gives test clusters a long worker lease.
//!
//! On a busy machine, a worker can be silent for longer than the default lease. Its tasks then
//! restart, which fails most tests.
//!
//! A test needs [`SHORT_LEASE`] if it waits for a lease to expire. The leader does so before it
//! gives up a killed, frozen or partitioned worker, even if the connection has closed. It also waits
//! for one lease before it imports a model without a worker.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{binary_under_test, repo_path};

/// The setting that test clusters get, as in `long_lease.toml`. A worker sends three heartbeats per
/// lease, and looks for renewed credentials with each.
pub const LONG_LEASE_SETTING: &str = "worker_lease = \"20s\"\n";
/// The default of `coordinator.worker_lease`.
pub const SHORT_LEASE: &str = "2500ms";

/// Gives the long lease to `cluster up` and to commands with `--local`. If the test has written a
/// cluster.toml for the command, the lease is added to that file.
pub(super) fn add_long_lease(command: &mut Command) {
    if Path::new(command.get_program()) != binary_under_test().as_path() {
        return;
    }

    let args: Vec<String> =
        command.get_args().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let subcommand = find_subcommand(&args);
    if subcommand != Some("up") && !args.iter().any(|arg| arg == "--local") {
        return;
    }

    match find_config(command) {
        Some(config) if is_written_by_test(&config) => {
            let toml = fs::read_to_string(&config).expect("read");
            let new_toml = with_long_lease(&toml);
            // A running cluster's clients may be reading the file.
            if new_toml != toml {
                fs::write(&config, new_toml).expect("written");
            }
        }
        // `run` and `tune` would pass a trailing flag on to the user's program, and their tasks
        // would inherit `COHORT_CONFIG`.
        None if matches!(subcommand, Some("up" | "submit" | "resume")) => {
            command.arg("--config").arg(repo_path("tests/cluster/common/long_lease.toml"));
        }
        _ => {}
    }
}

fn find_subcommand(args: &[String]) -> Option<&str> {
    let mut args = args.iter().map(String::as_str);
    while let Some(arg) = args.next() {
        if matches!(arg, "--config" | "--dir" | "--project") {
            args.next();
        } else if !arg.starts_with('-') {
            return Some(arg);
        }
    }
    None
}

/// Returns the cluster.toml that the test has chosen: by flag, by variable, or by writing it to the
/// command's working directory.
fn find_config(command: &Command) -> Option<PathBuf> {
    let working_dir = command.get_current_dir().unwrap_or(Path::new("."));
    let flag = command.get_args().skip_while(|arg| *arg != "--config").nth(1);
    let variable = command.get_envs().find(|(name, _)| *name == "COHORT_CONFIG");

    match flag.or(variable.and_then(|(_, value)| value)) {
        Some(path) => Some(working_dir.join(path)),
        None => Some(working_dir.join("cluster.toml")).filter(|path| is_written_by_test(path)),
    }
}

fn is_written_by_test(config: &Path) -> bool {
    config.is_file() && !config.starts_with(repo_path(""))
}

/// Adds the long lease to the text of a cluster.toml, unless it sets a lease.
pub fn with_long_lease(toml: &str) -> String {
    const HEADER: &str = "[coordinator]\n";
    if toml.contains("worker_lease") {
        toml.to_owned()
    } else if toml.contains(HEADER) {
        toml.replace(HEADER, &format!("{HEADER}{LONG_LEASE_SETTING}"))
    } else {
        format!("coordinator.{LONG_LEASE_SETTING}{toml}")
    }
}

/// Replaces the long lease in a coordinator's cluster.toml.
pub fn set_lease(config: &Path, lease: &str) {
    let text = fs::read_to_string(config).expect("read");
    assert!(text.contains(LONG_LEASE_SETTING), "expected the long lease in: {text}");

    let setting = format!("worker_lease = \"{lease}\"\n");
    fs::write(config, text.replace(LONG_LEASE_SETTING, &setting)).expect("written");
}
