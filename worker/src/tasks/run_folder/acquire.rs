//! Assigns a process its run folders. A *generation* numbers each (re)start of a workload.
//! Processes that join a generation later share its folders.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::{Generation, TaskId, lock};
use tokio::sync::{OnceCell, watch};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::{FolderLayout, HostRun, LogNotes, ProcessView, RunEntry, RunFolderLease, RunFolders};
use crate::tenant::acting::FileIdentity;

/// How long an unused entry is kept, in case another process of its generation starts late.
const MAX_START_DELAY: Duration = Duration::from_secs(60);

/// How a process relates to its command's folders.
pub(crate) enum FolderRole {
    /// Has its own folders and saves nothing.
    Replica,
    /// Starts together with all other processes.
    Initial,
    /// Joins the processes of `files_generation`, or their successors.
    Joining { files_generation: Generation, is_spare: Arc<AtomicBool> },
}

impl RunFolders {
    /// Starts using a command's folders. Every lease must end with [`RunFolderLease::leave`].
    pub(crate) fn enter(
        self: &Arc<Self>,
        task: &TaskId,
        role: FolderRole,
        instance_layout: Option<&FolderLayout>,
        run_as: FileIdentity,
    ) -> RunFolderLease {
        let is_replica = matches!(role, FolderRole::Replica);
        let is_joining = matches!(role, FolderRole::Joining { .. });
        let (generation, is_spare) = match role {
            FolderRole::Joining { files_generation, is_spare } => (files_generation, is_spare),
            FolderRole::Replica | FolderRole::Initial => (task.generation, Arc::default()),
        };
        let key = match is_replica || instance_layout.is_some() {
            true => (task.workload.clone(), task.generation, Some(task.rank)),
            false => (task.workload.clone(), generation, None),
        };

        let mut runs = lock(&self.runs);
        runs.retain(|other_key, entry| {
            *other_key == key || entry.is_used() || entry.last_exit_at.elapsed() < MAX_START_DELAY
        });

        let sibling = runs
            .iter()
            .find(|(other_key, it)| other_key.0 == key.0 && it.run.generation == generation);
        let source_ready =
            sibling.map(|(_, entry)| Arc::clone(&entry.run.source_ready)).unwrap_or_default();
        let entry = runs.entry(key.clone()).or_insert_with(|| {
            let run = Arc::new(HostRun {
                layout: instance_layout.cloned().unwrap_or_else(|| self.host_layout_for(task)),
                generation,
                backlog: Default::default(),
                source_ready,
                is_ready: OnceCell::new(),
                files: Default::default(),
                progress: watch::Sender::new(()),
                worst_outcome: Mutex::default(),
                lost_generation: Mutex::default(),
                periodic_save: Mutex::default(),
                exits: Mutex::default(),
                views: Mutex::default(),
                notes: LogNotes::default(),
            });
            RunEntry { run, processes: BTreeMap::new(), last_exit_at: Instant::now() }
        });

        entry.processes.insert(task.clone(), is_spare);
        let run = Arc::clone(&entry.run);
        lock(&run.views).insert(task.clone(), None);

        let view_future = (!is_replica)
            .then(|| ProcessView::listen(&self.metrics_file(task), task.generation, run_as.uid()));
        let _view_task = view_future.map(|view_future| {
            let run = Arc::clone(&run);
            let task = task.clone();
            AbortOnDropHandle::new(tokio::spawn(async move {
                match async { view_future?.await }.await {
                    Ok((view, _waiting)) => {
                        drop(lock(&run.views).insert(task, Some(Arc::new(view))))
                    }
                    Err(error) => warn!(%task, %error, "cannot see the files of a process"),
                }
            }))
        });

        let folders = Arc::clone(self);
        let task = task.clone();
        let store = run_as.store(&self.stores.for_task(&task));
        let _view_task = _view_task.map(Arc::new);
        RunFolderLease {
            folders,
            run_as,
            store,
            task,
            key,
            run,
            is_joining,
            is_app: false,
            is_bundled_by_exec: false,
            chooses_model_server: false,
            saves_rerun_changes: false,
            stop_requested: Arc::default(),
            _view_task,
        }
    }
}
