//! The simulation's independent model of the cluster. The audit reads the committed transactions,
//! never the leader's memory, and compares them with what clients requested and what processes and
//! tasks really did.

mod book;
mod costs;
mod kept;
mod once;
mod results;

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{Name, TaskId};
use api::protocol::command::Command;
use coordinator_core::{Millis, RecordKey, Transaction};

pub use self::book::Known;
use self::book::{Book, Change};
use self::costs::Costs;
pub use self::costs::{HOSTS, host};
use super::reach::Reach;
use crate::support::Decoded;

/// The prefix of a tag that requests set, followed by the request number. Nothing removes these
/// tags, so a missing one reveals a lost write.
pub const ASKED: &str = "asked-";

/// Returns the URI of the numbered object whose arrival fires triggers.
pub fn object(number: u64) -> String {
    format!("s3://b/in/{number}")
}

/// The events that really happened outside the leader.
#[derive(Default)]
pub struct Facts {
    /// The plain processes that finished their work, each with the workers that still remember
    /// this.
    pub finished: BTreeMap<TaskId, Vec<&'static str>>,
    /// The workloads in which a rank has run the last training step.
    pub trained: BTreeSet<Name>,
    /// The loss that each command reported, by command id.
    pub losses: BTreeMap<String, f64>,
    /// The ids of the workloads whose results were written.
    pub published: BTreeSet<String>,
    /// The events that a webhook received, each with its message id.
    pub delivered: BTreeMap<String, String>,
}

#[derive(Default)]
pub struct Audit {
    pub book: Book,
    pub facts: Facts,
    pub reach: Reach,
    pub retention_ms: Option<u64>,
    /// The number of workload record writes so far.
    pub activity: usize,
    costs: Costs,
    /// Descriptions of the actions that have happened and must not be repeated.
    done: BTreeSet<String>,
    /// The workloads that users have stopped and that have not ended yet.
    stopped: BTreeSet<RecordKey>,
}

/// A transaction that has already been applied to the mirror.
struct Commit<'a> {
    now: Millis,
    changes: Vec<Change>,
    /// The client request, and the key of the record returned in response.
    request: Option<(&'a Command, &'a RecordKey)>,
}

impl Commit<'_> {
    /// Returns the client request if it targets this record.
    fn asked(&self, key: &RecordKey) -> Option<&Command> {
        self.request.filter(|(_, subject)| *subject == key).map(|(command, _)| command)
    }

    fn created(&self) -> impl Iterator<Item = &Known> {
        self.changes.iter().filter(|it| it.before.is_none()).filter_map(|it| it.after.as_deref())
    }

    fn removed(&self) -> impl Iterator<Item = &Known> {
        self.changes.iter().filter(|it| it.after.is_none()).filter_map(|it| it.before.as_deref())
    }

    /// Returns the old and new version of each updated record.
    fn changed(&self) -> impl Iterator<Item = (&Known, &Known)> {
        self.changes.iter().filter_map(|it| it.before.as_deref().zip(it.after.as_deref()))
    }
}

impl Audit {
    pub fn commit(
        &mut self,
        now: Millis,
        transaction: &Transaction,
        workloads: &[Decoded],
        command: Option<&Command>,
    ) {
        self.activity += workloads.len();
        let changes = self.book.follow(transaction, workloads);
        let commit = Commit { now, changes, request: command.zip(transaction.subject.as_ref()) };

        self.check_kept(&commit);
        self.check_once(&commit);
        self.check_results(&commit);
        self.check_costs(&commit);

        commit.created().for_each(|it| self.reach.add(&format!("{} created", it.key.kind), 1));
        commit.changed().for_each(|(before, after)| self.note_reach(before, after));
    }

    /// Checks the invariants that hold once the leader has done all due work.
    pub fn check_after_tick(&mut self, now: Millis) {
        self.check_timers(now);
        self.check_budgets(now);
    }

    fn note_reach(&mut self, before: &Known, after: &Known) {
        let (reach, kind) = (&mut self.reach, &after.key.kind);
        match (before.has_ended, after.has_ended) {
            (false, true) => reach.add(&format!("{kind} {}", after.phase), 1),
            (true, false) => reach.add(&format!("{kind} resumed"), 1),
            _ => {}
        }

        let (old, new) = (&before.record.status, &after.record.status);
        if !old["change"]["rollout"].is_null() && new["change"].is_null() {
            let has_failed = !new["failure"].is_null();
            reach.add(if has_failed { "rollouts given up" } else { "rollouts completed" }, 1);
        }

        for (name, step) in new["steps"].as_object().into_iter().flatten() {
            let is_new = old["steps"][name]["state"] != step["state"];
            reach.note("steps cached", is_new && step["state"] == "cached");
            reach.note("steps retried", is_new && step["state"] == "retrying");
        }
        reach.note("missed times", old["missed"] != new["missed"]);

        let Some((old, new)) = before.workload.as_ref().zip(after.workload.as_ref()) else {
            return;
        };
        let (old, new) = (&old.status, &new.status);
        let (regroups, is_program) = (new.regroups - old.regroups, kind == "command");
        reach.add("regroups", regroups);
        reach.add("programs regrouped", if is_program { regroups } else { 0 });
        reach.add("restarts", new.restarts - old.restarts - regroups);
        reach.note("preemptions", new.preemptions > old.preemptions);

        let has_succeeded = new.phase != old.phase && new.phase == api::records::Phase::Succeeded;
        reach.note("programs succeeded", has_succeeded && is_program && new.checkpoint.is_some());
        let mut moments = new.history.iter().skip(old.history.len());
        reach.note("went back", moments.any(|it| it.text.contains("going back to the checkpoint")));
    }
}
