//! Provides the store client for each task. With short-lived keys, every workload gets its own
//! client, which cannot access other workloads' objects. A *grant* is the leader's token for
//! obtaining those keys.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use api::config::StoreSection;
use api::{Name, TaskId, lock};
use store::Store;
use tracing::warn;

use crate::host::folder::log_folder;

/// The grant is stored next to the task's output, because a restarted worker needs it to upload
/// that output.
const GRANT_FILE: &str = "grant";
/// Holds the key of the marker object that identifies the cluster's store. A restarted worker needs
/// it, because it uploads output before contacting a leader.
const MARKER_FILE: &str = "store-mark";
/// When the cache of clients reaches this size, it is cleared.
const MAX_OPEN_STORES: usize = 256;

/// The worker's store clients. Clones share their keys.
#[derive(Clone)]
pub(crate) struct TaskStores {
    worker_store: Store,
    scoped: Option<Arc<ScopedStores>>,
    /// The key of the object that marks the cluster's store.
    marker: Arc<Mutex<Option<String>>>,
    marker_file: Option<PathBuf>,
}

struct ScopedStores {
    section: StoreSection,
    logs_dir: PathBuf,
    open_stores: Mutex<BTreeMap<Name, Store>>,
}

impl From<Store> for TaskStores {
    fn from(worker_store: Store) -> Self {
        Self { worker_store, scoped: None, marker: Arc::default(), marker_file: None }
    }
}

impl TaskStores {
    /// Creates the clients. `section` holds the settings and URI of `worker_store`, and `logs_dir`
    /// the task output.
    pub(crate) fn new(worker_store: Store, section: StoreSection, logs_dir: PathBuf) -> Self {
        let marker_file = logs_dir.with_file_name(MARKER_FILE);
        worker_store.require_marker(
            fs::read_to_string(&marker_file).ok().filter(|marker| !marker.is_empty()),
        );

        let has_issuer = section.s3.issuer.is_some();
        Self {
            worker_store,
            marker_file: Some(marker_file),
            marker: Arc::default(),
            scoped: has_issuer.then(|| {
                Arc::new(ScopedStores { section, logs_dir, open_stores: Mutex::default() })
            }),
        }
    }

    /// Returns the client that is not tied to a task.
    pub(crate) fn worker_store(&self) -> &Store {
        &self.worker_store
    }

    /// Returns the key of the object that identifies the cluster's store, if a leader has named
    /// one.
    pub(crate) fn marker(&self) -> Option<String> {
        lock(&self.marker).clone()
    }

    /// Requires this marker in a folder store from now on. Returns whether the marker changed.
    pub(crate) fn set_marker(&self, marker: Option<String>) -> bool {
        self.worker_store.require_marker(marker.clone());
        let has_changed = std::mem::replace(&mut *lock(&self.marker), marker.clone()) != marker;
        if let Some(file) = self.marker_file.as_ref().filter(|_| has_changed)
            && let Err(error) = fs::write(file, marker.unwrap_or_default())
        {
            warn!(%error, "cannot save the store marker");
        }
        has_changed
    }

    /// Returns whether the store can deny one workload while accepting another.
    pub(crate) fn has_scoped_keys(&self) -> bool {
        self.scoped.is_some()
    }

    /// Saves the grant that the leader sent when it started a task.
    pub(crate) fn save_grant(&self, task: &TaskId, token: &str) {
        let Some(scoped) = &self.scoped else { return };
        let folder = log_folder(&scoped.logs_dir, task);
        let write_result =
            fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join(GRANT_FILE), token));
        if let Err(error) = write_result {
            warn!(%task, %error, "cannot save the grant for the store");
        }

        scoped.open(&task.workload, token);
    }

    /// Returns the client for a task, even after the task has exited.
    pub(crate) fn for_task(&self, task: &TaskId) -> Store {
        let scoped_store = self.scoped.as_ref().and_then(|scoped| {
            let cached = lock(&scoped.open_stores).get(&task.workload).cloned();
            cached.or_else(|| {
                let grant = fs::read_to_string(log_folder(&scoped.logs_dir, task).join(GRANT_FILE));
                scoped.open(&task.workload, &grant.unwrap_or_default())
            })
        });
        scoped_store.unwrap_or_else(|| self.worker_store.clone())
    }
}

impl ScopedStores {
    fn open(&self, workload: &Name, grant: &str) -> Option<Store> {
        let mut section = self.section.clone();
        section.s3.issuer.as_mut()?.grant = format!("{workload} {grant}");
        let store = Store::open(&section, &section.uri);
        let store =
            store.inspect_err(|error| warn!(%workload, %error, "cannot open the store")).ok()?;

        let mut open_stores = lock(&self.open_stores);
        if open_stores.len() >= MAX_OPEN_STORES {
            open_stores.clear();
        }
        open_stores.insert(workload.clone(), store.clone());
        Some(store)
    }
}
