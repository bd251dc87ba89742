//! Verifies that this host sees the cluster's store, by looking for a marker object that the leader
//! names.
//!
//! A bucket is verified once, because its URI cannot change while the worker runs. A folder can be
//! unmounted at any time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use store::StoreError;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::stores::TaskStores;

/// How long the first check may delay the worker's hello message. A new cluster's leader may still
/// be writing the marker.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before the first retry, doubled for each later one.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
/// How often to check that a folder store is still mounted.
const MOUNT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks whether the store has been verified. Clones share their state.
#[derive(Clone)]
pub(crate) struct StoreCheck {
    stores: TaskStores,
    /// The marker that was last found.
    verified_marker: Arc<Mutex<Option<String>>>,
}

impl StoreCheck {
    pub(crate) fn new(stores: TaskStores) -> Self {
        Self { stores, verified_marker: Arc::default() }
    }

    /// Records the leader's marker, and checks the store if the marker has changed.
    pub(crate) async fn expect_marker(&self, marker: Option<String>) -> Result<(), String> {
        if !self.stores.set_marker(marker) {
            return Ok(());
        }

        let deadline = Instant::now() + FIRST_CHECK_TIMEOUT;
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let result = self.run(FIRST_CHECK_TIMEOUT).await;
            if result.is_ok() || Instant::now() + backoff >= deadline {
                return result;
            }
            sleep(backoff).await;
            backoff *= 2;
        }
    }

    /// Returns whether the current marker was found, or the leader names none.
    pub(crate) fn has_passed(&self) -> bool {
        let marker = self.stores.marker();
        marker.is_none() || marker == *lock(&self.verified_marker)
    }

    /// Checks the store within `time_limit`. The error includes advice.
    pub(crate) async fn run(&self, time_limit: Duration) -> Result<(), String> {
        let Some(marker) = self.stores.marker() else { return Ok(()) };
        let store = self.stores.worker_store();
        if store.folder().is_none() && self.has_passed() {
            return Ok(());
        }

        let Ok(result) = timeout(time_limit, self.find_marker(&marker)).await else {
            return Err(format!(
                "{} has not responded within {} s",
                store.location(),
                time_limit.as_secs()
            ));
        };
        *lock(&self.verified_marker) = result.is_ok().then_some(marker);
        result
    }

    async fn find_marker(&self, marker: &str) -> Result<(), String> {
        let store = self.stores.worker_store();
        if store.check_mounted(marker).await.is_err() {
            return Err(self.missing_marker_message());
        }
        match store.size(marker).await {
            Ok(_) => store.check_encryption_key().await.map_err(|error| error.to_string()),
            Err(StoreError::NotFound { .. }) => Err(self.missing_marker_message()),
            // The credentials work but may not read the marker. Accept this, because access
            // policies written for older Cohort releases do not cover it.
            Err(StoreError::Denied { .. })
                if store.folder().is_none() && store.check_encryption_key().await.is_ok() =>
            {
                warn!(
                    "cannot verify that this is the cluster's store: allow this worker to read `{marker}`"
                );
                Ok(())
            }
            Err(error) => Err(error.to_string()),
        }
    }

    fn missing_marker_message(&self) -> String {
        format!(
            "{} is missing this cluster's marker: mount it, or correct store.uri; if it was \
             emptied on purpose, restart the coordinators",
            self.stores.worker_store().location()
        )
    }

    /// Waits until a verified folder store is no longer mounted, and returns the error message.
    pub(crate) async fn wait_until_unmounted(&self) -> String {
        loop {
            sleep(MOUNT_POLL_INTERVAL).await;
            if self.has_passed() && self.stores.worker_store().check_mounted("").await.is_err() {
                *lock(&self.verified_marker) = None;
                return self.missing_marker_message();
            }
        }
    }
}
