//! Reads this process's cgroup limits, and creates a cgroup for each task that has limits.
//!
//! A worker creates groups only under one that it may manage: a group that systemd delegated to its
//! service (`Delegate=yes`), the root group, which a container often has, or a group that it was
//! told is its own ([`container`]). Other groups may be writable, but another process manages them.
//! Memory and CPU are checked separately, because cgroup v1 can put them in different groups.
//!
//! Limits are set before the task starts. The spawning thread then moves the process, and any
//! children it already has, into the group.

mod container;
mod current;
mod filter;
mod project;
mod remedy;
mod systemd;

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

pub(crate) use self::container::claim_container_cgroup;
use self::current::{Cgroup, Controller, CurrentCgroup, WORKER_LEAF_GROUP};
pub(crate) use self::current::{available_memory, memory_limit};
pub(crate) use self::project::{ProjectGroup, max_processes};
pub(crate) use self::remedy::{Launcher, remedy};
use crate::tasks::strays::process_group_members;

/// The period over which the kernel accounts CPU time, in microseconds. The value is the kernel's
/// default.
const PERIOD_US: f64 = 100_000.0;
/// The kernel's smallest quota of CPU time per period.
const MIN_QUOTA_US: f64 = 1_000.0;
/// How long to wait for killed processes to leave their group. Only a process that hangs in the
/// kernel takes longer.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(2);
const REMOVE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum number of scans for processes that still have to be moved into a group.
const MAX_MOVE_ROUNDS: u32 = 1_000;

/// The control groups of one worker's tasks.
pub(crate) struct ControlGroups {
    /// First part of the names of this worker's groups.
    prefix: String,
    /// The memory limit of the worker's own container, which all its tasks share.
    container_memory_limit: Option<ByteSize>,
    /// Set when the first task with limits is started.
    parents: OnceLock<ParentGroups>,
}

struct ParentGroups {
    memory: Option<Cgroup>,
    cpu: Option<Cgroup>,
}

impl ControlGroups {
    /// Removes any groups left by a previous worker with the same `worker_tag`. Each worker on a
    /// host has its own tag.
    pub(crate) fn open(worker_tag: &str) -> Self {
        let prefix = format!("cohort-{worker_tag}-");
        let delegated_group = |controller| {
            Some(CurrentCgroup::find(Path::new("/"), controller)?.into_delegated()?.folder)
        };
        for folder in [
            delegated_group(Controller::Memory),
            delegated_group(Controller::Cpu),
            project::parent_dir(),
        ]
        .into_iter()
        .flatten()
        {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                if entry.file_name().to_string_lossy().starts_with(&prefix) {
                    remove_group(&entry.path());
                }
            }
        }

