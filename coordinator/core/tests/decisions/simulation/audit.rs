//! The simulation's own account of the cluster. It reads the committed transactions, never the leader's memory, and
//! compares them with what clients have asked for, and with what processes and tasks have really done.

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

/// With the number of a request, the name of a tag that it sets. Nobody removes it.
pub const ASKED: &str = "asked-";

/// The address of an object that arrives for triggers.
pub fn object(number: u64) -> String {
    format!("s3://b/in/{number}")
}

/// What has happened outside the leader.
#[derive(Default)]
pub struct Facts {
    /// The plain processes that have done their work, with the workers that still know it.
    pub finished: BTreeMap<TaskId, Vec<&'static str>>,
    /// The workloads of which a rank has made the last step.
    pub trained: BTreeSet<Name>,
    /// What commands have reported, by their ids.
    pub losses: BTreeMap<String, f64>,
    /// The ids of the workloads whose results were written.
    pub published: BTreeSet<String>,
    /// The events that a webhook has got, with the ids of their messages.
    pub delivered: BTreeMap<String, String>,
}

#[derive(Default)]
pub struct Audit {
    pub book: Book,
    pub facts: Facts,
    pub reach: Reach,
    pub retention_ms: Option<u64>,
    /// It grows when a workload is written.
    pub activity: usize,
    costs: Costs,
    /// What has been done, and must not be done again.
    done: BTreeSet<String>,
    /// The workloads that users have stopped, until they have ended.
    stopped: BTreeSet<RecordKey>,
}

/// One transaction, which the book already has.
struct Commit<'a> {
    now: Millis,
    changes: Vec<Change>,
    /// The request, and the record that is its answer.
    request: Option<(&'a Command, &'a RecordKey)>,
}

impl Commit<'_> {
    /// The request, if it is about this record.
    fn asked(&self, key: &RecordKey) -> Option<&Command> {
        self.request.filter(|(_, subject)| *subject == key).map(|(command, _)| command)
    }

    fn created(&self) -> impl Iterator<Item = &Known> {
        self.changes.iter().filter(|it| it.before.is_none()).filter_map(|it| it.after.as_deref())
    }

    fn removed(&self) -> impl Iterator<Item = &Known> {
        self.changes.iter().filter(|it| it.after.is_none()).filter_map(|it| it.before.as_deref())
    }

    /// Before and after.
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

    /// What must hold when the leader has done all that is due.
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
