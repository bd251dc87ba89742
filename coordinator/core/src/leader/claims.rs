//! Which names may be used as ids, because the cluster has claimed them in the store (see `ownership.rs`).
//!
//! The shell claims the name in a client's request before the decision. A record that wants a child waits for the claim.
//! A workload whose name is not claimed gets a numbered id, so a lost or late answer does no harm.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::protocol::command::{Apply, Command};

use super::Leader;
use crate::kinds::Action;
use crate::names;
use crate::ownership::Ownership;
use crate::records::Records;
use crate::transaction::RecordKey;

/// Most answers that are kept. Only those of refused requests stay for long.
const ANSWERS_MAX: usize = 10_000;

/// The claims of one leader.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// Whether the store has granted each name.
    answers: BTreeMap<Name, bool>,
    /// The records that wait for each open claim.
    waiting: BTreeMap<Name, BTreeSet<RecordKey>>,
    /// The open claims that the shell has not taken yet.
    requests: Vec<Name>,
}

impl Claims {
    /// Whether a new workload may use its name as its id.
    pub(super) fn take_grant(&mut self, records: &Records, name: &Name) -> bool {
        self.answers.remove(name).unwrap_or_else(|| Ownership::of(records).is_none())
    }

    /// Requests the claims that the actions of a record need. Returns whether the record must wait for any.
    pub(super) fn request_missing(
        &mut self,
        records: &Records,
        owner: &RecordKey,
        actions: &[Action],
    ) -> bool {
        let mut must_wait = false;
        for action in actions {
            let name = match action {
                Action::Submit(spec) => Some(spec.name()),
                Action::Apply(apply) | Action::ApplyUnowned(apply) => workload_name(apply),
                Action::Resume(..) | Action::Stop(_) | Action::Delete(_) => None,
            };
            let Some(name) = name else { continue };
            if self.answers.contains_key(name) || !needs_claim(records, name) {
                continue;
            }

            if !self.waiting.contains_key(name) {
                self.requests.push(name.clone());
            }
            self.waiting.entry(name.clone()).or_default().insert(owner.clone());
            must_wait = true;
        }
        must_wait
    }
}

/// The name that must be claimed before the leader decides about a command.
pub fn name_to_claim(records: &Records, command: &Command) -> Option<Name> {
    let name = match command {
        Command::Submit { spec, .. } => spec.name(),
        Command::Apply(apply) => workload_name(apply)?,
        _ => return None,
    };
    needs_claim(&records.live_only(), name).then(|| name.clone())
}

fn workload_name(apply: &Apply) -> Option<&Name> {
    names::gives_name_to_workload(&apply.kind).then_some(&apply.name)
}

fn needs_claim(records: &Records, name: &Name) -> bool {
    Ownership::of(records).is_some() && names::can_be_id(records, name)
}

impl Leader {
    /// The names that the shell must claim in the store. It answers each with [`Leader::answer_claim`].
    pub fn take_claim_requests(&mut self) -> Vec<Name> {
        std::mem::take(&mut self.owners.claims.requests)
    }

    /// Notes the store's answer. The records that have waited for it continue with the next decision.
    pub fn answer_claim(&mut self, name: Name, is_granted: bool) {
        for owner in self.owners.claims.waiting.remove(&name).unwrap_or_default() {
            self.owners.look_at(owner);
        }

        let answers = &mut self.owners.claims.answers;
        if answers.len() >= ANSWERS_MAX {
            answers.clear();
        }
        answers.insert(name, is_granted);
    }
}
