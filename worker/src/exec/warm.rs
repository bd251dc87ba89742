//! The part of `cluster exec` that serves warm restarts (`tasks/warm.rs`).
//!
//! A fork enters the mounts of the process that it replaces. Without root, it may only do so if
//! that process's user namespace lies inside its own. A command's fork servers therefore share one
//! user namespace, and the command's later processes create theirs inside it.

use std::fs::File;

use crate::host::procfs::ProcessStat;

/// Selects the mode of `sitecustomize`: `ask ADDRESS PID`, `serve ADDRESS LAUNCH` or `cold REASON`.
pub(crate) const WARM_VARIABLE: &str = "COHORT_WARM";
/// The value of [`WARM_VARIABLE`] with which `cluster exec` prepares the host and then only waits.
pub(crate) const STANDBY_MODE: &str = "standby";
/// Names a running fork server of the command, as `PID START_TICKS`.
pub(crate) const SERVER_VARIABLE: &str = "COHORT_WARM_SERVER";

/// Returns whether this process will become a fork server.
pub(super) fn is_fork_server() -> bool {
    std::env::var(WARM_VARIABLE).is_ok_and(|mode| mode.starts_with("serve "))
}

/// Opens the user namespace of the command's fork servers, if one is running.
pub(super) fn open_server_namespace() -> Option<File> {
    let server = std::env::var(SERVER_VARIABLE).ok()?;
    let (pid, start_ticks) = server.split_once(' ')?;
    let pid: i32 = pid.parse().ok()?;
    let start_ticks: u64 = start_ticks.parse().ok()?;

    // Check after opening, because the PID may have been reused.
    let namespace = File::open(format!("/proc/{pid}/ns/user")).ok()?;
    (ProcessStat::read(pid)?.start_ticks == start_ticks).then_some(namespace)
}

/// Never returns in a standby, whose process keeps its data, packages and image in the caches.
pub(super) fn wait_if_standby() {
    if std::env::var(WARM_VARIABLE).is_ok_and(|mode| mode == STANDBY_MODE) {
        eprintln!("cluster: this host is standing by as a spare");
        loop {
            std::thread::park();
        }
    }
}
