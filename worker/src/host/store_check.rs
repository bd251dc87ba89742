//! Verifies that this host sees the cluster's store: the one with the mark that the leader names.
//!
//! A bucket is verified once, because its address cannot change while the worker runs. A folder can be unmounted at any time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use store::StoreError;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::stores::Stores;

/// How long the first check may delay the hello. The leader of a new cluster may just be writing the mark.
const FIRST_CHECK_LIMIT: Duration = Duration::from_secs(3);
/// The first pause within that time. It doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
/// How often to look whether a folder is still mounted.
const MOUNT_INTERVAL: Duration = Duration::from_secs(1);

/// Clones share their state.
#[derive(Clone)]
pub(crate) struct StoreCheck {
    stores: Stores,
    /// The mark that was last found.
    verified: Arc<Mutex<Option<String>>>,
}

impl StoreCheck {
    pub(crate) fn new(stores: Stores) -> Self {
        Self { stores, verified: Arc::default() }
    }

    /// Takes the mark of a leader, and checks the store if the mark is new. The error says what is wrong.
    pub(crate) async fn expect_mark(&self, mark: Option<String>) -> Result<(), String> {
        if !self.stores.set_mark(mark) {
            return Ok(());
        }

        let deadline = Instant::now() + FIRST_CHECK_LIMIT;
        let mut pause = FIRST_PAUSE;
        loop {
            let checked = self.run(FIRST_CHECK_LIMIT).await;
            if checked.is_ok() || Instant::now() + pause >= deadline {
                return checked;
            }
            sleep(pause).await;
            pause *= 2;
        }
    }

    /// Whether the present mark was found, or the leader names none.
    pub(crate) fn has_passed(&self) -> bool {
        let mark = self.stores.mark();
        mark.is_none() || mark == *lock(&self.verified)
    }

    /// Checks the store within `limit`. The error says what is wrong, and what to do.
    pub(crate) async fn run(&self, limit: Duration) -> Result<(), String> {
        let Some(mark) = self.stores.mark() else { return Ok(()) };
        let store = self.stores.own();
        if store.folder().is_none() && self.has_passed() {
            return Ok(());
        }

        let Ok(found) = timeout(limit, self.find_mark(&mark)).await else {
            return Err(format!("{} has not answered within {} s", store.place(), limit.as_secs()));
        };
        *lock(&self.verified) = found.is_ok().then_some(mark);
        found
    }

    async fn find_mark(&self, mark: &str) -> Result<(), String> {
        let store = self.stores.own();
        if store.check_mounted(mark).await.is_err() {
            return Err(self.missing_mark());
        }
        match store.size(mark).await {
            Ok(_) => store.check_key().await.map_err(|error| error.to_string()),
            Err(StoreError::NotFound { .. }) => Err(self.missing_mark()),
            // The credentials work, but their policy was written for a release that did not read the mark.
            Err(StoreError::Denied { .. })
                if store.folder().is_none() && store.check_key().await.is_ok() =>
            {
                warn!(
                    "cannot verify that this is the cluster's store: allow this worker to read `{mark}`"
                );
                Ok(())
            }
            Err(error) => Err(error.to_string()),
        }
    }

    fn missing_mark(&self) -> String {
        format!(
            "{} lacks this cluster's mark: mount it, or correct store.uri; if it was emptied on purpose, restart the \
             coordinators",
            self.stores.own().place()
        )
    }

    /// Returns when a folder that has passed is no longer mounted, with what is wrong.
    pub(crate) async fn unmounted(&self) -> String {
        loop {
            sleep(MOUNT_INTERVAL).await;
            if self.has_passed() && self.stores.own().check_mounted("").await.is_err() {
                *lock(&self.verified) = None;
                return self.missing_mark();
            }
        }
    }
}
