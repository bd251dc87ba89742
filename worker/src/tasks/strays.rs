//! Kills processes that a former run of this worker has left behind.
//!
//! Every running rank has a record on disk: its task, its process id, the start time of the
//! process, and the boot in which it was started. A rank gets its assignment only after its record
//! is written, so no rank computes without one. A process is killed only if it certainly belongs to
//! this worker: if both its id and its start time match, or, when the rank has ended and only its
//! children remain, if they are in its process group and have its environment. Descendants outside
//! the group are recognised as `descendants.rs` describes.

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
use crate::host::folder::Folder;
use crate::host::procfs::{Stat, processes, variable};
use crate::tasks::descendants::Descendants;

/// How long to wait for the end of a killed process, which may be in a system call that hangs.
const GONE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to look: the kernel reports only the end of a process's own children.
const GONE_POLL: Duration = Duration::from_millis(10);
/// Largest record.
const RECORD_BYTES_MAX: u64 = 16 << 10;

/// The record of a running rank.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RankRecord {
    task: TaskId,
    /// The id of the process, and of its process group.
    pid: i32,
    start_ticks: u64,
    boot_id: String,
    /// Earlier releases did not record them.
    #[serde(default)]
    descendants: Descendants,
}

/// Whether a process is stopped by a signal or a debugger, so that it cannot do anything.
pub(crate) fn is_stopped(pid: u32) -> bool {
    let stat = i32::try_from(pid).ok().and_then(Stat::of);
    stat.is_some_and(|stat| matches!(stat.state, 'T' | 't'))
}

/// The processor time that a process has used, in clock ticks, if it is stopped by a signal. `None` if a
/// debugger has stopped it: somebody is working with it.
pub(crate) fn stopped_by_signal(pid: u32) -> Option<u64> {
    let stat = i32::try_from(pid).ok().and_then(Stat::of)?;
    (stat.state == 'T').then_some(stat.ticks)
}

fn boot_id() -> String {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    text.trim().to_owned()
}

impl RankRecord {
    /// The record of a child process that has not been waited for.
    pub(crate) fn of(task: &TaskId, pid: u32, descendants: Descendants) -> std::io::Result<Self> {
        let missing = || std::io::Error::other(format!("/proc/{pid}/stat cannot be read"));
        let pid = i32::try_from(pid).map_err(|_| missing())?;
        let start_ticks = Stat::of(pid).ok_or_else(missing)?.start_ticks;
        Ok(Self { task: task.clone(), pid, start_ticks, boot_id: boot_id(), descendants })
    }

    /// Writes it whole or not at all. It need not reach the disk, because no process outlives a crash of its host.
    pub(crate) fn write(&self, path: &Path) -> std::io::Result<()> {
        let draft = path.with_extension("tmp");
        fs::write(&draft, serde_json::to_vec(self)?)?;
        fs::rename(draft, path)
    }

    /// The processes of this rank that have not ended.
    fn processes(&self) -> Vec<i32> {
        if self.boot_id != boot_id() {
            return Vec::new();
        }
        let leader = Stat::of(self.pid);
        let leader_is_ours = leader.as_ref().is_some_and(|p| p.start_ticks == self.start_ticks);
        let reused = leader.is_some() && !leader_is_ours;
        let is_ours = |(pid, stat): &(i32, Stat)| {
            let is_in_group = stat.group == self.pid
                && (leader_is_ours || (!reused && self.has_environment(*pid)));
            is_in_group || self.descendants.contains(*pid, stat)
        };
        processes().filter(is_ours).map(|(pid, _)| pid).collect()
    }

    /// Whether a process has inherited the rank's environment.
    fn has_environment(&self, pid: i32) -> bool {
        let task = &self.task;
        [
            ("COHORT_JOB", task.workload.to_string()),
            ("COHORT_GENERATION", task.generation.0.to_string()),
            ("RANK", task.rank.0.to_string()),
        ]
        .into_iter()
        .all(|(name, value)| variable(pid, name) == Some(value))
    }

    fn kill(&self) {
        let processes = self.processes();
        if processes.contains(&self.pid) {
            // The rank itself still runs, so the group is certainly its own.
            ignore_gone(killpg(Pid::from_raw(self.pid), Signal::SIGKILL), self.pid);
        }
        for pid in processes {
            ignore_gone(kill(Pid::from_raw(pid), Signal::SIGKILL), pid);
        }
    }
}

fn ignore_gone(result: nix::Result<()>, pid: i32) {
    match result {
        Ok(()) | Err(Errno::ESRCH) => {}
        Err(errno) => warn!(pid, %errno, "cannot kill a process of a former worker"),
    }
}

/// The processes of a process group that have not ended.
pub(crate) fn members(group: u32) -> Vec<i32> {
    let is_member = |stat: &Stat| u32::try_from(stat.group) == Ok(group);
    processes().filter(|(_, stat)| is_member(stat)).map(|(pid, _)| pid).collect()
}

fn read_record(path: &Path) -> Option<RankRecord> {
    let length = fs::metadata(path).ok()?.len();
    let bytes = (length <= RECORD_BYTES_MAX).then(|| fs::read(path).ok()).flatten()?;
    serde_json::from_slice::<RankRecord>(&bytes).ok().filter(|record| record.pid > 1)
}

/// Kills what a former run has left behind, waits for its end and deletes its records. Blocks. Must
/// be called with the folder locked, before anything is started.
pub(crate) fn clear(folder: &Folder) -> Result<(), WorkerError> {
    let ranks = folder.ranks();
    let failed = |source| WorkerError::io("read folder", &ranks, source);
    let mut records = Vec::new();
    for entry in fs::read_dir(&ranks).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        match read_record(&path) {
            Some(record) => records.push((path, record)),
            None => {
                // An incomplete record, of a rank that never got its assignment.
                warn!(file = %path.display(), "deleted a file that is not the record of a rank");
                remove(&path)?;
            }
        }
    }
    for (_, record) in &records {
        let processes = record.processes();
        if !processes.is_empty() {
            info!(task = %record.task, ?processes, "killing processes of a former worker");
        }
    }
    let deadline = Instant::now() + GONE_TIMEOUT;
    loop {
        records.iter().for_each(|(_, record)| record.kill());
        let left: Vec<String> = records
            .iter()
            .flat_map(|(_, record)| {
                record.processes().into_iter().map(|pid| format!("{} (pid {pid})", record.task))
            })
            .collect();
        if left.is_empty() {
            break;
        }
        if Instant::now() >= deadline {
            return Err(WorkerError::Strays {
                seconds: GONE_TIMEOUT.as_secs(),
                processes: left.join(", "),
            });
        }
        std::thread::sleep(GONE_POLL);
    }
    records.iter().try_for_each(|(path, _)| remove(path))
}

fn remove(path: &Path) -> Result<(), WorkerError> {
    fs::remove_file(path).map_err(|source| WorkerError::io("remove", path, source))
}
