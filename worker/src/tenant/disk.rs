//! Keeps each project within its share of the worker's disk, with `--strict`.
//!
//! Few file systems have quotas turned on, so the worker watches. Asking for the free space costs nothing. Files are counted
//! only when so much of it has gone that some project could be over its limit. Then the folders of its ended commands are
//! deleted, and if that is not enough, its tasks are killed and its caches are deleted. Its users' files are never deleted. If
//! they alone are too much, its tasks are refused, except those that can only look at files and delete them.

pub(super) mod cleaning;
mod count;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use api::protocol::tenant::WORKER_LABEL;
use api::shown::bytes;
use api::units::ByteSize;
use api::{Name, lock};
use tokio::sync::watch;
use tracing::warn;

use self::cleaning::{delete_caches, keep_spare};
use self::count::{Space, Used, count};
use crate::exec::container::delete_changes;
use crate::tasks::process::Group;
use crate::tasks::run_folder::RunFolders;

/// The pause between two looks is the time in which a fast disk could take what a project has left.
const BYTES_PER_MS: u64 = 4 << 20;
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// What one project frees can hide what another one takes, so everything is counted again after this time.
const RECOUNT: Duration = Duration::from_secs(60);
/// A disk is nearly full with less than this, or than a twentieth of it.
const RESERVE_MAX: u64 = 1 << 30;

/// The projects on the disk of one worker.
pub(super) struct Disks {
    folders: Arc<RunFolders>,
    setting: Option<ByteSize>,
    state: Mutex<State>,
    /// Held while files are counted and deleted.
    counting: Mutex<()>,
}

#[derive(Default)]
struct State {
    tasks: Vec<Arc<Entry>>,
    is_watched: bool,
    /// The projects that are being brought within their limit, by their folders. Their new tasks wait.
    over: BTreeMap<PathBuf, Excess>,
    /// Those for which that has failed, each with the error for its new tasks.
    refused: BTreeMap<PathBuf, String>,
    /// The bytes of each project at the last count, when that ended, and how long it took.
    used: BTreeMap<PathBuf, u64>,
    counted: Option<(Instant, Duration)>,
    /// The free bytes at the last look, and all that they have fallen by since the count.
    free: u64,
    taken: u64,
}

/// A running task.
struct Entry {
    project: PathBuf,
    workload: Name,
    /// Such a task is neither refused nor killed.
    only_cleans: bool,
    /// Why it must end.
    verdict: watch::Sender<Option<String>>,
    processes: Arc<OnceLock<Group>>,
}

/// Why a project must use less.
#[derive(Clone, Debug)]
struct Excess {
    limit: u64,
    why: String,
}

/// Counts a task among those of its project until it is dropped.
pub(crate) struct DiskUse {
    disks: Arc<Disks>,
    entry: Arc<Entry>,
}

impl Disks {
    pub(super) fn new(folders: Arc<RunFolders>, setting: Option<ByteSize>) -> Self {
        Self { folders, setting, state: Mutex::default(), counting: Mutex::default() }
    }

    /// The bytes that each project may have.
    pub(super) fn limit(&self) -> io::Result<u64> {
        Ok(self.limit_on(&self.space()?))
    }

    fn limit_on(&self, space: &Space) -> u64 {
        // Some file systems tell no size.
        let half = Some(space.size / 2).filter(|half| *half > 0);
        self.setting.map(|it| it.0).or(half).unwrap_or(i64::MAX.cast_unsigned())
    }

    fn space(&self) -> io::Result<Space> {
        Space::of(&self.folders.root().with_file_name(""))
    }

    fn spare(&self) -> PathBuf {
        self.folders.root().with_file_name("spare")
    }

    /// Waits until the project with this home is within its limit. Fails if only its users can see to that.
    pub(super) async fn admit(
        self: &Arc<Self>,
        home: &Path,
        workload: Name,
        only_cleans: bool,
    ) -> io::Result<DiskUse> {
        let project = home.parent().unwrap_or(home).to_owned();
        let is_refused = lock(&self.state).refused.contains_key(&project);
        if is_refused || only_cleans {
            let disks = Arc::clone(self);
            let prepare = move || match only_cleans {
                true if disks.space().is_ok_and(|it| it.free >= reserve(&it)) => {}
                true => drop(delete_changes(&disks.spare())),
                // Somebody may have deleted files since the last count.
                false => disks.enforce(),
            };
            tokio::task::spawn_blocking(prepare).await.map_err(io::Error::other)?;
        }
        let entry = Arc::new(Entry {
            project,
            workload,
            only_cleans,
            verdict: watch::Sender::new(None),
            processes: Arc::default(),
        });
        while !self.add(&entry)? {
            tokio::time::sleep(PAUSE_MIN * 5).await;
        }
        Ok(DiskUse { disks: Arc::clone(self), entry })
    }

