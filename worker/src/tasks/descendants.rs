//! Finds and kills all processes that descend from a task, without root and without control groups.
//!
//! A descendant can leave its process group, lose its parent and clear its environment, but it
//! keeps its resource limits. Each task therefore gets a random *tag* as its `RLIMIT_LOCKS`. Linux
//! does not enforce this limit, and anyone can read it in `/proc`. The tag needs no supervising
//! process, so a restarted worker can still find the descendants.
//!
//! If a task runs a worker itself, the hard limit stays the tag of the outer task, and the soft limit is that of the inner one.

#![allow(unsafe_code, reason = "the tag must be set between `fork` and `exec`")]

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use api::random::random_u64;
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::host::procfs::{ProcessStat, processes, read_env_var, ticks_before_now};
use crate::tasks::run_folder::view::METRICS_FILE_VARIABLE;

/// Tags are far above any limit that an administrator sets, and fit into a signed number.
const MIN_TAG: u64 = 1 << 48;
const MAX_TAG: u64 = 1 << 62;
/// The maximum number of scans for remaining processes, and the longest delay between them.
const MAX_KILL_ROUNDS: u64 = 100;
const MAX_KILL_INTERVAL: Duration = Duration::from_millis(10);

/// Identifies the processes of one task. The default value matches none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct DescendantTracker {
    /// `None` if the worker's own limit leaves no room for a tag.
    tag: Option<u64>,
    /// The path of the task's metrics file. A process whose limits were reset is still recognized
    /// by having this path in its environment.
    metrics_file: Option<String>,
    /// Processes that started earlier cannot be descendants.
    start_ticks: u64,
}

impl DescendantTracker {
    /// Tags the process that `command` will start with these variables.
    pub(crate) fn track(
        command: &mut Command,
        environment: &BTreeMap<String, String>,
    ) -> io::Result<Self> {
        let (_, worker_limit) = getrlimit(Resource::RLIMIT_LOCKS)?;
        let lowest_tag = worker_limit.min(MAX_TAG) / 2;
        let random = random_u64().map_err(io::Error::other)?;
        let tag = (lowest_tag >= MIN_TAG).then(|| lowest_tag + random % lowest_tag);

        if let Some(tag) = tag {
            let hard_limit = if worker_limit == RLIM_INFINITY { tag } else { worker_limit };
            let set_tag = move || {
                // A sandbox may reject this, and the task must run anyway.
                let _ = setrlimit(Resource::RLIMIT_LOCKS, tag, hard_limit);
                Ok(())
            };
            // SAFETY: the closure only makes a system call. It allocates nothing and takes no lock.
            unsafe { command.pre_exec(set_tag) };
        }

        let metrics_file = environment.get(METRICS_FILE_VARIABLE).cloned();
        Ok(Self { tag, metrics_file, start_ticks: ticks_before_now() })
    }

    pub(crate) fn contains(&self, pid: i32, stat: &ProcessStat) -> bool {
        // Never match this worker itself. It carries a tag if a task started it, for example from a
        // notebook's terminal.
        if stat.start_ticks < self.start_ticks || pid.cast_unsigned() == std::process::id() {
            return false;
        }
        self.tag.is_some_and(|tag| has_tag(pid, tag))
            || self.metrics_file.is_some()
                && read_env_var(pid, METRICS_FILE_VARIABLE) == self.metrics_file
    }

    /// Kills all descendants, and blocks for up to a second until they have exited.
    pub(crate) fn kill(&self) {
        // Remember the killed processes: an exiting process loses its environment before it
        // releases its files and GPUs.
        let mut killed_processes = BTreeMap::new();

        // Repeat, because processes may fork in the meantime.
        for round in 1..=MAX_KILL_ROUNDS {
            let mut found_any = false;
            for (pid, stat) in processes() {
                if killed_processes.get(&pid) == Some(&stat.start_ticks)
                    || self.contains(pid, &stat)
                {
                    // Fails if the process has just exited.
                    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
                    killed_processes.insert(pid, stat.start_ticks);
                    found_any = true;
                }
            }
            if !found_any {
                return;
            }
            std::thread::sleep(MAX_KILL_INTERVAL.min(Duration::from_millis(round)));
        }
    }
}

fn has_tag(pid: i32, tag: u64) -> bool {
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).unwrap_or_default();
    let values = limits.lines().find_map(|line| line.strip_prefix("Max file locks"));
    values.is_some_and(|values| values.split_whitespace().any(|value| value.parse() == Ok(tag)))
}
