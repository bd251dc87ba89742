//! Audits ids on a shared store: the cluster never uses an id that another cluster could use.

use std::collections::BTreeMap;

use api::ids::Name;

use super::{Audit, AuditedCommit, MirroredRecord};

/// The simulated cluster's identifier in the store.
pub const CLUSTER_MARKER: &str = "aaaaaaaa00000000";
/// The start of the marker, which the cluster puts into generated ids unless it was the first.
const CLUSTER_TAG: &str = "aaaaaaaa";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimOwner {
    ThisCluster,
    OtherCluster,
}

/// The ownership records of a store that several clusters share.
pub struct SharedStore {
    is_first_cluster: bool,
    claims: BTreeMap<Name, ClaimOwner>,
}

impl SharedStore {
    pub fn new(is_first_cluster: bool) -> Self {
        Self { is_first_cluster, claims: BTreeMap::new() }
    }

    /// Gives a name to `contender` if it is still free, and returns its owner.
    pub fn claim(&mut self, name: &Name, contender: ClaimOwner) -> ClaimOwner {
        *self.claims.entry(name.clone()).or_insert(contender)
    }

    /// Returns whether an id has a form that only this cluster generates.
    fn is_generated_here(&self, id: &str) -> bool {
        let Some((stem, number)) = id.rsplit_once('-') else { return false };
        let has_tag = stem.ends_with(&format!("-{CLUSTER_TAG}"));
        number.parse::<u64>().is_ok() && (has_tag || self.is_first_cluster)
    }

    fn may_use_id(&self, created: &MirroredRecord) -> bool {
        let id = &created.key.id;
        match &created.workload {
            Some(workload) => {
                let is_claimed = self.claims.get(&workload.id) == Some(&ClaimOwner::ThisCluster);
                is_claimed || self.is_generated_here(id)
            }
            // `r` is the id that a user chooses in `steps.txt`.
            None if created.key.kind == "pipeline-run" => id == "r" || self.is_generated_here(id),
            None => true,
        }
    }
}

impl Audit {
    pub(super) fn check_ownership(&self, commit: &AuditedCommit<'_>) {
        let Some(shared_store) = &self.ground_truth.shared_store else { return };
        for created in commit.created_records() {
            let key = &created.key;
            assert!(shared_store.may_use_id(created), "another cluster may use the id: `{key}`");
        }
    }
}