    fn add(self: &Arc<Self>, entry: &Arc<Entry>) -> io::Result<bool> {
        let mut state = lock(&self.state);
        if !state.is_watched {
            let disks = Arc::clone(self);
            std::thread::Builder::new().name("worker-disk".into()).spawn(move || disks.watch())?;
            state.is_watched = true;
        }
        let is_within = !state.over.contains_key(&entry.project);
        let refusal = state.refused.get(&entry.project).filter(|_| is_within && !entry.only_cleans);
        if let Some(refusal) = refusal {
            return Err(io::Error::other(refusal.clone()));
        }
        state.tasks.extend(is_within.then(|| Arc::clone(entry)));
        Ok(is_within)
    }

    /// Runs while there are tasks, or projects over their limit.
    fn watch(&self) {
        loop {
            let room = self.look(None);
            let mut state = lock(&self.state);
            let (since, took) = state
                .counted
                .map_or((Duration::MAX, Duration::ZERO), |(at, took)| (at.elapsed(), took));
            let is_due = room == 0 || !state.over.is_empty();
            if state.over.is_empty() && state.tasks.is_empty() {
                state.is_watched = false;
                return;
            }
            let is_urgent = is_due && state.taken > state.free / 8;
            drop(state);
            // Unless the disk fills fast, counting takes a fifth of a processor at most, and a hundredth if nothing is wrong.
            if is_urgent || since >= if is_due { took * 4 } else { RECOUNT.max(took * 100) } {
                self.enforce();
                continue;
            }
            let pause = Duration::from_millis(room / BYTES_PER_MS);
            std::thread::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX));
        }
    }

    /// How many bytes can still be written before this project, or any, may have too many.
    fn look(&self, project: Option<&Path>) -> u64 {
        let Ok(space) = self.space() else { return u64::MAX };
        let mut state = lock(&self.state);
        state.taken += state.free.saturating_sub(space.free);
        state.free = space.free;
        // A project whose tasks are refused cannot grow.
        let is_asked = |folder: &Path| {
            project.is_none_or(|it| it == folder) && !state.refused.contains_key(folder)
        };
        let asked = state.used.iter().filter(|(folder, _)| is_asked(folder));
        let used = asked.map(|(_, used)| *used).max().unwrap_or(0);
        let room = self.limit_on(&space).saturating_sub(used + state.taken);
        // Another count would find what the last one has found.
        room.min(space.free.saturating_sub(reserve(&space))).max(u64::from(state.taken == 0))
    }

    /// Counts, and deals with each project that has too much.
    fn enforce(&self) {
        let _alone = lock(&self.counting);
        let (began, space) = (Instant::now(), self.space().unwrap_or_default());
        {
            let mut state = lock(&self.state);
            (state.free, state.taken) = (space.free, 0);
        }
        let mut all = count(&self.folders.root(), &space);
        let took = began.elapsed();
        // If a project has deleted files meanwhile, no other must pay for a disk that is no longer full.
        let space = self.space().ok().filter(|now| now.free > space.free).unwrap_or(space);
        let over = {
            let mut state = lock(&self.state);
            let (limit, worker) = (self.limit_on(&space), self.folders.worker());
            let found = excesses(&all, limit, &space, worker, |it| state.refused.contains_key(it));
            for (project, excess) in found {
                state.over.entry(project).or_insert(excess);
            }
            state.over.retain(|project, _| all.contains_key(project));
            let over = state.over.clone();
            state.refused.retain(|project, _| over.contains_key(project));
            over
        };
        for (project, excess) in over {
            let Some(used) = all.get_mut(&project) else { continue };
            if self.reduce(&project, used, &excess, &space) {
                let mut state = lock(&self.state);
                state.over.remove(&project);
                state.refused.remove(&project);
                if used.total() > excess.limit {
                    let refusal = refusal(&project, used, &excess.why, self.folders.worker());
                    state.refused.insert(project, refusal);
                }
            }
        }
        if space.free > 2 * reserve(&space) {
            keep_spare(&self.spare(), space.size);
        }
        let mut state = lock(&self.state);
        state.used = all.into_iter().map(|(project, used)| (project, used.total())).collect();
        state.counted = Some((Instant::now(), took));
    }

    /// Returns whether nothing more is to be done. No task of the project starts meanwhile.
    fn reduce(&self, project: &Path, used: &mut Used, excess: &Excess, space: &Space) -> bool {
        let mut tasks = lock(&self.state).tasks.clone();
        tasks.retain(|it| it.project == project);
        let busy = Vec::from_iter(tasks.iter().map(|it| it.workload.clone()));
        let has_tasks = |name: &Name| busy.contains(name);
        tasks.retain(|it| !it.only_cleans);
        let is_killed = |task: &Arc<Entry>| task.verdict.borrow().is_some();
        let goes_on = |name: &Name| tasks.iter().any(|it| it.workload == *name && !is_killed(it));
        let kill = |victim: Victim| {
            for task in tasks.iter().filter(|it| victim.includes(&it.workload) && !is_killed(it)) {
                // Before the kill, its open files are noted, which takes too long.
                if let Some(group) = task.processes.get() {
                    group.suspend();
                }
                warn!(workload = %task.workload, why = excess.why, "killing a task");
                task.verdict.send_replace(Some(excess.why.clone()));
            }
        };
        // Deleting takes time, in which they would write more.
        kill(victim(used, excess.limit, goes_on));
        used.runs.retain(|name, _| has_tasks(name) || !self.folders.remove_saved(name));
        if !tasks.is_empty() {
            // Folders with files that the store lacks have stayed.
            let kept = used.runs.iter().filter(|(name, _)| !has_tasks(name));
            let kept: u64 = kept.map(|(_, bytes)| bytes).sum();
            kill(victim(used, excess.limit.saturating_sub(kept), goes_on));
            // Killed tasks save their files before they leave.
            return !tasks.iter().any(is_killed);
        }
        if !busy.is_empty() {
            return true;
        }
        // Its next task needs some room.
        let (user, mut has_deleted) = (used.user, false);
        delete_caches(project, || {
            let own = if has_deleted { space.used_in(project, user) } else { used.own };
            has_deleted |= own > excess.limit / 2;
            own > excess.limit / 2
        });
        if has_deleted {
            used.own = space.used_in(project, user);
        }
        true
    }
}