        let container_memory_limit =
            memory_limit(Path::new("/")).filter(|_| container::owns_cgroup());
        Self { prefix, container_memory_limit, parents: OnceLock::new() }
    }

    /// Creates and removes a group for memory and one for CPU time. It enables no controller,
    /// because that moves the worker, which only a task with limits should cause.
    pub(crate) fn check_support(&self) -> io::Result<()> {
        for controller in [Controller::Memory, Controller::Cpu] {
            let current = CurrentCgroup::find(Path::new("/"), controller);
            let parent = current.and_then(CurrentCgroup::into_delegated);
            let Some(parent) = parent.filter(|parent| parent.has_controller(controller)) else {
                let name = controller.name();
                return Err(io::Error::other(format!("the controller `{name}` is not delegated")));
            };

            let probe = parent.folder.join(format!("{}probe", self.prefix));
            fs::create_dir(&probe).and_then(|()| fs::remove_dir(&probe))?;
        }
        Ok(())
    }

    /// Returns an instance that cannot create groups.
    #[cfg(test)]
    pub(crate) fn none() -> Self {
        let parents = ParentGroups { memory: None, cpu: None }.into();
        Self { prefix: String::new(), container_memory_limit: None, parents }
    }

    /// Sets up the parent groups on a cgroup v2 host. Call this before a process enters a project's
    /// group. The setup moves all processes out of the worker's group, so it could otherwise undo
    /// that process's move.
    fn ensure_initialized(&self) {
        let delegated_group = |controller| {
            CurrentCgroup::find(Path::new("/"), controller).and_then(CurrentCgroup::into_delegated)
        };
        let mut groups =
            [Controller::Memory, Controller::Cpu].into_iter().filter_map(delegated_group);
        if self.parents.get().is_none() && groups.any(|group| group.is_unified) {
            self.parents();
        }
    }

    fn parents(&self) -> &ParentGroups {
        self.parents.get_or_init(|| {
            let find = |controller| {
                let group = CurrentCgroup::find(Path::new("/"), controller)
                    .and_then(CurrentCgroup::into_delegated)?;
                let enable_result = if group.is_unified {
                    enable_controller(&group.folder, controller)
                } else {
                    Ok(())
                };
                let log_error = |error| {
                    let group = group.folder.display();
                    let controller = controller.name();
                    warn!(%group, controller, %error, "cannot create control groups");
                };
                enable_result.map_err(log_error).ok().map(|()| group)
            };
            let parents =
                ParentGroups { memory: find(Controller::Memory), cpu: find(Controller::Cpu) };

            let hint = remedy();
            if parents.memory.is_none() {
                warn!(
                    risk = remedy::memory_risk(),
                    hint,
                    "no control group limits the memory of tasks: the worker monitors it instead"
                );
            }
            if parents.cpu.is_none() {
                warn!(hint, "the CPU time of tasks is not limited: there is no control group");
            }
            parents
        })
    }

    /// Creates the group of a task and sets its limits. A task without limits gets no group,
    /// unless the container has a memory limit.
    pub(crate) fn create(
        &self,
        task: &TaskId,
        resources: &GrantedResources,
    ) -> io::Result<TaskGroup> {
        container::disable_group_oom_kill();

        let mut group = TaskGroup::default();
        let name = format!("{}{}.{}.{}", self.prefix, task.workload, task.generation, task.rank);
        if resources.memory.is_some() || resources.cpus.is_some() {
            group.apply_limits(self.parents(), &name, resources).inspect_err(|_| group.remove())?;
        }

        // Without a group that counts its OOM kills, a task that exceeds the container's limit would
        // seem to be killed from outside, and be restarted forever.
        if resources.memory.is_none()
            && let Some(limit) = self.container_memory_limit
            && let Some(parent) = &self.parents().memory
        {
            let memory_group = group.create_child(parent, &name).inspect_err(|_| group.remove())?;
            group.shared_memory_limit = Some((memory_group, limit));
        }
        Ok(group)
    }
}

/// Allows the groups below `folder` to have limits.
fn enable_controller(folder: &Path, controller: Controller) -> io::Result<()> {
    // Only the host's root group, which lacks this file, may both hold processes and enable
    // controllers. Any other group must be emptied first. Otherwise it rejects `+memory`, and
    // `+cpu` turns it into a "threaded" group whose children accept no processes.
    if folder.join("cgroup.type").exists() {
        let leaf = folder.join(WORKER_LEAF_GROUP);
        // Repeat, because processes may fork during the move.
        for _ in 0..MAX_MOVE_ROUNDS {
            let member_pids = list_pids(folder);
            if member_pids.is_empty() {
                break;
            }
            fs::create_dir_all(&leaf)?;
            member_pids.into_iter().try_for_each(|pid| move_process(&leaf, pid))?;
        }
    }

    fs::write(folder.join("cgroup.subtree_control"), format!("+{}", controller.name()))
}

fn limit_memory(group: &Cgroup, limit: ByteSize) -> io::Result<()> {
    let bytes = limit.0.to_string();
    // Disable swap, which would only make the task slow. An OOM kill takes down the whole group.
    let files: &[(&str, &str)] = match group.is_unified {
        true => &[("memory.max", &bytes), ("memory.swap.max", "0"), ("memory.oom.group", "1")],
        false => &[("memory.limit_in_bytes", &bytes), ("memory.memsw.limit_in_bytes", &bytes)],
    };

    // Some kernels have only the first file.
    let file_exists = |(file, _): &&(&str, &str)| group.folder.join(file).exists();
    let required = &files[..1];
    let optional = &files[1..];
    required
        .iter()
        .chain(optional.iter().filter(file_exists))
        .try_for_each(|(file, text)| write_control_file(&group.folder, file, text))
}

