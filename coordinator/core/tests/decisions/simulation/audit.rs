//! The simulation's independent model of the cluster. The audit reads the committed transactions,
//! never the leader's memory, and compares them with what clients requested and what processes and
//! tasks really did.

mod costs;
mod durability;
mod exactly_once;
mod mirror;
mod ownership;
mod results;

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{Name, TaskId};
use api::protocol::command::Command;
use coordinator_core::{Millis, RecordKey, Transaction};

use self::costs::CostModel;
pub use self::costs::{HOSTS, find_host};
pub use self::mirror::MirroredRecord;
use self::mirror::{RecordChange, RecordMirror};
pub use self::ownership::{CLUSTER_MARKER, ClaimOwner, SharedStore};
use super::coverage::Coverage;
use crate::support::DecodedWorkload;

/// The prefix of a tag that requests set, followed by the request number. Nothing removes these
/// tags, so a missing one reveals a lost write.
pub const REQUEST_TAG_PREFIX: &str = "asked-";

/// Returns the URI of the numbered object whose arrival fires triggers.
pub fn object_uri(number: u64) -> String {
    format!("s3://b/in/{number}")
}

/// The events that really happened outside the leader.
#[derive(Default)]
pub struct GroundTruth {
    /// The plain processes (those that are not training ranks) that finished their work. Each maps
    /// to the workers that still remember that it finished.
    pub finished_tasks: BTreeMap<TaskId, Vec<&'static str>>,
    /// The workloads in which a rank has run the last training step.
    pub trained_workloads: BTreeSet<Name>,
    /// The loss that each command reported, by command id.
    pub losses: BTreeMap<String, f64>,
    /// The ids of the workloads whose results were written.
    pub published_workloads: BTreeSet<String>,
    /// The events that a webhook received, each with its message id.
    pub delivered_events: BTreeMap<String, String>,
    /// `None` if the cluster has the store to itself.
    pub shared_store: Option<SharedStore>,
}

#[derive(Default)]
pub struct Audit {
    pub mirror: RecordMirror,
    pub ground_truth: GroundTruth,
    pub coverage: Coverage,
    pub retention_ms: Option<u64>,
    /// The number of workload record writes so far.
    pub workload_writes: usize,
    costs: CostModel,
    /// Descriptions of the actions that have happened and must not be repeated.
    completed_actions: BTreeSet<String>,
    /// The workloads that users have stopped and that have not ended yet.
    pending_stops: BTreeSet<RecordKey>,
}

/// A transaction that has already been applied to the mirror.
struct AuditedCommit<'a> {
    now: Millis,
    changes: Vec<RecordChange>,
    /// The client request, and the key of the record returned in response.
    request: Option<(&'a Command, &'a RecordKey)>,
}

impl AuditedCommit<'_> {
    /// Returns the client request if it targets this record.
    fn request_for(&self, key: &RecordKey) -> Option<&Command> {
        self.request.filter(|(_, subject)| *subject == key).map(|(command, _)| command)
    }

    fn created_records(&self) -> impl Iterator<Item = &MirroredRecord> {
        self.changes.iter().filter(|it| it.before.is_none()).filter_map(|it| it.after.as_deref())
    }

    fn removed_records(&self) -> impl Iterator<Item = &MirroredRecord> {
        self.changes.iter().filter(|it| it.after.is_none()).filter_map(|it| it.before.as_deref())
    }

    /// Returns the old and new version of each updated record.
    fn updated_records(&self) -> impl Iterator<Item = (&MirroredRecord, &MirroredRecord)> {
        self.changes.iter().filter_map(|it| it.before.as_deref().zip(it.after.as_deref()))
    }
}

impl Audit {
    pub fn check_commit(
        &mut self,
        now: Millis,
        transaction: &Transaction,
        workloads: &[DecodedWorkload],
        command: Option<&Command>,
    ) {
        self.workload_writes += workloads.len();
        let changes = self.mirror.apply_transaction(transaction, workloads);
        let commit =
            AuditedCommit { now, changes, request: command.zip(transaction.subject.as_ref()) };

        self.check_durability(&commit);
        self.check_exactly_once(&commit);
        self.check_results(&commit);
        self.check_costs(&commit);
        self.check_ownership(&commit);

        commit
            .created_records()
            .for_each(|it| self.coverage.add(&format!("{} created", it.key.kind), 1));
        commit.updated_records().for_each(|(before, after)| self.record_coverage(before, after));
    }

    /// Checks the invariants that hold once the leader has done all due work.
    pub fn check_after_tick(&mut self, now: Millis) {
        self.check_timers(now);
        self.check_budgets(now);
    }

    fn record_coverage(&mut self, before: &MirroredRecord, after: &MirroredRecord) {
        let coverage = &mut self.coverage;
        let kind = &after.key.kind;
        match (before.has_ended, after.has_ended) {
            (false, true) => coverage.add(&format!("{kind} {}", after.phase), 1),
            (true, false) => coverage.add(&format!("{kind} resumed"), 1),
            _ => {}
        }

        let old = &before.record.status;
        let new = &after.record.status;
        if !old["change"]["rollout"].is_null() && new["change"].is_null() {
            let has_failed = !new["failure"].is_null();
            coverage.add(if has_failed { "rollouts given up" } else { "rollouts completed" }, 1);
        }

        for (name, step) in new["steps"].as_object().into_iter().flatten() {
            let has_state_changed = old["steps"][name]["state"] != step["state"];
            coverage.count_if("steps cached", has_state_changed && step["state"] == "cached");
            coverage.count_if("steps retried", has_state_changed && step["state"] == "retrying");
        }
        coverage.count_if("missed times", old["missed"] != new["missed"]);

        let Some((old, new)) = before.workload.as_ref().zip(after.workload.as_ref()) else {
            return;
        };
        let old = &old.status;
        let new = &new.status;
        // A regroup continues from the surviving ranks' state. It is also counted in `restarts`.
        let regroups = new.regroups - old.regroups;
        let is_program = kind == "command";
        coverage.add("regroups", regroups);
        coverage.add("programs regrouped", if is_program { regroups } else { 0 });
        coverage.add("restarts", new.restarts - old.restarts - regroups);
        coverage.count_if("preemptions", new.preemptions > old.preemptions);

        let has_succeeded = new.phase != old.phase && new.phase == api::records::Phase::Succeeded;
        coverage.count_if(
            "programs succeeded",
            has_succeeded && is_program && new.checkpoint.is_some(),
        );
        coverage.count_if("adopted runs succeeded", has_succeeded && new.adopted_generation.0 > 0);
        let mut new_history = new.history.iter().skip(old.history.len());
        coverage.count_if(
            "went back",
            new_history.any(|it| it.text.contains("falling back to the checkpoint")),
        );
    }
}
