//! Control groups: the limits of this process, and a group for each task that has limits.
//!
//! A worker creates groups only below a group that it may manage: one that systemd has delegated to
//! its service (`Delegate=yes`), or the root group, which a container often has. It may have the
//! right to write to other groups, but another program manages them. Memory and CPU are checked
//! separately, because with version 1 of control groups they can be in different groups.
//!
//! The limits are set before the task is started. The thread that starts the process then moves it
//! into the group, together with the processes that it has started by then.

mod fence;
mod filter;
mod own;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use api::TaskId;
use api::resources::GrantedResources;
use api::units::ByteSize;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tracing::warn;

pub(crate) use self::fence::{Fence, processes_max};
use self::own::{Controller, Group, OWN_LEAF, Own};
pub(crate) use self::own::{memory_left, memory_limit};
use crate::tasks::strays::members;

/// Period in which the kernel counts CPU time, in microseconds. This is its default.
const PERIOD_US: f64 = 100_000.0;
/// The kernel's smallest quota of CPU time per period.
const QUOTA_US_MIN: f64 = 1_000.0;
/// Time for killed processes to leave their group. It takes longer only if they hang in the kernel.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(2);
const REMOVE_POLL: Duration = Duration::from_millis(5);
/// How often a new task is searched for processes that are not in its group yet.
const LOOKS_MAX: u32 = 1_000;

/// The control groups of one worker's tasks.
pub(crate) struct ControlGroups {
    /// First part of the names of this worker's groups.
    prefix: String,
    /// Set when the first task with limits is started.
    found: OnceLock<Found>,
}

struct Found {
    memory: Option<Group>,
    cpu: Option<Group>,
}

impl ControlGroups {
    /// Removes the groups of a former worker with the same `mark`. Workers on one host have
    /// different marks.
    pub(crate) fn open(mark: &str) -> Self {
        let prefix = format!("cohort-{mark}-");
        let given = |controller| Some(Own::find(Path::new("/"), controller)?.given()?.folder);
        for folder in [given(Controller::Memory), given(Controller::Cpu), fence::parent()]
            .into_iter()
            .flatten()
        {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                if entry.file_name().to_string_lossy().starts_with(&prefix) {
                    remove(&entry.path());
                }
            }
        }
        Self { prefix, found: OnceLock::new() }
    }

    /// For tests: no groups can be created.
    #[cfg(test)]
    pub(crate) fn none() -> Self {
        Self { prefix: String::new(), found: Found { memory: None, cpu: None }.into() }
    }

    /// Call this before a process enters a fence. On a host with only version 2, the first task with limits moves all processes
    /// of the worker's group, and would take one out of the fence that it has just entered.
    fn settle(&self) {
        let given = |controller| Own::find(Path::new("/"), controller).and_then(Own::given);
        let mut groups = [Controller::Memory, Controller::Cpu].into_iter().filter_map(given);
        if self.found.get().is_none() && groups.any(|group| group.is_unified) {
            self.found();
        }
    }

    fn found(&self) -> &Found {
        self.found.get_or_init(|| {
            let find = |controller| {
                let group = Own::find(Path::new("/"), controller).and_then(Own::given)?;
                let enabled =
                    if group.is_unified { enable(&group.folder, controller) } else { Ok(()) };
                let explain = |error| {
                    let (group, controller) = (group.folder.display(), controller.name());
                    warn!(%group, controller, %error, "cannot create control groups");
                };
                enabled.map_err(explain).ok().map(|()| group)
            };
            let found = Found { memory: find(Controller::Memory), cpu: find(Controller::Cpu) };
            let hint = "set Delegate=yes in the systemd service of the worker";
            if found.memory.is_none() {
                warn!(hint, "no control group limits the memory of tasks: the worker checks it");
            }
            if found.cpu.is_none() {
                warn!(hint, "the CPU time of tasks is not limited: there is no control group");
            }
            found
        })
    }

    /// Creates the group of a task and sets its limits. A task without limits gets no group.
    pub(crate) fn create(
        &self,
        task: &TaskId,
        granted: &GrantedResources,
    ) -> io::Result<TaskGroup> {
        let mut group = TaskGroup::default();
        if granted.memory.is_some() || granted.cpus.is_some() {
            let name =
                format!("{}{}.{}.{}", self.prefix, task.workload, task.generation, task.rank);
            group.limit(self.found(), &name, granted).inspect_err(|_| group.remove())?;
        }
        Ok(group)
    }
}

