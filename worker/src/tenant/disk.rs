//! Enforces each project's disk quota on a worker, with `--strict`.
//!
//! Few file systems have quotas enabled, so the worker polls the free space, which is cheap. It
//! counts files only once enough space has been consumed that a project could be over its limit.
//! For such a project, it first deletes the folders of finished commands. If that is not enough, it
//! kills the project's tasks and deletes its caches.
//!
//! Users' files are never deleted. If they alone exceed the limit, new tasks are rejected, except
//! those that can only list and delete files.

pub(super) mod cleaning;
mod count;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use api::display::format_bytes;
use api::protocol::tenant::WORKER_LABEL;
use api::units::ByteSize;
use api::{Name, lock};
use tokio::sync::watch;
use tracing::warn;

use self::cleaning::{create_reserve_files, delete_caches};
use self::count::{DiskSpace, ProjectUsage, count_usage};
use crate::exec::container::force_remove_dir;
use crate::tasks::process::ProcessGroup;
use crate::tasks::run_folder::RunFolders;

/// The write speed of a fast disk. The poll interval is the time needed to fill a project's
/// headroom at this speed.
const MAX_WRITE_BYTES_PER_MS: u64 = 4 << 20;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Space freed by one project can mask another's growth, so all files are recounted at this
/// interval.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(60);
/// A disk is nearly full when its free space is below both this and 5% of its size.
const MIN_FREE_BYTES_CAP: u64 = 1 << 30;

/// Tracks and limits the projects' disk usage on one worker.
pub(super) struct DiskQuotas {
    folders: Arc<RunFolders>,
    configured_limit: Option<ByteSize>,
    state: Mutex<QuotaState>,
    /// Held while files are counted and deleted.
    enforce_lock: Mutex<()>,
}

#[derive(Default)]
struct QuotaState {
    tasks: Vec<Arc<TrackedTask>>,
    is_monitor_running: bool,
    /// The projects whose usage is being reduced, keyed by folder. Their new tasks wait.
    over_limit: BTreeMap<PathBuf, QuotaViolation>,
    /// The projects that are still over their limit after cleanup, with the error for their new
    /// tasks.
    rejected_projects: BTreeMap<PathBuf, String>,
    /// Each project's usage at the last count.
    used_bytes: BTreeMap<PathBuf, u64>,
    /// When the last count finished, and how long it took.
    last_count: Option<(Instant, Duration)>,
    /// The free space at the last poll.
    free_bytes: u64,
    /// The sum of all decreases in free space since the last count.
    consumed_bytes: u64,
}

/// A running task.
struct TrackedTask {
    project: PathBuf,
    workload: Name,
    /// Cleanup-only tasks are never rejected or killed.
    is_cleanup_only: bool,
    /// Set when the task must be killed.
    kill_reason: watch::Sender<Option<String>>,
    process_group: Arc<OnceLock<ProcessGroup>>,
}

/// The limit that a project exceeds, with an explanation for its users.
#[derive(Clone, Debug)]
struct QuotaViolation {
    limit: u64,
    reason: String,
}

/// Registers a task with its project's quota until dropped.
pub(crate) struct DiskLease {
    quotas: Arc<DiskQuotas>,
    entry: Arc<TrackedTask>,
}

impl DiskQuotas {
    pub(super) fn new(folders: Arc<RunFolders>, configured_limit: Option<ByteSize>) -> Self {
        Self { folders, configured_limit, state: Mutex::default(), enforce_lock: Mutex::default() }
    }

    /// Returns the per-project limit in bytes.
    pub(super) fn limit(&self) -> io::Result<u64> {
        Ok(self.limit_on(&self.space()?))
    }

    fn limit_on(&self, space: &DiskSpace) -> u64 {
        // Some file systems report no size.
        let half = Some(space.size / 2).filter(|half| *half > 0);
        self.configured_limit.map(|it| it.0).or(half).unwrap_or(i64::MAX.cast_unsigned())
    }

    fn space(&self) -> io::Result<DiskSpace> {
        DiskSpace::for_folder(&self.folders.root().with_file_name(""))
    }

    /// Returns the folder of placeholder files that are deleted to let a cleanup task start on a
    /// full disk.
    fn reserve_folder(&self) -> PathBuf {
        self.folders.root().with_file_name("spare")
    }

