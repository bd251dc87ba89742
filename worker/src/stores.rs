//! The store as the worker uses it for a task. With short-lived keys, each workload has its own, which open nothing of others.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use api::config::StoreSection;
use api::{Name, TaskId, lock};
use store::Store;
use tracing::warn;

use crate::host::folder::log_folder;

/// It is beside the output of its task, which the next worker in this folder may have to upload.
const GRANT_FILE: &str = "grant";
/// Keeps the mark for the next worker in this folder, which uploads output before it hears from a leader.
const MARK_FILE: &str = "store-mark";
/// With more workloads, all stores are opened again.
const OPEN_MAX: usize = 256;

/// Clones share their keys.
#[derive(Clone)]
pub(crate) struct Stores {
    own: Store,
    issued: Option<Arc<Issued>>,
    /// The key of the object that marks the cluster's store.
    mark: Arc<Mutex<Option<String>>>,
    mark_file: Option<PathBuf>,
}

struct Issued {
    section: StoreSection,
    logs: PathBuf,
    open: Mutex<BTreeMap<Name, Store>>,
}

impl From<Store> for Stores {
    fn from(own: Store) -> Self {
        Self { own, issued: None, mark: Arc::default(), mark_file: None }
    }
}

impl Stores {
    /// `section`: that of `own`, with its address. `logs`: the folder with the output of tasks.
    pub(crate) fn new(own: Store, section: StoreSection, logs: PathBuf) -> Self {
        let mark_file = logs.with_file_name(MARK_FILE);
        own.require_mark(fs::read_to_string(&mark_file).ok().filter(|mark| !mark.is_empty()));

        let issued = section.s3.issuer.is_some();
        Self {
            own,
            mark_file: Some(mark_file),
            mark: Arc::default(),
            issued: issued.then(|| Arc::new(Issued { section, logs, open: Mutex::default() })),
        }
    }

    /// The one for no task.
    pub(crate) fn own(&self) -> &Store {
        &self.own
    }

    /// The key of the object that marks the cluster's store, if a leader has named one.
    pub(crate) fn mark(&self) -> Option<String> {
        lock(&self.mark).clone()
    }

    /// From now on, a folder without this mark is not used. Returns whether the mark has changed.
    pub(crate) fn set_mark(&self, mark: Option<String>) -> bool {
        self.own.require_mark(mark.clone());
        let has_changed = std::mem::replace(&mut *lock(&self.mark), mark.clone()) != mark;
        if let Some(file) = self.mark_file.as_ref().filter(|_| has_changed)
            && let Err(error) = fs::write(file, mark.unwrap_or_default())
        {
            warn!(%error, "cannot save the mark of the store");
        }
        has_changed
    }

    /// Whether the store can refuse one workload and accept another.
    pub(crate) fn are_separate(&self) -> bool {
        self.issued.is_some()
    }

    /// Keeps what the leader has granted with the start of a task.
    pub(crate) fn grant(&self, task: &TaskId, grant: &str) {
        let Some(issued) = &self.issued else { return };
        let folder = log_folder(&issued.logs, task);
        let written =
            fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join(GRANT_FILE), grant));
        if let Err(error) = written {
            warn!(%task, %error, "cannot save the grant for the store");
        }
        issued.open(&task.workload, grant);
    }

    /// The one for a task, also after its end.
    pub(crate) fn of(&self, task: &TaskId) -> Store {
        let found = self.issued.as_ref().and_then(|issued| {
            let known = lock(&issued.open).get(&task.workload).cloned();
            known.or_else(|| {
                let grant = fs::read_to_string(log_folder(&issued.logs, task).join(GRANT_FILE));
                issued.open(&task.workload, &grant.unwrap_or_default())
            })
        });
        found.unwrap_or_else(|| self.own.clone())
    }
}

impl Issued {
    fn open(&self, workload: &Name, grant: &str) -> Option<Store> {
        let mut section = self.section.clone();
        section.s3.issuer.as_mut()?.grant = format!("{workload} {grant}");
        let store = Store::open(&section, &section.uri);
        let store =
            store.inspect_err(|error| warn!(%workload, %error, "cannot open the store")).ok()?;
        let mut open = lock(&self.open);
        if open.len() >= OPEN_MAX {
            open.clear();
        }
        open.insert(workload.clone(), store.clone());
        Some(store)
    }
}
