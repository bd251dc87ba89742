//! Finds the facts about this host when the leader asks for them on behalf of `cluster doctor`.

use std::path::PathBuf;
use std::sync::Arc;

use api::config::ClusterConfig;
use api::diagnosis::host::{HostFacts, STORE_WAIT};
use api::protocol::session::WorkerMessage;
use api::protocol::tenant::Isolation;
use store::{Store, StoreError};

use crate::tasks::ledger::Ledger;
use crate::worker::WorkerOptions;

/// The object contains its key.
const OBJECT_BYTES_MAX: u64 = 4_096;

#[derive(Clone)]
pub(crate) struct Examiner {
    config: Arc<ClusterConfig>,
    file: Option<PathBuf>,
    store: Store,
    worker: String,
    version: String,
    isolation: Isolation,
}

impl Examiner {
    pub(crate) fn new(options: &WorkerOptions, store: Store, isolation: Isolation) -> Self {
        let (worker, version) = (options.name.to_string(), options.version.clone());
        let (config, file) = (Arc::new(options.config.clone()), options.config_file.clone());
        Self { config, file, store, worker, version, isolation }
    }

    /// `key`: an object that the leader has just written.
    pub(crate) async fn answer(self, key: String, ledger: Arc<Ledger>) {
        let Self { config, file, store, worker, version, isolation } = self;
        let deadline = tokio::time::Instant::now() + STORE_WAIT;
        let packages = config.worker.packages.clone();
        let python =
            tokio::task::spawn_blocking(move || crate::python_support(packages.as_deref()));
        let read =
            tokio::time::timeout(STORE_WAIT, store.get_bounded(&key, OBJECT_BYTES_MAX)).await;
        let error = match read {
            Ok(Ok(_)) => None,
            Ok(Err(StoreError::NotFound { .. })) => Some(
                "it lacks an object that the leader has just written, so it is another store"
                    .into(),
            ),
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("no answer within {} s", STORE_WAIT.as_secs())),
        };
        let found = move || {
            let mut found = HostFacts::gather(&config, &config.store_uri(), error);
            found.check_file(&config, file.as_deref());
            found
        };
        let Ok(found) = tokio::task::spawn_blocking(found).await else { return };
        // The leader does not wait long, and the other facts matter more.
        let (pythons, python_problems) = match tokio::time::timeout_at(deadline, python).await {
            Ok(Ok(python)) => (python.found, python.problems),
            _ => {
                let seconds = STORE_WAIT.as_secs();
                (
                    Vec::new(),
                    vec![format!("its Pythons have not answered within {seconds} s: check again")],
                )
            }
        };
        let facts =
            Box::new(HostFacts { worker, version, isolation, pythons, python_problems, ..found });
        ledger.answer(&WorkerMessage::Examined { key, time_ms: api::now_ms(), facts });
    }
}
