//! Writes flight logs and stacks of ranks to the object store, so that they can be read after the
//! rank has ended. If the store fails, they are lost.

use std::time::Duration;

use api::diagnosis::flight::FlightLog;
use api::diagnosis::stacks::StackDump;
use api::{Name, TaskId};
use serde::Serialize;
use store::keys;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use crate::stores::Stores;

/// Time limit for a write.
const PUT_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes in the background.
#[derive(Clone)]
pub(crate) struct FlightKeeper {
    stores: Stores,
    puts: TaskTracker,
}

impl FlightKeeper {
    pub(crate) fn new(stores: impl Into<Stores>) -> Self {
        Self { stores: stores.into(), puts: TaskTracker::new() }
    }

    /// Starts to write a flight log. A later one of the same rank and generation replaces it.
    pub(crate) fn keep(&self, task: &TaskId, log: &FlightLog) {
        self.put(task, keys::flight(&task.workload, log.generation, log.rank), log);
    }

    /// Starts to write the stacks of a rank. Later ones of the same rank and generation replace
    /// them.
    pub(crate) fn keep_stacks(&self, job: &Name, dump: &StackDump) {
        let task = TaskId { workload: job.clone(), generation: dump.generation, rank: dump.rank };
        self.put(&task, keys::stacks(job, dump.generation, dump.rank), dump);
    }

    fn put(&self, task: &TaskId, key: String, document: &impl Serialize) {
        let json = match serde_json::to_vec(document) {
            Ok(json) => json,
            Err(error) => {
                return warn!(key, %error, "cannot write a diagnosis file: it has no JSON form");
            }
        };
        let store = self.stores.of(task);
        self.puts.spawn(async move {
            match timeout(PUT_TIMEOUT, store.put(&key, json.into())).await {
                Ok(Ok(())) => debug!(key, "wrote a diagnosis file"),
                Ok(Err(error)) => warn!(key, %error, "cannot write a diagnosis file"),
                Err(_) => warn!(key, "cannot write a diagnosis file: the store does not answer"),
            }
        });
    }

    /// Returns when all writes have ended.
    pub(crate) async fn finish(&self) {
        self.puts.close();
        self.puts.wait().await;
    }
}
