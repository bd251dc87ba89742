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

use super::repo_path;

/// The setting that test clusters get, as in `long_lease.toml`. A worker sends three heartbeats per
/// lease, and looks for renewed credentials with each.
pub const LONG_LEASE_SETTING: &str = "worker_lease = \"20s\"\n";
/// The default of `coordinator.worker_lease`.
pub const SHORT_LEASE: &str = "2500ms";

/// Returns a cluster.toml that sets only the long lease.
pub fn long_lease_config() -> PathBuf {
    repo_path("tests/cluster/common/long_lease.toml")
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
