//! Writes ranks' flight logs (records of their recent activity) and stack dumps to the object
//! store, so that they can be read after the rank exits. If a write fails, the data is lost.
//!
//! A job's *generation* increases each time its ranks form a new process group.

use std::time::Duration;

use api::diagnosis::flight::FlightLog;
use api::diagnosis::stacks::StackDump;
use api::{Name, TaskId};
use serde::Serialize;
use store::keys;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use crate::stores::TaskStores;

/// Time limit for a write.
const PUT_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes diagnostics in the background.
#[derive(Clone)]
pub(crate) struct DiagnosticsWriter {
    stores: TaskStores,
    pending_writes: TaskTracker,
}

impl DiagnosticsWriter {
    pub(crate) fn new(stores: impl Into<TaskStores>) -> Self {
        Self { stores: stores.into(), pending_writes: TaskTracker::new() }
    }

    /// Starts writing a flight log, replacing any earlier one for the same rank and generation.
    pub(crate) fn save_flight_log(&self, task: &TaskId, log: &FlightLog) {
        self.put(task, keys::flight_log(&task.workload, log.generation, log.rank), log);
    }

    /// Starts writing a stack dump, replacing any earlier one for the same rank and generation.
    pub(crate) fn save_stacks(&self, job: &Name, dump: &StackDump) {
        let task = TaskId { workload: job.clone(), generation: dump.generation, rank: dump.rank };
        self.put(&task, keys::stacks(job, dump.generation, dump.rank), dump);
    }

    fn put(&self, task: &TaskId, key: String, document: &impl Serialize) {
        let json = match serde_json::to_vec(document) {
            Ok(json) => json,
            Err(error) => {
                return warn!(key, %error, "cannot write a diagnosis file: it cannot be serialized to JSON");
            }
        };

        let store = self.stores.for_task(task);
        self.pending_writes.spawn(async move {
            match timeout(PUT_TIMEOUT, store.put(&key, json.into())).await {
                Ok(Ok(())) => debug!(key, "wrote a diagnosis file"),
                Ok(Err(error)) => warn!(key, %error, "cannot write a diagnosis file"),
                Err(_) => warn!(key, "cannot write a diagnosis file: the store does not respond"),
            }
        });
    }

    /// Waits for all pending writes.
    pub(crate) async fn finish(&self) {
        self.pending_writes.close();
        self.pending_writes.wait().await;
    }
}
