//! Finds the folders that a process uses. Those of a generation stay with the processes that join it later.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::{Generation, TaskId, lock};
use tokio::sync::{OnceCell, watch};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::{Counted, FolderUse, HostRun, Layout, Notes, RunFolders, View};
use crate::tenant::acting::Acting;

/// How much later than another process of its generation a process may start.
const LATE_START_MAX: Duration = Duration::from_secs(60);

/// What a process is to its folders.
pub(crate) enum Role {
    /// It has folders of its own, and saves nothing.
    Replica,
    /// It starts together with all others.
    First,
    /// It starts beside the processes of the generation `files`, or their successors.
    Joining { files: Generation, is_spare: Arc<AtomicBool> },
}

impl RunFolders {
    /// Begins to use the folders of a command. Every use must end with [`FolderUse::leave`].
    pub(crate) fn enter(
        self: &Arc<Self>,
        task: &TaskId,
        role: Role,
        own: Option<&Layout>,
        acting: Acting,
    ) -> FolderUse {
        let (is_replica, is_joining) =
            (matches!(role, Role::Replica), matches!(role, Role::Joining { .. }));
        let (generation, is_spare) = match role {
            Role::Joining { files, is_spare } => (files, is_spare),
            Role::Replica | Role::First => (task.generation, Arc::default()),
        };
        let key = match is_replica || own.is_some() {
            true => (task.workload.clone(), task.generation, Some(task.rank)),
            false => (task.workload.clone(), generation, None),
        };
        let mut runs = lock(&self.runs);
        runs.retain(|known, counted| {
            *known == key || counted.is_used() || counted.ended.elapsed() < LATE_START_MAX
        });
        let sibling =
            runs.iter().find(|(known, it)| known.0 == key.0 && it.run.generation == generation);
        let source =
            sibling.map(|(_, counted)| Arc::clone(&counted.run.source)).unwrap_or_default();
        let counted = runs.entry(key.clone()).or_insert_with(|| {
            let run = Arc::new(HostRun {
                layout: own.cloned().unwrap_or_else(|| self.of_host(task)),
                generation,
                backlog: Default::default(),
                source,
                is_ready: OnceCell::new(),
                files: Default::default(),
                progress: watch::Sender::new(()),
                outcome: Mutex::default(),
                lost_in: Mutex::default(),
                saving: Mutex::default(),
                ends: Mutex::default(),
                views: Mutex::default(),
                notes: Notes::default(),
            });
            Counted { run, processes: BTreeMap::new(), ended: Instant::now() }
        });
        counted.processes.insert(task.clone(), is_spare);
        let run = Arc::clone(&counted.run);
        lock(&run.views).insert(task.clone(), None);
        let expected = (!is_replica)
            .then(|| View::expect(&self.metrics(task), task.generation, acting.user()));
        let _viewing = expected.map(|expected| {
            let (run, task) = (Arc::clone(&run), task.clone());
            AbortOnDropHandle::new(tokio::spawn(async move {
                match async { expected?.await }.await {
                    Ok((view, _waiting)) => {
                        drop(lock(&run.views).insert(task, Some(Arc::new(view))))
                    }
                    Err(error) => warn!(%task, %error, "cannot see the files of a process"),
                }
            }))
        });
        let (folders, task) = (Arc::clone(self), task.clone());
        let (store, _viewing) = (acting.store(&self.stores.of(&task)), _viewing.map(Arc::new));
        FolderUse {
            folders,
            acting,
            store,
            task,
            key,
            run,
            is_joining,
            is_app: false,
            is_kept: false,
            stop_requested: Arc::default(),
            _viewing,
        }
    }
}
