//! `cluster down`: stops the cluster that runs in a folder of this machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::ExitClass;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::args::GlobalArgs;
use crate::context::{ClusterAccess, LOCK_FILE, STARTING_LOCK_FILE, cluster_dir, is_running};
use crate::embedded::STOPPING_FILE;
use crate::error::{CliError, ErrorContext, Result};
use crate::{output, waiting};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A starting cluster of an earlier release writes its process id within this many polls.
const MAX_POLLS: u32 = 200;

/// Stops the cluster as Ctrl-C would, and waits until its process has exited.
pub async fn down(global: &GlobalArgs) -> Result<()> {
    let dir = cluster_dir(global);
    let pid = find_cluster_pid(global, &dir).await?;
    if let Some(pid) = pid {
        // Signal only once, because a second signal would end the cluster before the jobs have
        // saved.
        let stop_marker = dir.join(STOPPING_FILE);
        let is_already_stopping = fs::File::create_new(&stop_marker)
            .is_err_and(|error| error.kind() == std::io::ErrorKind::AlreadyExists);
        if !is_already_stopping {
            let result =
                kill(pid, Signal::SIGTERM).inspect_err(|_| drop(fs::remove_file(&stop_marker)));
            result.or_usage(format!("cannot stop process {pid}"))?;
        }

        // Resume the process, in case Ctrl-Z has suspended it.
        let _ = kill(pid, Signal::SIGCONT);
        let exit = async {
            while !has_exited(pid) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        waiting::announce_if_slow("the jobs to save their state, and the cluster to stop", exit)
            .await;
    }

    let message = match pid {
        Some(_) => format!("the cluster in `{}` has stopped", dir.display()),
        None => format!("nothing to stop: the cluster in `{}` is not running", dir.display()),
    };
    output::print_result(
        global,
        &serde_json::json!({ "dir": dir, "was_running": pid.is_some() }),
        &message,
    );
    Ok(())
}

/// Returns the id of the cluster's process, or `None` if the cluster is not running.
async fn find_cluster_pid(global: &GlobalArgs, dir: &Path) -> Result<Option<Pid>> {
    for _ in 0..MAX_POLLS {
        let access = ClusterAccess::read(dir);
        if !is_running(dir) {
            let is_multi_host =
                access.as_ref().map_or(global.config.is_some(), |access| !access.is_local());
            if is_multi_host {
                return Err(CliError::usage(
                    "`cluster down` only stops a cluster started with `cluster up`",
                )
                .with_hint("send SIGTERM to each `cluster worker`, then to the coordinators"));
            }
            return access.map(|_| None);
        }

        let running_pid = access.ok().and_then(|access| i32::try_from(access.pid).ok());
        let starting_pid = fs::read_to_string(dir.join(STARTING_LOCK_FILE))
            .ok()
            .and_then(|text| text.parse().ok());

        // A recorded process id may be from an earlier run, and now belong to another process.
        let mut pids = running_pid.into_iter().chain(starting_pid).map(Pid::from_raw);
        if let Some(pid) = pids.find(|pid| holds_lock(dir, *pid)) {
            return Ok(Some(pid));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let message = format!("cannot find the process that runs the cluster in `{}`", dir.display());
    Err(CliError::new(ExitClass::Conflict, message)
        .with_hint("run `cluster down` on the host and as the user that ran `cluster up`"))
}

/// Returns whether the process's last thread has exited. Only then are its ports free.
fn has_exited(pid: Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    // The state follows the parenthesized command name: Z is zombie, X is dead.
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['Z', 'X']) && threads <= 1)
}

/// Returns whether the process has the cluster's lock file open.
fn holds_lock(dir: &Path, pid: Pid) -> bool {
    let Ok(lock) = dir.join(LOCK_FILE).canonicalize() else { return false };
    let open_files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    open_files
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .any(|path: PathBuf| path == lock)
}