fn limit_cpus(group: &Cgroup, cpus: f64) -> io::Result<()> {
    let quota = (cpus * PERIOD_US).round().max(MIN_QUOTA_US);
    if group.is_unified {
        return write_control_file(&group.folder, "cpu.max", &format!("{quota} {PERIOD_US}"));
    }

    match write_control_file(&group.folder, "cpu.cfs_quota_us", &quota.to_string()) {
        // Version 1 rejects a quota above that of an enclosing group, such as a pod's. The lower
        // quota then applies.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        result => result,
    }
}

fn write_control_file(folder: &Path, file: &str, text: &str) -> io::Result<()> {
    let path = folder.join(file);
    fs::write(&path, text).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot write {text} to {}: {error}", path.display()))
    })
}

/// The groups of a task: none, one for everything, or one each for memory and CPU.
#[derive(Clone, Debug, Default)]
pub(crate) struct TaskGroup {
    folders: Vec<PathBuf>,
    memory: Option<(Cgroup, ByteSize)>,
    /// For a task without a memory limit: its group, and the container's limit.
    shared_memory_limit: Option<(Cgroup, ByteSize)>,
    /// The memory limit that the worker enforces by polling, when no cgroup can enforce it.
    pub(crate) polled_memory_limit: Option<ByteSize>,
    /// The cgroup of the task's project.
    project_group: Option<Arc<ProjectGroup>>,
}

impl TaskGroup {
    /// Makes the task start in its project's group, and applies that group's network filter to the
    /// task's own groups too.
    pub(crate) fn set_project_group(&mut self, project_group: Arc<ProjectGroup>) -> io::Result<()> {
        let mut v2_folders =
            self.folders.iter().filter(|it| it.join("cgroup.controllers").exists());
        v2_folders.try_for_each(|folder| project_group.attach_filter(folder))?;
        self.project_group = Some(project_group);
        Ok(())
    }

    /// Returns a copy with only the project group, for a process that outlives the task.
    pub(crate) fn without_limits(&self) -> Self {
        Self { project_group: self.project_group.clone(), ..Self::default() }
    }

    /// Makes `command` start in the project group, if any. Must be called before spawning.
    pub(crate) fn confine_command(&self, command: &mut Command) -> io::Result<()> {
        self.project_group
            .as_ref()
            .map_or(Ok(()), |project_group| project_group.confine_command(command))
    }

    fn apply_limits(
        &mut self,
        parents: &ParentGroups,
        name: &str,
        resources: &GrantedResources,
    ) -> io::Result<()> {
        match (resources.memory, &parents.memory) {
            (Some(limit), Some(parent)) => {
                let memory_group = self.create_child(parent, name)?;
                limit_memory(&memory_group, limit)?;
                self.memory = Some((memory_group, limit));
            }
            (limit, _) => self.polled_memory_limit = limit,
        }

        if let Some((cpus, parent)) = resources.cpus.zip(parents.cpu.as_ref()) {
            limit_cpus(&self.create_child(parent, name)?, cpus)?;
        }
        Ok(())
    }

    fn create_child(&mut self, parent: &Cgroup, name: &str) -> io::Result<Cgroup> {
        let folder = parent.folder.join(name);
        if !self.folders.contains(&folder) {
            fs::create_dir(&folder).map_err(|error| {
                let text = format!("cannot create control group {}: {error}", folder.display());
                io::Error::new(error.kind(), text)
            })?;
            self.folders.push(folder.clone());
        }
        Ok(Cgroup { folder, is_unified: parent.is_unified })
    }

    /// Moves a newly started process and its descendants into the group.
    pub(crate) fn add_process_tree(&self, pid: u32) -> io::Result<()> {
        for folder in &self.folders {
            // Children inherit their parent's group, so this converges quickly.
            for _ in 0..MAX_MOVE_ROUNDS {
                let member_pids = list_pids(folder);
                let outside_pids: Vec<i32> = process_group_members(pid)
                    .into_iter()
                    .filter(|pid| !member_pids.contains(pid))
                    .collect();
                if outside_pids.is_empty() {
                    break;
                }
                outside_pids.into_iter().try_for_each(|pid| move_process(folder, pid))?;
            }
        }
        Ok(())
    }

