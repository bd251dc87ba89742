//! Lets only one cluster at a time adopt a run, and finds the copies of interrupted adoptions.
//!
//! Before it copies anything, a leader creates `owners/adoptions/ORIGINAL_ID/NUMBER` with a
//! conditional write, using the next free number. It rewrites that *claim* periodically, and marks
//! it as finished once the copy is queued or deleted. Claims are never deleted, so no number is
//! used twice.

use std::sync::Arc;
use std::time::Duration;

use api::{Name, lock};
use coordinator_core::store_move::StoreBase;
use serde::{Deserialize, Serialize};
use store::ownership::{BUSY_INTERVAL, LIVENESS_TIMEOUT};
use store::{Store, StoreError, keys, with_retries};
use tokio::time::Instant;
use tracing::{debug, warn};

use super::progress::AdoptionTracker;
use super::search::has_record;
use crate::raft_node::RaftHandle;

const CLAIMS_FOLDER: &str = "owners/adoptions";
const MAX_CLAIM_BYTES: u64 = 64 << 10;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One attempt to adopt a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AdoptionClaim {
    /// The claim's own key.
    key: String,
    /// The marker of the adopting cluster.
    pub(super) cluster: String,
    /// The run's name.
    name: Name,
    /// The id of the copy.
    pub(super) copy_id: Name,
    /// Increases while the adoption is in progress.
    renewals: u64,
    is_finished: bool,
}

impl AdoptionClaim {
    /// Returns the claim that makes adoption `number` of a run, counted from 0. Nothing is written.
    pub(super) fn new(
        name: &Name,
        original_id: &Name,
        number: usize,
        cluster: &str,
        copy_id: &Name,
    ) -> Self {
        Self {
            key: claim_key(original_id, number),
            cluster: cluster.to_owned(),
            name: name.clone(),
            copy_id: copy_id.clone(),
            renewals: 0,
            is_finished: false,
        }
    }

    /// Reads adoption `number` of a run, if there is one.
    pub(super) async fn find(
        store: &Store,
        original_id: &Name,
        number: usize,
    ) -> Result<Option<Self>, StoreError> {
        match Self::read(store, &claim_key(original_id, number)).await {
            Err(error) if error.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }

    async fn read(store: &Store, key: &str) -> Result<Self, StoreError> {
        let json = with_retries(|| store.get_bounded(key, MAX_CLAIM_BYTES)).await?;
        serde_json::from_slice(&json).map_err(|error| {
            StoreError::corrupt(key, format!("it is not a valid adoption claim: {error}"))
        })
    }

    fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// Writes the claim. Returns `false` if another adoption has taken its number.
    pub(super) async fn create(&self, store: &Store) -> Result<bool, StoreError> {
        store.put_if_absent(&self.key, self.to_json().into()).await
    }

    /// Runs `work`, and meanwhile shows other clusters that the adoption is in progress.
    pub(super) async fn renew_during<T>(
        &mut self,
        store: &Store,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = Box::pin(work);
        loop {
            tokio::select! {
                output = &mut work => return output,
                () = self.renew_after_interval(store) => {}
            }
        }
    }

    async fn renew_after_interval(&mut self, store: &Store) {
        tokio::time::sleep(BUSY_INTERVAL).await;
        self.renewals += 1;
        if let Err(error) = store.put(&self.key, self.to_json().into()).await {
            debug!(%error, "cannot renew the claim for `{}`", self.copy_id);
        }
    }

    /// Records that the copy is queued or deleted.
    pub(super) async fn finish(mut self, store: &Store) -> Result<(), StoreError> {
        self.is_finished = true;
        store.put(&self.key, self.to_json().into()).await
    }

    /// Deletes the copy, and then finishes the claim.
    pub(super) async fn abandon(self, store: &Store) -> Result<(), StoreError> {
        let folder = keys::workload(&self.copy_id);
        store.delete_prefix(&folder, |_| false).await?;
        store.remove_empty_folders(&folder);
        self.finish(store).await
    }

    /// Returns whether the claim is still being renewed. This can take [`LIVENESS_TIMEOUT`].
    pub(super) async fn is_in_progress(&self, store: &Store) -> Result<bool, StoreError> {
        let deadline = Instant::now() + LIVENESS_TIMEOUT;
        while !self.is_finished && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            let current = Self::read(store, &self.key).await?;
            if current != *self {
                return Ok(!current.is_finished);
            }
        }
        Ok(false)
    }

    async fn has_description(&self, store: &Store) -> Result<bool, StoreError> {
        match store.size(&keys::run_description(&self.name, &self.copy_id)).await {
            Err(error) if error.is_not_found() => Ok(false),
            result => result.map(|_| true),
        }
    }
}

fn claim_key(original_id: &Name, number: usize) -> String {
    format!("{CLAIMS_FOLDER}/{original_id}/{number}")
}

/// Deletes the copies that this cluster's earlier leaders began, but never queued.
pub(crate) async fn delete_unused_copies(
    store: Store,
    raft: RaftHandle,
    adoptions: Arc<AdoptionTracker>,
) {
    if let Err(error) = finish_interrupted(&store, &raft, &adoptions).await {
        warn!(%error, "cannot look for interrupted adoptions; the next leader will");
    }
}

async fn finish_interrupted(
    store: &Store,
    raft: &RaftHandle,
    adoptions: &AdoptionTracker,
) -> Result<(), StoreError> {
    let Some(store_base) = StoreBase::from_records(&raft.records()) else { return Ok(()) };
    let objects = with_retries(|| store.list(CLAIMS_FOLDER)).await?;

    for object in objects {
        let claim = AdoptionClaim::read(store, &object.key).await?;
        let is_of_this_term = lock(&adoptions.copy_ids).contains(&claim.copy_id);
        if claim.is_finished || claim.cluster != store_base.marker || is_of_this_term {
            continue;
        }

        // After a restore from a backup, a queued copy may have a description but no record.
        let is_recorded = has_record(&raft.records(), &claim.copy_id);
        if is_recorded || claim.has_description(store).await? {
            claim.finish(store).await?;
        } else {
            claim.abandon(store).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use api::config::StoreSection;

    use super::*;

    #[tokio::test]
    async fn only_one_adoption_gets_a_claim_and_an_abandoned_one_leaves_no_copy() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        let [name, first_id, second_id] =
            ["gpt", "gpt-b-01", "gpt-c-01"].map(|id| id.parse::<Name>().expect("a name"));

        let first = AdoptionClaim::new(&name, &name, 0, "b", &first_id);
        let second = AdoptionClaim::new(&name, &name, 0, "c", &second_id);
        assert!(first.create(&store).await.expect("written"));
        assert!(!second.create(&store).await.expect("answered"));

        store.put("jobs/gpt-b-01/shard", "weights".to_owned().into()).await.expect("written");
        first.abandon(&store).await.expect("deleted");
        assert!(store.list("jobs").await.expect("listed").is_empty());

        let stored = AdoptionClaim::find(&store, &name, 0).await.expect("read").expect("kept");
        assert!(!stored.is_in_progress(&store).await.expect("read"));
        assert_eq!(AdoptionClaim::find(&store, &name, 1).await.expect("read"), None);
    }
}
