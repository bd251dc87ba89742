//! Kills stray processes: those left behind by a previous run of this worker.
//!
//! Every running rank has a record on disk with its task, PID, start time and boot ID. A rank gets
//! its assignment only after the record is written, so no rank computes unrecorded.
//!
//! A process is killed only if it certainly belongs to this worker. The rank itself must match both
//! the PID and the start time. If the rank has exited, its children must be in its process group
//! and have its environment. `descendants.rs` recognizes descendants outside the group.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use api::TaskId;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use crate::error::WorkerError;
use crate::host::folder::WorkerFolder;
use crate::host::procfs::{ProcessStat, processes, read_env_var};
use crate::tasks::descendants::DescendantTracker;

/// How long to wait for a killed process to exit. It may be stuck in a system call.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Exits must be polled, because the kernel reports them only to the parent process.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_RECORD_BYTES: u64 = 16 << 10;

/// The record of a running rank.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RankRecord {
    task: TaskId,
    /// The id of the process, and of its process group.
    pid: i32,
    start_ticks: u64,
    boot_id: String,
    /// Missing in records written by older releases.
    #[serde(default)]
    descendants: DescendantTracker,
}

/// Returns whether a process is suspended by a signal or a debugger.
pub(crate) fn is_stopped(pid: u32) -> bool {
    let stat = i32::try_from(pid).ok().and_then(ProcessStat::read);
    stat.is_some_and(|stat| matches!(stat.state, 'T' | 't'))
}

/// Returns a process's CPU time in clock ticks, if a signal has suspended it. Returns `None` for a
/// process stopped by a debugger, because someone is working with it.
pub(crate) fn cpu_ticks_if_suspended(pid: u32) -> Option<u64> {
    let stat = i32::try_from(pid).ok().and_then(ProcessStat::read)?;
    (stat.state == 'T').then_some(stat.cpu_ticks)
}

fn boot_id() -> String {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    text.trim().to_owned()
}

impl RankRecord {
    /// Creates the record for a child process that has not been reaped yet.
    pub(crate) fn for_child(
        task: &TaskId,
        pid: u32,
        descendants: DescendantTracker,
    ) -> std::io::Result<Self> {
        let stat_error = || std::io::Error::other(format!("/proc/{pid}/stat cannot be read"));
        let pid = i32::try_from(pid).map_err(|_| stat_error())?;
        let start_ticks = ProcessStat::read(pid).ok_or_else(stat_error)?.start_ticks;
        Ok(Self { task: task.clone(), pid, start_ticks, boot_id: boot_id(), descendants })
    }

    /// Writes the record atomically. No fsync is needed, because no process survives a host crash.
    pub(crate) fn write(&self, path: &Path) -> std::io::Result<()> {
        let temp_path = path.with_extension("tmp");
        fs::write(&temp_path, serde_json::to_vec(self)?)?;
        fs::rename(temp_path, path)
    }

    /// Returns the IDs of this rank's running processes.
    fn live_pids(&self) -> Vec<i32> {
        if self.boot_id != boot_id() {
            return Vec::new();
        }

        let group_leader = ProcessStat::read(self.pid);
        let leader_matches =
            group_leader.as_ref().is_some_and(|p| p.start_ticks == self.start_ticks);
        let is_pid_reused = group_leader.is_some() && !leader_matches;
        let belongs_to_rank = |(pid, stat): &(i32, ProcessStat)| {
            let is_in_group = stat.group == self.pid
                && (leader_matches || (!is_pid_reused && self.has_rank_environment(*pid)));
            is_in_group || self.descendants.contains(*pid, stat)
        };
        processes().filter(belongs_to_rank).map(|(pid, _)| pid).collect()
    }

    /// Returns whether a process inherited the rank's environment.
    fn has_rank_environment(&self, pid: i32) -> bool {
        let task = &self.task;
        [
            ("COHORT_JOB", task.workload.to_string()),
            ("COHORT_GENERATION", task.generation.0.to_string()),
            ("RANK", task.rank.0.to_string()),
        ]
        .into_iter()
        .all(|(name, value)| read_env_var(pid, name) == Some(value))
    }

    fn kill(&self) {
        let processes = self.live_pids();
        if processes.contains(&self.pid) {
            // The rank is still running, so its process group ID cannot have been reused.
            log_kill_error(killpg(Pid::from_raw(self.pid), Signal::SIGKILL), self.pid);
        }
        for pid in processes {
            log_kill_error(kill(Pid::from_raw(pid), Signal::SIGKILL), pid);
        }
    }
}

fn log_kill_error(result: nix::Result<()>, pid: i32) {
    match result {
        Ok(()) | Err(Errno::ESRCH) => {}
        Err(errno) => warn!(pid, %errno, "cannot kill a process of a previous worker"),
    }
}

/// Returns the IDs of the running processes in a process group.
pub(crate) fn process_group_members(group: u32) -> Vec<i32> {
    let is_member = |stat: &ProcessStat| u32::try_from(stat.group) == Ok(group);
    processes().filter(|(_, stat)| is_member(stat)).map(|(pid, _)| pid).collect()
}

fn read_record(path: &Path) -> Option<RankRecord> {
    let length = fs::metadata(path).ok()?.len();
    let bytes = (length <= MAX_RECORD_BYTES).then(|| fs::read(path).ok()).flatten()?;
    serde_json::from_slice::<RankRecord>(&bytes).ok().filter(|record| record.pid > 1)
}

/// Kills the processes left by a previous run, blocks until they exit, and deletes their records.
/// Must be called with the folder locked, before any task starts.
pub(crate) fn kill_stray_processes(folder: &WorkerFolder) -> Result<(), WorkerError> {
    let records_dir = folder.ranks_dir();
    let read_error = |source| WorkerError::io("read folder", &records_dir, source);
    let mut records = Vec::new();
    for entry in fs::read_dir(&records_dir).map_err(read_error)? {
        let path = entry.map_err(read_error)?.path();
        match read_record(&path) {
            Some(record) => records.push((path, record)),
            None => {
                // The record is incomplete, so its rank never received an assignment.
                warn!(file = %path.display(), "deleted a file that is not the record of a rank");
                remove_record(&path)?;
            }
        }
    }

    for (_, record) in &records {
        let processes = record.live_pids();
        if !processes.is_empty() {
            info!(task = %record.task, ?processes, "killing processes of a previous worker");
        }
    }

    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        records.iter().for_each(|(_, record)| record.kill());
        let survivors: Vec<String> = records
            .iter()
            .flat_map(|(_, record)| {
                record.live_pids().into_iter().map(|pid| format!("{} (pid {pid})", record.task))
            })
            .collect();
        if survivors.is_empty() {
            break;
        }

        if Instant::now() >= deadline {
            return Err(WorkerError::StrayProcesses {
                seconds: EXIT_TIMEOUT.as_secs(),
                processes: survivors.join(", "),
            });
        }
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }

    records.iter().try_for_each(|(path, _)| remove_record(path))
}

fn remove_record(path: &Path) -> Result<(), WorkerError> {
    fs::remove_file(path).map_err(|source| WorkerError::io("remove", path, source))
}
