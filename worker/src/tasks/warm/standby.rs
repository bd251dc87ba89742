//! Warms up a spare host for a program that restarts as a whole.
//!
//! Such a program cannot run on the spare host, so nothing is recorded there. Instead, the worker
//! of rank 0 writes the imports of its fork servers to the store, and the spare's worker starts
//! the same servers. The list has one record per line, without the process's environment.

use std::future::pending;
use std::time::{Duration, Instant};

use api::Name;
use store::Store;
use tokio::time::sleep;
use tracing::warn;

use super::server::ServerLease;

/// How often a standby reads the list: at first, and once the list has stopped changing.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// What a task does for its command's spare hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StandbyRole {
    #[default]
    None,
    /// Runs the program, and publishes its imports.
    Publisher,
    /// Prepares the host and preloads the published imports, but never runs the program.
    Standby,
}

impl StandbyRole {
    /// Plays this role until the future is dropped.
    pub(super) async fn run(
        self,
        store: &Store,
        lease: &ServerLease,
        report_ready: impl FnOnce(),
    ) -> ! {
        match self {
            Self::None => {}
            Self::Publisher => publish_imports(store, lease).await,
            Self::Standby => {
                let readiness = async {
                    while !lease.has_ready_server() || lease.is_importing() {
                        sleep(MIN_POLL_INTERVAL).await;
                    }
                    report_ready();
                };
                tokio::join!(preload_imports(store, lease), readiness);
            }
        }
        pending().await
    }
}

fn imports_key(command: &Name) -> String {
    format!("jobs/{command}/files/warm-imports")
}

async fn publish_imports(store: &Store, lease: &ServerLease) {
    let key = imports_key(&lease.task.workload);
    let mut records = lease.subscribe_to_portable_records();
    records.mark_changed();

    while records.changed().await.is_ok() {
        let lines = Vec::from_iter(records.borrow_and_update().values().cloned());
        if !lines.is_empty()
            && let Err(error) = store.put(&key, lines.join("\n").into()).await
        {
            warn!(task = %lease.task, %error, "cannot publish the imports for the spares");
            sleep(RETRY_DELAY).await;
            records.mark_changed();
        }
    }
}

async fn preload_imports(store: &Store, lease: &ServerLease) {
    let key = imports_key(&lease.task.workload);
    let mut current_list = bytes::Bytes::new();
    let mut changed_at = Instant::now();
    let mut applied_at = Instant::now();

    loop {
        // The list is missing until a fork server is ready on the host of rank 0.
        if let Ok(list) = store.get(&key).await {
            let has_changed = list != current_list;
            if has_changed {
                current_list = list;
                changed_at = Instant::now();
            }

            // Applying the same list again replaces a server that has exited.
            if has_changed || applied_at.elapsed() >= MAX_POLL_INTERVAL {
                applied_at = Instant::now();
                for record in String::from_utf8_lossy(&current_list).lines() {
                    lease.record(None, record);
                }
            }
        }
        sleep((changed_at.elapsed() / 20).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}