    /// Returns the memory limit and the bytes in use, if a cgroup enforces the limit.
    pub(crate) fn memory_limit_and_usage(&self) -> Option<(ByteSize, u64)> {
        self.memory.as_ref().map(|(group, limit)| (*limit, current::memory_usage(&group.folder)))
    }

    /// Returns the memory limit if the kernel killed a process for exceeding it.
    pub(crate) fn oom_kill_limit(&self) -> Option<ByteSize> {
        let (group, limit) = self.memory.as_ref().or(self.shared_memory_limit.as_ref())?;
        let read = |file| fs::read_to_string(group.folder.join(file)).unwrap_or_default();
        let count = |text: &str, key: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
            value.and_then(|value| value.trim().parse::<u64>().ok()).unwrap_or(0)
        };

        // The kernel also kills processes when the host runs out of memory, so check that the limit
        // was hit.
        let (oom_kills, limit_hits) = match group.is_unified {
            true => {
                let events = read("memory.events");
                (count(&events, "oom_kill"), count(&events, "oom"))
            }
            false => {
                // With swap accounting, the combined memory and swap limit (`memsw`) is hit first.
                let limit_hits = ["memory.failcnt", "memory.memsw.failcnt"]
                    .map(|file| read(file).trim().parse::<u64>().unwrap_or(0));
                (count(&read("memory.oom_control"), "oom_kill"), limit_hits.into_iter().sum())
            }
        };

        // Hits of a pod's limit are counted in a group that the container cannot see.
        let has_hit_limit = limit_hits > 0 || self.shared_memory_limit.is_some();
        (oom_kills > 0 && has_hit_limit).then_some(*limit)
    }

    /// Kills all processes in the group and deletes it. Blocks.
    pub(crate) fn remove(&self) {
        self.folders.iter().for_each(|folder| remove_group(folder));
    }
}

fn list_pids(group: &Path) -> BTreeSet<i32> {
    let text = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    // Processes in other PID namespaces are listed as 0, which would mean the worker itself if
    // written back.
    text.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0).collect()
}

fn move_process(group: &Path, pid: i32) -> io::Result<()> {
    match write_control_file(group, "cgroup.procs", &pid.to_string()) {
        // The process has exited.
        Err(_) if kill(Pid::from_raw(pid), None) == Err(Errno::ESRCH) => Ok(()),
        other => other,
    }
}