/// Allows the groups below `folder` to have limits.
fn enable(folder: &Path, controller: Controller) -> io::Result<()> {
    // Only the host's root group lacks this file, and only that may keep its processes. Any other refuses `+memory` then. It
    // accepts `+cpu`, but becomes "threaded", and no process can enter the groups below it any more.
    if folder.join("cgroup.type").exists() {
        let leaf = folder.join(OWN_LEAF);
        // They may start others meanwhile.
        for _ in 0..LOOKS_MAX {
            let inside = processes(folder);
            if inside.is_empty() {
                break;
            }
            fs::create_dir_all(&leaf)?;
            inside.into_iter().try_for_each(|pid| enter(&leaf, pid))?;
        }
    }
    fs::write(folder.join("cgroup.subtree_control"), format!("+{}", controller.name()))
}

fn limit_memory(group: &Group, limit: ByteSize) -> io::Result<()> {
    let bytes = limit.0.to_string();
    // A task that swaps would only become slow, so it gets no swap. If the kernel kills one
    // process, it kills all.
    let files: &[(&str, &str)] = match group.is_unified {
        true => &[("memory.max", &bytes), ("memory.swap.max", "0"), ("memory.oom.group", "1")],
        false => &[("memory.limit_in_bytes", &bytes), ("memory.memsw.limit_in_bytes", &bytes)],
    };
    // Some kernels have only the first file.
    let is_there = |(file, _): &&(&str, &str)| group.folder.join(file).exists();
    let (first, others) = (&files[..1], &files[1..]);
    first
        .iter()
        .chain(others.iter().filter(is_there))
        .try_for_each(|(file, text)| write(&group.folder, file, text))
}

fn limit_cpus(group: &Group, cpus: f64) -> io::Result<()> {
    let quota = (cpus * PERIOD_US).round().max(QUOTA_US_MIN);
    match group.is_unified {
        true => write(&group.folder, "cpu.max", &format!("{quota} {PERIOD_US}")),
        false => write(&group.folder, "cpu.cfs_quota_us", &quota.to_string()),
    }
}

fn write(folder: &Path, file: &str, text: &str) -> io::Result<()> {
    let path = folder.join(file);
    fs::write(&path, text).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot write {text} to {}: {error}", path.display()))
    })
}

/// The groups of a task: none, one for everything, or one each for memory and CPU.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskGroup {
    folders: Vec<PathBuf>,
    memory: Option<(Group, ByteSize)>,
    /// The memory limit that the worker must check, because there is no control group for it.
    pub(crate) watched: Option<ByteSize>,
    /// That of its project.
    fence: Option<Arc<Fence>>,
}

impl TaskGroup {
    /// Lets its processes start in a fence. That must still hold after they have moved to its own group.
    pub(crate) fn fence_in(&mut self, fence: Arc<Fence>) -> io::Result<()> {
        let mut unified = self.folders.iter().filter(|it| it.join("cgroup.controllers").exists());
        unified.try_for_each(|folder| fence.extend_to(folder))?;
        self.fence = Some(fence);
        Ok(())
    }

    /// Only the fence, for a process that outlives the task.
    pub(crate) fn without_limits(&self) -> Self {
        Self { fence: self.fence.clone(), ..Self::default() }
    }

    /// Call this before the command is started.
    pub(crate) fn enclose(&self, command: &mut Command) -> io::Result<()> {
        self.fence.as_ref().map_or(Ok(()), |fence| fence.enclose(command))
    }

    fn limit(&mut self, found: &Found, name: &str, granted: &GrantedResources) -> io::Result<()> {
        match (granted.memory, &found.memory) {
            (Some(limit), Some(parent)) => {
                let own = self.add(parent, name)?;
                limit_memory(&own, limit)?;
                self.memory = Some((own, limit));
            }
            (limit, _) => self.watched = limit,
        }
        if let Some((cpus, parent)) = granted.cpus.zip(found.cpu.as_ref()) {
            limit_cpus(&self.add(parent, name)?, cpus)?;
        }
        Ok(())
    }

    fn add(&mut self, parent: &Group, name: &str) -> io::Result<Group> {
        let folder = parent.folder.join(name);
        if !self.folders.contains(&folder) {
            fs::create_dir(&folder).map_err(|error| {
                let text = format!("cannot create control group {}: {error}", folder.display());
                io::Error::new(error.kind(), text)
            })?;
            self.folders.push(folder.clone());
        }
        Ok(Group { folder, is_unified: parent.is_unified })
    }

    /// Moves a process that has just been started into the group, with the processes that it has
    /// started.
    pub(crate) fn admit(&self, pid: u32) -> io::Result<()> {
        for folder in &self.folders {
            // Processes in the group start others only in the group, so soon none is left outside.
            for _ in 0..LOOKS_MAX {
                let inside = processes(folder);
                let outside: Vec<i32> =
                    members(pid).into_iter().filter(|pid| !inside.contains(pid)).collect();
                if outside.is_empty() {
                    break;
                }
                outside.into_iter().try_for_each(|pid| enter(folder, pid))?;
            }
        }
        Ok(())
    }