    /// Waits until the project that owns `home` is within its limit. Fails if only its users can
    /// free enough space.
    pub(super) async fn admit(
        self: &Arc<Self>,
        home: &Path,
        workload: Name,
        is_cleanup_only: bool,
    ) -> io::Result<DiskLease> {
        let project = home.parent().unwrap_or(home).to_owned();
        let is_rejected = lock(&self.state).rejected_projects.contains_key(&project);
        if is_rejected || is_cleanup_only {
            let quotas = Arc::clone(self);
            let prepare = move || match is_cleanup_only {
                true if quotas.space().is_ok_and(|it| it.free >= min_free_bytes(&it)) => {}
                true => drop(force_remove_dir(&quotas.reserve_folder())),
                // A user may have deleted files since the last count.
                false => quotas.enforce(),
            };
            tokio::task::spawn_blocking(prepare).await.map_err(io::Error::other)?;
        }

        let entry = Arc::new(TrackedTask {
            project,
            workload,
            is_cleanup_only,
            kill_reason: watch::Sender::new(None),
            process_group: Arc::default(),
        });
        while !self.try_register(&entry)? {
            tokio::time::sleep(MIN_POLL_INTERVAL * 5).await;
        }
        Ok(DiskLease { quotas: Arc::clone(self), entry })
    }

    fn try_register(self: &Arc<Self>, entry: &Arc<TrackedTask>) -> io::Result<bool> {
        let mut state = lock(&self.state);
        if !state.is_monitor_running {
            let quotas = Arc::clone(self);
            std::thread::Builder::new()
                .name("worker-disk".into())
                .spawn(move || quotas.run_monitor())?;
            state.is_monitor_running = true;
        }

        let is_within_limit = !state.over_limit.contains_key(&entry.project);
        let rejection = state
            .rejected_projects
            .get(&entry.project)
            .filter(|_| is_within_limit && !entry.is_cleanup_only);
        if let Some(rejection) = rejection {
            return Err(io::Error::other(rejection.clone()));
        }

        state.tasks.extend(is_within_limit.then(|| Arc::clone(entry)));
        Ok(is_within_limit)
    }