fn remove_group(group: &Path) {
    let deadline = Instant::now() + REMOVE_TIMEOUT;
    loop {
        for pid in list_pids(group).into_iter().filter(|pid| *pid > 1) {
            // The process may have exited already.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        match fs::remove_dir(group) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return,
            Err(error) if Instant::now() >= deadline => {
                // The worker tries again at its next start.
                return warn!(group = %group.display(), %error, "cannot delete a control group");
            }
            Err(_) => std::thread::sleep(REMOVE_POLL_INTERVAL),
            Ok(()) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use api::{Generation, Rank};

    use super::*;

    #[test]
    fn v2_group_is_emptied_before_enabling_controller() {
        let name = format!("cohort-test-{}", std::process::id());
        let folder = project::parent_dir().map(|parent| parent.join(name));
        let Some(folder) = folder.filter(|folder| fs::create_dir(folder).is_ok()) else {
            return eprintln!("SKIPPED: no control groups of version 2 can be created here");
        };

        let mut child = Command::new("sleep").arg("600").spawn().expect("starts");
        let pid = child.id().cast_signed();
        move_process(&folder, pid).expect("enters");

        // The host may not offer the CPU controller.
        let _ = enable_controller(&folder, Controller::Cpu);
        let moved_pids = list_pids(&folder.join(WORKER_LEAF_GROUP));
        let kind = fs::read_to_string(folder.join("cgroup.type"));
        remove_group(&folder.join(WORKER_LEAF_GROUP));
        remove_group(&folder);

        assert!(!child.wait().expect("a child").success());
        assert_eq!((moved_pids, kind.expect("a type").trim()), ([pid].into(), "domain"));
    }

    #[test]
    fn cpu_limit_may_exceed_that_of_the_enclosing_group() {
        let groups = ControlGroups::open("quota-test");
        let Some(parent) = groups.parents().cpu.clone() else {
            return eprintln!("SKIPPED: no control groups can be created here");
        };

        let mut created = TaskGroup::default();
        let pod = created.create_child(&parent, "cohort-quota-test-pod").expect("creates");
        if pod.is_unified {
            enable_controller(&pod.folder, Controller::Cpu).expect("enabled");
        }
        let task = created.create_child(&pod, "task").expect("creates");
        let result = limit_cpus(&pod, 0.5).and_then(|()| limit_cpus(&task, 1.0));
        remove_group(&task.folder);
        remove_group(&pod.folder);

        result.expect("the pod's lower limit applies");
    }

    #[test]
    fn task_that_exceeds_the_containers_limit_is_out_of_memory() {
        use std::os::unix::process::CommandExt;

        let Some(parent) = ControlGroups::open("pod-test").parents().memory.clone() else {
            return eprintln!("SKIPPED: no control groups can be created here");
        };
        let limit = ByteSize(32 << 20);
        let pod = TaskGroup::default().create_child(&parent, "cohort-pod-test-a").expect("creates");
        limit_memory(&pod, limit).expect("limited");
        if pod.is_unified {
            enable_controller(&pod.folder, Controller::Memory).expect("enabled");
        }

        let parents = ParentGroups { memory: Some(pod.clone()), cpu: None }.into();
        let groups =
            ControlGroups { container_memory_limit: Some(limit), parents, ..ControlGroups::none() };
        let [hog, bystander] = ["hog", "bystander"].map(|name| {
            let workload = name.parse().expect("a name");
            let task = TaskId { workload, generation: Generation(1), rank: Rank(0) };
            groups.create(&task, &GrantedResources::default()).expect("creates")
        });

        // The program waits for the end of its input, until it is in the group.
        let mut command = Command::new("sh");
        command.args(["-c", "read line; head -c 96M /dev/zero | tail -c 96M >/dev/null"]);
        command.stdin(std::process::Stdio::piped()).process_group(0);
        let mut child = command.spawn().expect("starts");
        hog.add_process_tree(child.id()).expect("enters");
        child.wait().expect("a child");

        let exceeded_limits = [hog.oom_kill_limit(), bystander.oom_kill_limit()];
        hog.remove();
        bystander.remove();
        remove_group(&pod.folder);
        assert_eq!(exceeded_limits, [Some(limit), None]);
    }

    #[test]
    fn task_and_children_stay_in_group_until_removed() {
        let groups = ControlGroups::open("cpu-test");
        let Some(parent) = groups.parents().cpu.clone() else {
            return eprintln!("SKIPPED: no control groups can be created here");
        };

        let workload = "limited".parse().expect("a name");
        let task = TaskId { workload, generation: Generation(2), rank: Rank(1) };
        let resources = GrantedResources { cpus: Some(0.5), ..GrantedResources::default() };
        let group = groups.create(&task, &resources).expect("creates");
        let folder = parent.folder.join("cohort-cpu-test-limited.g2.r1");
        let file = if parent.is_unified { "cpu.max" } else { "cpu.cfs_quota_us" };
        let quota = fs::read_to_string(folder.join(file)).expect("is there");
        assert!(quota.starts_with("50000"), "{quota}");

        use std::os::unix::process::CommandExt;
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 600 & sleep 600"]).process_group(0);
        let mut child = command.spawn().expect("starts");
        while process_group_members(child.id()).len() < 3 {
            std::thread::yield_now();
        }

        group.add_process_tree(child.id()).expect("enters");
        assert_eq!(list_pids(&folder), process_group_members(child.id()).into_iter().collect());

        // Simulate the restart of a killed worker.
        drop(ControlGroups::open("cpu-test"));
        assert!(!child.wait().expect("a child").success() && !folder.exists());
    }
}