impl DiskUse {
    /// Gets the reason if the task must end.
    pub(crate) fn verdict(&self) -> watch::Receiver<Option<String>> {
        let mut verdict = self.entry.verdict.subscribe();
        if verdict.borrow().is_some() {
            verdict.mark_changed();
        }
        verdict
    }

    /// Where the task names its processes, once it has started.
    pub(crate) fn processes(&self) -> Arc<OnceLock<Group>> {
        Arc::clone(&self.entry.processes)
    }

    /// After the task: if it may have left too much, that is deleted before another one starts.
    pub(crate) async fn leave(self) {
        let (disks, project) = (Arc::clone(&self.disks), self.entry.project.clone());
        drop(self);
        let settle = move || {
            if disks.look(Some(&project)) == 0 || lock(&disks.state).over.contains_key(&project) {
                disks.enforce();
            }
        };
        let _ = tokio::task::spawn_blocking(settle).await;
    }
}

impl Drop for DiskUse {
    fn drop(&mut self) {
        lock(&self.disks.state).tasks.retain(|other| !Arc::ptr_eq(other, &self.entry));
    }
}

fn reserve(space: &Space) -> u64 {
    RESERVE_MAX.min(space.size / 20)
}

/// The projects over `limit`. If the disk is nearly full and none of them can give way, the next largest, unless that is small.
fn excesses(
    all: &BTreeMap<PathBuf, Used>,
    limit: u64,
    space: &Space,
    worker: &Name,
    is_refused: impl Fn(&Path) -> bool,
) -> Vec<(PathBuf, Excess)> {
    let totals = all.iter().map(|(project, used)| (project.clone(), used.total()));
    let over = totals.clone().filter(|(_, used)| *used > limit).map(|(project, _)| {
        let why = format!(
            "its project has more than {} on the disk of worker `{worker}`: write less, or raise worker.project_disk",
            bytes(limit)
        );
        (project, Excess { limit, why })
    });
    let (mut over, reserve) = (Vec::from_iter(over), reserve(space));
    let mut large = Vec::from_iter(totals.filter(|it| it.1 > 4 * reserve && it.1 <= limit));
    large.sort_by_key(|(_, used)| *used);
    while space.free < reserve
        && over.iter().all(|(project, _)| is_refused(project))
        && let Some((project, used)) = large.pop()
    {
        let why = format!(
            "the disk of worker `{worker}` is nearly full, and its project has {} there: write less, or give the worker a \
             larger disk",
            bytes(used)
        );
        over.push((project, Excess { limit: used - reserve, why }));
    }
    over
}