    /// Polls the disk as long as any task is running or any project is over its limit.
    fn run_monitor(&self) {
        loop {
            let headroom = self.poll_headroom(None);
            let mut state = lock(&self.state);
            let (since_last_count, count_duration) = state
                .last_count
                .map_or((Duration::MAX, Duration::ZERO), |(counted_at, count_duration)| {
                    (counted_at.elapsed(), count_duration)
                });
            let is_due = headroom == 0 || !state.over_limit.is_empty();
            if state.over_limit.is_empty() && state.tasks.is_empty() {
                state.is_monitor_running = false;
                return;
            }

            let is_urgent = is_due && state.consumed_bytes > state.free_bytes / 8;
            drop(state);
            // Unless the disk is filling fast, counting uses at most 20% of a CPU, and 1% when all
            // projects are within limits.
            let count_interval = if is_due {
                count_duration * 4
            } else {
                RECOUNT_INTERVAL.max(count_duration * 100)
            };
            if is_urgent || since_last_count >= count_interval {
                self.enforce();
                continue;
            }

            let pause = Duration::from_millis(headroom / MAX_WRITE_BYTES_PER_MS);
            std::thread::sleep(pause.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
        }
    }

    /// Returns how many more bytes can be written before `project` (any project, if `None`) could
    /// exceed its limit.
    fn poll_headroom(&self, project: Option<&Path>) -> u64 {
        let Ok(space) = self.space() else { return u64::MAX };
        let mut state = lock(&self.state);
        state.consumed_bytes += state.free_bytes.saturating_sub(space.free);
        state.free_bytes = space.free;

        // A project whose tasks are rejected cannot grow.
        let is_relevant = |folder: &Path| {
            project.is_none_or(|it| it == folder) && !state.rejected_projects.contains_key(folder)
        };
        let relevant_projects = state.used_bytes.iter().filter(|(folder, _)| is_relevant(folder));
        let usage = relevant_projects.map(|(_, usage)| *usage).max().unwrap_or(0);
        let headroom = self.limit_on(&space).saturating_sub(usage + state.consumed_bytes);
        // Return at least 1 if nothing was written, because a recount would find nothing new.
        headroom
            .min(space.free.saturating_sub(min_free_bytes(&space)))
            .max(u64::from(state.consumed_bytes == 0))
    }

    /// Counts all files, and reduces the usage of each project that is over its limit.
    fn enforce(&self) {
        let _enforce_guard = lock(&self.enforce_lock);
        let started_at = Instant::now();
        let space = self.space().unwrap_or_default();
        {
            let mut state = lock(&self.state);
            state.free_bytes = space.free;
            state.consumed_bytes = 0;
        }

        let mut usage_by_project =
            count_usage(&self.folders.root(), self.folders.overlay_root(), &space);
        let count_duration = started_at.elapsed();

        // Files may have been deleted during the count. No project should be penalized for a disk
        // that is no longer full.
        let space = self.space().ok().filter(|current| current.free > space.free).unwrap_or(space);
        let over_limit = {
            let mut state = lock(&self.state);
            let limit = self.limit_on(&space);
            let worker = self.folders.worker();
            let violations = find_violations(&usage_by_project, limit, &space, worker, |it| {
                state.rejected_projects.contains_key(it)
            });
            for (project, violation) in violations {
                state.over_limit.entry(project).or_insert(violation);
            }
            state.over_limit.retain(|project, _| usage_by_project.contains_key(project));
            let over_limit = state.over_limit.clone();
            state.rejected_projects.retain(|project, _| over_limit.contains_key(project));
            over_limit
        };

        for (project, violation) in over_limit {
            let Some(usage) = usage_by_project.get_mut(&project) else { continue };
            if self.reduce_usage(&project, usage, &violation, &space) {
                let mut state = lock(&self.state);
                state.over_limit.remove(&project);
                state.rejected_projects.remove(&project);
                if usage.total() > violation.limit {
                    let rejection =
                        format_rejection(&project, usage, &violation.reason, self.folders.worker());
                    state.rejected_projects.insert(project, rejection);
                }
            }
        }

        if space.free > 2 * min_free_bytes(&space) {
            create_reserve_files(&self.reserve_folder(), space.size);
        }

        let mut state = lock(&self.state);
        state.used_bytes =
            usage_by_project.into_iter().map(|(project, usage)| (project, usage.total())).collect();
        state.last_count = Some((Instant::now(), count_duration));
    }

    /// Kills tasks and deletes files to free space. Returns whether nothing is left to do. The
    /// project's new tasks wait meanwhile.
    fn reduce_usage(
        &self,
        project: &Path,
        usage: &mut ProjectUsage,
        violation: &QuotaViolation,
        space: &DiskSpace,
    ) -> bool {
        let mut tasks = lock(&self.state).tasks.clone();
        tasks.retain(|it| it.project == project);
        let active_workloads = Vec::from_iter(tasks.iter().map(|it| it.workload.clone()));
        let has_tasks = |name: &Name| active_workloads.contains(name);
        tasks.retain(|it| !it.is_cleanup_only);

        let is_killed = |task: &Arc<TrackedTask>| task.kill_reason.borrow().is_some();
        let is_running =
            |name: &Name| tasks.iter().any(|it| it.workload == *name && !is_killed(it));
        let kill = |target: KillTarget| {
            for task in tasks.iter().filter(|it| target.includes(&it.workload) && !is_killed(it)) {
                // Suspend the task right away, because the kill first records its open files, which
                // is slow.
                if let Some(group) = task.process_group.get() {
                    group.suspend();
                }
                warn!(workload = %task.workload, why = violation.reason, "killing a task");
                task.kill_reason.send_replace(Some(violation.reason.clone()));
            }
        };

        // Kill before deleting, because the tasks would keep writing during the deletion.
        kill(choose_kill_target(usage, violation.limit, is_running));
        usage.run_bytes.retain(|name, _| has_tasks(name) || !self.folders.remove_if_saved(name));
        if !tasks.is_empty() {
            // Finished commands with unsaved files still take space, so check again with a lower
            // limit.
            let retained_runs = usage.run_bytes.iter().filter(|(name, _)| !has_tasks(name));
            let retained_bytes: u64 = retained_runs.map(|(_, bytes)| bytes).sum();
            kill(choose_kill_target(
                usage,
                violation.limit.saturating_sub(retained_bytes),
                is_running,
            ));
            // Killed tasks save their files before they finish, so their folders must wait for a
            // later round.
            return !tasks.iter().any(is_killed);
        }
        if !active_workloads.is_empty() {
            return true;
        }

        // Aim for half the limit, to leave space for the project's next task.
        let user = usage.uid;
        let mut has_deleted = false;
        delete_caches(project, || {
            let home_bytes =
                if has_deleted { space.measure_folder(project, user) } else { usage.home_bytes };
            has_deleted |= home_bytes > violation.limit / 2;
            home_bytes > violation.limit / 2
        });
        if has_deleted {
            usage.home_bytes = space.measure_folder(project, user);
        }
        true
    }
}

impl DiskLease {
    /// Returns a receiver that yields the reason when the task must be killed.
    pub(crate) fn kill_reason(&self) -> watch::Receiver<Option<String>> {
        let mut kill_reason = self.entry.kill_reason.subscribe();
        if kill_reason.borrow().is_some() {
            kill_reason.mark_changed();
        }
        kill_reason
    }