    /// The limit of memory and the bytes in use, if a control group limits it.
    pub(crate) fn memory_used(&self) -> Option<(ByteSize, u64)> {
        self.memory.as_ref().map(|(group, limit)| (*limit, own::used(&group.folder)))
    }

    /// The limit, if the kernel has killed a process of this group because of it.
    pub(crate) fn out_of_memory(&self) -> Option<ByteSize> {
        let (group, limit) = self.memory.as_ref()?;
        let read = |file| fs::read_to_string(group.folder.join(file)).unwrap_or_default();
        let count = |text: &str, key: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
            value.and_then(|value| value.trim().parse::<u64>().ok()).unwrap_or(0)
        };
        // The kernel also kills processes when the host has no memory left, so the limit must have
        // been reached.
        let (killed, reached) = match group.is_unified {
            true => {
                let events = read("memory.events");
                (count(&events, "oom_kill"), count(&events, "oom"))
            }
            false => {
                // If the kernel also counts swap, that limit is reached first.
                let reached = ["memory.failcnt", "memory.memsw.failcnt"]
                    .map(|file| read(file).trim().parse::<u64>().unwrap_or(0));
                (count(&read("memory.oom_control"), "oom_kill"), reached.into_iter().sum())
            }
        };
        (killed > 0 && reached > 0).then_some(*limit)
    }

    /// Kills all processes in the group and deletes it. Blocks.
    pub(crate) fn remove(&self) {
        self.folders.iter().for_each(|folder| remove(folder));
    }
}

fn processes(group: &Path) -> BTreeSet<i32> {
    let text = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    // 0 is a process of another namespace. Written to a group, it would mean the worker itself.
    text.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0).collect()
}

fn enter(group: &Path, pid: i32) -> io::Result<()> {
    match write(group, "cgroup.procs", &pid.to_string()) {
        // The process has ended.
        Err(_) if kill(Pid::from_raw(pid), None) == Err(Errno::ESRCH) => Ok(()),
        other => other,
    }
}

fn remove(group: &Path) {
    let deadline = Instant::now() + REMOVE_TIMEOUT;
    loop {
        for pid in processes(group).into_iter().filter(|pid| *pid > 1) {
            // It may have ended by itself.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        match fs::remove_dir(group) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) if Instant::now() >= deadline => {
                // The worker tries again at its next start.
                return warn!(group = %group.display(), %error, "cannot delete a control group");
            }
            Err(_) => std::thread::sleep(REMOVE_POLL),
            Ok(()) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use api::{Generation, Rank};

    use super::*;

    #[test]
    fn a_group_of_version_2_is_emptied_before_it_gets_a_controller() {
        let name = format!("cohort-test-{}", std::process::id());
        let folder = fence::parent().map(|parent| parent.join(name));
        let Some(folder) = folder.filter(|folder| fs::create_dir(folder).is_ok()) else {
            return eprintln!("SKIPPED: no control groups of version 2 can be created here");
        };
        let mut child = Command::new("sleep").arg("600").spawn().expect("starts");
        let pid = child.id().cast_signed();
        enter(&folder, pid).expect("enters");
        // The host may not offer it.
        let _ = enable(&folder, Controller::Cpu);
        let (moved, kind) =
            (processes(&folder.join(OWN_LEAF)), fs::read_to_string(folder.join("cgroup.type")));
        remove(&folder.join(OWN_LEAF));
        remove(&folder);
        assert!(!child.wait().expect("a child").success());
        assert_eq!((moved, kind.expect("a type").trim()), ([pid].into(), "domain"));
    }

    #[test]
    fn a_limited_task_is_in_its_group_with_what_it_starts_until_both_are_removed() {
        let groups = ControlGroups::open("cpu-test");
        let Some(parent) = groups.found().cpu.clone() else {
            return eprintln!("SKIPPED: no control groups can be created here");
        };
        let workload = "limited".parse().expect("a name");
        let task = TaskId { workload, generation: Generation(2), rank: Rank(1) };
        let granted = GrantedResources { cpus: Some(0.5), ..GrantedResources::default() };
        let group = groups.create(&task, &granted).expect("creates");
        let folder = parent.folder.join("cohort-cpu-test-limited.g2.r1");
        let file = if parent.is_unified { "cpu.max" } else { "cpu.cfs_quota_us" };
        let quota = fs::read_to_string(folder.join(file)).expect("is there");
        assert!(quota.starts_with("50000"), "{quota}");

        use std::os::unix::process::CommandExt;
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 600 & sleep 600"]).process_group(0);
        let mut child = command.spawn().expect("starts");
        while members(child.id()).len() < 3 {
            std::thread::yield_now();
        }
        group.admit(child.id()).expect("enters");
        assert_eq!(processes(&folder), members(child.id()).into_iter().collect());
        // Like the restart of a worker that was killed.
        drop(ControlGroups::open("cpu-test"));
        assert!(!child.wait().expect("a child").success() && !folder.exists());
    }
}