/// Says what a project has, and how its users can delete it.
fn refusal(project: &Path, used: &Used, why: &str, worker: &Name) -> String {
    let unsaved = match used.total() - used.own {
        0 => String::new(),
        rest => format!(". Its jobs have {} there, which deleting them frees", bytes(rest)),
    };
    // The folder of a name that was used before has a suffix.
    let name = project.file_prefix().unwrap_or_default().display();
    format!(
        "{why}{unsaved}. Its home has {}, and until it has less only `du`, `ls` and `rm` start there: in an empty folder, run \
         `cluster run --project {name} --host-label {WORKER_LABEL}={worker} -- du -ahd1 {}`, and then `rm -r PATH` in the same way",
        bytes(used.own),
        project.join("home").display()
    )
}

/// Whose tasks are killed.
#[derive(Debug, PartialEq, Eq)]
enum Victim {
    Nobody,
    One(Name),
    All,
}

impl Victim {
    fn includes(&self, workload: &Name) -> bool {
        match self {
            Self::Nobody => false,
            Self::One(one) => one == workload,
            Self::All => true,
        }
    }
}

/// The fewest that bring a project within its limit, once the folders of ended commands are gone. Nobody can tell who has
/// written to the home.
fn victim(used: &Used, limit: u64, is_running: impl Fn(&Name) -> bool) -> Victim {
    let running = used.runs.iter().filter(|(name, _)| is_running(name));
    let left = used.own + running.clone().map(|(_, bytes)| bytes).sum::<u64>();
    match running.max_by_key(|(_, bytes)| **bytes) {
        _ if left <= limit => Victim::Nobody,
        Some((name, bytes)) if left - bytes <= limit => Victim::One(name.clone()),
        _ => Victim::All,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn used(own: u64, runs: &[(&str, u64)]) -> Used {
        let runs = runs.iter().map(|(name, bytes)| (name.parse().expect("a name"), *bytes));
        Used { user: 1, own, runs: runs.collect() }
    }

    #[test]
    fn as_few_tasks_as_possible_are_killed() {
        let of = |used: Used| victim(&used, 100, |name| name.as_str() != "ended");
        assert_eq!(of(used(50, &[("a", 50), ("ended", 900)])), Victim::Nobody);
        let largest = Victim::One("b".parse().expect("a name"));
        assert_eq!(of(used(50, &[("a", 1), ("b", 60), ("ended", 900)])), largest);
        assert_eq!(of(used(100, &[("a", 1), ("b", 2)])), Victim::All);
    }

    #[test]
    fn on_a_full_disk_only_a_large_project_gives_way() {
        let after = |refused: &str, sizes: [u64; 2], free: u64| {
            let all = ["a", "b"].map(PathBuf::from).into_iter().zip(sizes.map(|it| used(it, &[])));
            let mut space = Space::default();
            (space.size, space.free) = (1_000, free);
            let worker = "w".parse().expect("a name");
            let found =
                excesses(&all.collect(), 500, &space, &worker, |it| it == Path::new(refused));
            Vec::from_iter(
                found.iter().map(|(it, excess)| format!("{} {}", it.display(), excess.limit)),
            )
        };
        // A project whose home is too large must not leave the disk to the next.
        assert_eq!(after("a", [550, 440], 10), ["a 500", "b 390"]);
        assert_eq!(after("b", [480, 490], 30), ["b 440", "a 430"]);
        let over = |sizes, free| after("", sizes, free);
        assert_eq!(over([501, 400], 10), ["a 500"]);
        assert_eq!(over([480, 490], 30), ["b 440"]);
        assert!(over([400, 500], 100).is_empty() && over([10, 20], 0).is_empty());
    }
}