    /// Returns the cell in which the task stores its process group once it has started.
    pub(crate) fn process_group(&self) -> Arc<OnceLock<ProcessGroup>> {
        Arc::clone(&self.entry.process_group)
    }

    /// Unregisters the task. If the project may be over its limit, cleans up before another task
    /// starts.
    pub(crate) async fn release(self) {
        let quotas = Arc::clone(&self.quotas);
        let project = self.entry.project.clone();
        drop(self);

        let enforce_if_needed = move || {
            if quotas.poll_headroom(Some(&project)) == 0
                || lock(&quotas.state).over_limit.contains_key(&project)
            {
                quotas.enforce();
            }
        };
        let _ = tokio::task::spawn_blocking(enforce_if_needed).await;
    }
}

impl Drop for DiskLease {
    fn drop(&mut self) {
        lock(&self.quotas.state).tasks.retain(|other| !Arc::ptr_eq(other, &self.entry));
    }
}

fn min_free_bytes(space: &DiskSpace) -> u64 {
    MIN_FREE_BYTES_CAP.min(space.size / 20)
}

/// Returns the projects over `limit`. If the disk is nearly full and those projects cannot free any
/// more space, also returns the largest remaining project. Small projects are never added.
fn find_violations(
    usage_by_project: &BTreeMap<PathBuf, ProjectUsage>,
    limit: u64,
    space: &DiskSpace,
    worker: &Name,
    is_rejected: impl Fn(&Path) -> bool,
) -> Vec<(PathBuf, QuotaViolation)> {
    let totals = usage_by_project.iter().map(|(project, usage)| (project.clone(), usage.total()));
    let over_limit = totals.clone().filter(|(_, usage)| *usage > limit).map(|(project, _)| {
        let reason = format!(
            "its project has more than {} on the disk of worker `{worker}`: write less, or raise worker.project_disk",
            format_bytes(limit)
        );
        (project, QuotaViolation { limit, reason })
    });

    let mut over_limit = Vec::from_iter(over_limit);
    let min_free = min_free_bytes(space);
    let mut large_projects =
        Vec::from_iter(totals.filter(|it| it.1 > 4 * min_free && it.1 <= limit));
    large_projects.sort_by_key(|(_, usage)| *usage);
    while space.free < min_free
        && over_limit.iter().all(|(project, _)| is_rejected(project))
        && let Some((project, usage)) = large_projects.pop()
    {
        let reason = format!(
            "the disk of worker `{worker}` is nearly full, and its project uses {} there: write \
             less, or give the worker a larger disk",
            format_bytes(usage)
        );
        over_limit.push((project, QuotaViolation { limit: usage - min_free, reason }));
    }
    over_limit
}

/// Formats an error that shows a project's usage and explains how its users can free space.
fn format_rejection(project: &Path, usage: &ProjectUsage, reason: &str, worker: &Name) -> String {
    let jobs_note = match usage.total() - usage.home_bytes {
        0 => String::new(),
        job_bytes => {
            format!(
                ". Its jobs use {} there; delete them to free that space",
                format_bytes(job_bytes)
            )
        }
    };

    // The folder has a suffix if an earlier project had the same name.
    let name = project.file_prefix().unwrap_or_default().display();
    format!(
        "{reason}{jobs_note}. Its home folder uses {}, and until that shrinks, only `du`, `ls` \
         and `rm` can run there: in an empty folder, run `cluster run --project {name} \
         --host-label {WORKER_LABEL}={worker} -- du -ahd1 {}`, and then `rm -r PATH` in the same \
         way",
        format_bytes(usage.home_bytes),
        project.join("home").display()
    )
}

/// Selects which of a project's tasks to kill.
#[derive(Debug, PartialEq, Eq)]
enum KillTarget {
    NoTasks,
    Workload(Name),
    AllTasks,
}

impl KillTarget {
    fn includes(&self, workload: &Name) -> bool {
        match self {
            Self::NoTasks => false,
            Self::Workload(name) => name == workload,
            Self::AllTasks => true,
        }
    }
}

/// Chooses the fewest tasks whose removal brings a project within its limit, ignoring finished
/// commands' folders. Writes to the project's home cannot be attributed to a task, so an oversized
/// home selects all tasks.
fn choose_kill_target(
    usage: &ProjectUsage,
    limit: u64,
    is_running: impl Fn(&Name) -> bool,
) -> KillTarget {
    let running_workloads = usage.run_bytes.iter().filter(|(name, _)| is_running(name));
    let remaining_bytes =
        usage.home_bytes + running_workloads.clone().map(|(_, bytes)| bytes).sum::<u64>();
    match running_workloads.max_by_key(|(_, bytes)| **bytes) {
        _ if remaining_bytes <= limit => KillTarget::NoTasks,
        Some((name, bytes)) if remaining_bytes - bytes <= limit => {
            KillTarget::Workload(name.clone())
        }
        _ => KillTarget::AllTasks,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn project_usage(home_bytes: u64, runs: &[(&str, u64)]) -> ProjectUsage {
        let runs = runs.iter().map(|(name, bytes)| (name.parse().expect("a name"), *bytes));
        ProjectUsage { uid: 1, home_bytes, run_bytes: runs.collect() }
    }

    #[test]
    fn as_few_tasks_as_possible_are_killed() {
        let target_for =
            |usage: ProjectUsage| choose_kill_target(&usage, 100, |name| name.as_str() != "ended");
        assert_eq!(
            target_for(project_usage(50, &[("a", 50), ("ended", 900)])),
            KillTarget::NoTasks
        );
        let largest = KillTarget::Workload("b".parse().expect("a name"));
        assert_eq!(target_for(project_usage(50, &[("a", 1), ("b", 60), ("ended", 900)])), largest);
        assert_eq!(target_for(project_usage(100, &[("a", 1), ("b", 2)])), KillTarget::AllTasks);
    }

    #[test]
    fn full_disk_limits_only_large_projects() {
        let violations_with_rejected =
            |rejected_project: &str, sizes: [u64; 2], free_bytes: u64| {
                let usage_by_project = ["a", "b"]
                    .map(PathBuf::from)
                    .into_iter()
                    .zip(sizes.map(|it| project_usage(it, &[])));
                let mut space = DiskSpace::default();
                space.size = 1_000;
                space.free = free_bytes;
                let worker = "w".parse().expect("a name");
                let violations =
                    find_violations(&usage_by_project.collect(), 500, &space, &worker, |it| {
                        it == Path::new(rejected_project)
                    });
                Vec::from_iter(
                    violations
                        .iter()
                        .map(|(it, violation)| format!("{} {}", it.display(), violation.limit)),
                )
            };

        // Each result is "project limit". A rejected project frees no space, so the next largest
        // project is limited too.
        assert_eq!(violations_with_rejected("a", [550, 440], 10), ["a 500", "b 390"]);
        assert_eq!(violations_with_rejected("b", [480, 490], 30), ["b 440", "a 430"]);

        let violations_for = |sizes, free_bytes| violations_with_rejected("", sizes, free_bytes);
        assert_eq!(violations_for([501, 400], 10), ["a 500"]);
        assert_eq!(violations_for([480, 490], 30), ["b 440"]);
        assert!(
            violations_for([400, 500], 100).is_empty() && violations_for([10, 20], 0).is_empty()
        );
    }
}
