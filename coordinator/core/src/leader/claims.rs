//! Tracks which names this cluster has claimed in the object store and may therefore use as
//! workload IDs. Several clusters can share a store, and a claim reserves a name for one of them
//! (see `ownership.rs`).
//!
//! For a client request, the coordinator's I/O layer claims the name before the leader decides. A
//! record that creates a child workload waits for the claim instead. A workload whose name is
//! unclaimed gets a numbered ID, so a lost or late result is harmless.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::protocol::command::{ApplyRequest, Command};

use super::Leader;
use crate::kinds::ChildAction;
use crate::names;
use crate::ownership::StoreOwnership;
use crate::records::Records;
use crate::transaction::RecordKey;

/// Limit on cached claim results. Creating the workload consumes its result, so only the results of
/// rejected requests accumulate.
const MAX_CLAIM_RESULTS: usize = 10_000;

/// The leader's pending and completed name claims.
#[derive(Debug, Default)]
pub(super) struct NameClaims {
    /// Whether the store has granted each name.
    results: BTreeMap<Name, bool>,
    /// The records waiting for each pending claim.
    waiters: BTreeMap<Name, BTreeSet<RecordKey>>,
    /// Pending claims that the I/O layer has not picked up yet.
    requests: Vec<Name>,
}

impl NameClaims {
    /// Consumes the claim result for `name`. Returns whether a new workload may use the name as its
    /// ID.
    pub(super) fn take_grant(&mut self, records: &Records, name: &Name) -> bool {
        // Without store ownership, no claim is needed.
        self.results.remove(name).unwrap_or_else(|| StoreOwnership::from_records(records).is_none())
    }

    /// Requests the claims needed by `owner`'s actions. Returns whether `owner` must wait for any.
    pub(super) fn request_missing(
        &mut self,
        records: &Records,
        owner: &RecordKey,
        actions: &[ChildAction],
    ) -> bool {
        let mut must_wait = false;
        for action in actions {
            let name = match action {
                ChildAction::Submit(spec) => Some(spec.name()),
                ChildAction::Apply(apply) | ChildAction::ApplyUnowned(apply) => {
                    workload_name(apply)
                }
                ChildAction::Resume(..) | ChildAction::Stop(_) | ChildAction::Delete(_) => None,
            };
            let Some(name) = name else { continue };
            if self.results.contains_key(name) || !needs_claim(records, name) {
                continue;
            }

            if !self.waiters.contains_key(name) {
                self.requests.push(name.clone());
            }
            self.waiters.entry(name.clone()).or_default().insert(owner.clone());
            must_wait = true;
        }
        must_wait
    }
}

/// Returns the name that must be claimed before the leader handles `command`, if any.
pub fn name_to_claim(records: &Records, command: &Command) -> Option<Name> {
    let name = match command {
        Command::Submit { spec, .. } => spec.name(),
        Command::Apply(apply) => workload_name(apply)?,
        _ => return None,
    };
    needs_claim(&records.live_only(), name).then(|| name.clone())
}

fn workload_name(apply: &ApplyRequest) -> Option<&Name> {
    names::gives_name_to_workload(&apply.kind).then_some(&apply.name)
}

fn needs_claim(records: &Records, name: &Name) -> bool {
    StoreOwnership::from_records(records).is_some() && names::can_be_id(records, name)
}

impl Leader {
    /// Takes the names to claim in the store. The caller reports each result with
    /// [`Leader::record_claim_result`].
    pub fn take_claim_requests(&mut self) -> Vec<Name> {
        std::mem::take(&mut self.reconcile_tracker.claims.requests)
    }

    /// Records the result of a claim. Records that were waiting for it continue in the next
    /// decision.
    pub fn record_claim_result(&mut self, name: Name, is_granted: bool) {
        for owner in self.reconcile_tracker.claims.waiters.remove(&name).unwrap_or_default() {
            self.reconcile_tracker.mark_due(owner);
        }

        let results = &mut self.reconcile_tracker.claims.results;
        if results.len() >= MAX_CLAIM_RESULTS {
            results.clear();
        }
        results.insert(name, is_granted);
    }
}
