//! Invariants of jobs, commands and replicas, checked in both the golden scripts and the
//! simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use api::ids::Step;
use api::records::{CheckpointRecord, KIND_CHECKPOINT, Phase, Workload};
use api::spec::Spec;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::publish;
use coordinator_core::{Records, Transaction, Write};

/// Decoding takes most of a test's time, so each version of a workload is decoded once.
pub type Decoded = Rc<Workload<Spec>>;

/// Tracks all workloads, and checks their invariants after each transaction.
#[derive(Clone, Default)]
pub struct Workloads {
    all: BTreeMap<String, Decoded>,
    /// The step of each workload's last checkpoint.
    checkpoints: BTreeMap<String, Step>,
    /// The ids of the workloads written since the decisions last settled.
    written: BTreeSet<String>,
    has_written_endpoint: bool,
}

impl Workloads {
    /// Checks a transaction that was already applied to `records`, and returns the workloads that
    /// it wrote.
    pub fn follow(&mut self, records: &Records, transaction: &Transaction) -> Vec<Decoded> {
        let writes = transaction.writes.iter().filter(|it| !matches!(it, Write::Evict { .. }));
        let keys: BTreeSet<_> = writes.map(Write::key).collect();

        let mut written = Vec::new();
        for key in keys.iter().filter(|key| Spec::KINDS.contains(&key.kind.as_str())) {
            let Some((_, after)) = records.read(&key.kind, &key.id).expect("readable") else {
                self.all.remove(&key.id);
                continue;
            };
            let after: Decoded = Rc::new(after);
            if let Some(before) = self.all.insert(key.id.clone(), after.clone()) {
                check_change(&before, &after);
            }
            self.written.insert(key.id.clone());
            written.push(after);
        }

        let checkpoints = keys.iter().filter(|key| key.kind == KIND_CHECKPOINT);
        let owners = checkpoints.filter_map(|key| self.all.get(key.id.split('/').next()?));
        for workload in written.iter().chain(owners) {
            check_checkpoint(records, workload, &mut self.checkpoints);
        }

        self.has_written_endpoint |= keys.iter().any(|key| key.kind == "endpoint");
        written
    }

    /// Checks the invariants that hold once the decisions have settled.
    pub fn check_settled(&mut self, records: &Records) {
        let (written, has_endpoint) =
            (std::mem::take(&mut self.written), std::mem::take(&mut self.has_written_endpoint));
        for (id, workload) in &self.all {
            match workload.spec {
                Spec::Replicas(_) if has_endpoint || written.contains(id) => {
                    check_replicas(records, workload);
                }
                _ if written.contains(id) => check_gang(workload),
                _ => {}
            }
        }
    }
}

/// Asserts that a transition is legal: only a user takes a workload out of a terminal phase, the
/// generation never decreases, and no two workloads share an id.
fn check_change(before: &Workload<Spec>, after: &Workload<Spec>) {
    let (id, was, phase) = (&after.id, before.status.phase, after.status.phase);
    let (former, generation) = (before.status.generation, after.status.generation);

    assert_eq!(before.spec.kind(), after.spec.kind(), "two workloads have the id `{id}`");
    assert!(generation >= former, "`{id}` went from {former} to {generation}");
    assert!(
        !was.is_terminal()
            || phase == was
            || phase == Phase::Queued
            || publish::has_failed(&after.status),
        "`{id}` went from {was} to {phase}"
    );

    let begins = matches!(was, Phase::Queued | Phase::Starting | Phase::Running)
        && (phase == Phase::Starting || matches!(after.spec, Spec::Replicas(_)));
    assert!(generation == former || begins, "`{id}` began {generation} from {was} to {phase}");
}

/// Asserts that a workload's checkpoint is recorded, and is older than the previous one only if
/// that one is damaged.
fn check_checkpoint(records: &Records, job: &Workload<Spec>, last: &mut BTreeMap<String, Step>) {
    let Some(fact) = &job.status.checkpoint else { return };
    let id = CheckpointRecord::id(&job.id, fact.step);
    assert!(records.get(KIND_CHECKPOINT, &id).is_some(), "`{id}` is not recorded");

    let former = last.insert(job.id.to_string(), fact.step);
    let is_damaged = |step| {
        let id = CheckpointRecord::id(&job.id, step);
        let record = records.read::<CheckpointRecord>(KIND_CHECKPOINT, &id);
        record.expect("readable").is_some_and(|(_, record)| record.damaged.is_some())
    };
    let is_newer = former.is_none_or(|former| former <= fact.step || is_damaged(former));
    assert!(is_newer, "`{id}` came after {former:?}");
}

/// Asserts that active replicas match what their endpoint specifies.
fn check_replicas(records: &Records, replicas: &Workload<Spec>) {
    let (Spec::Replicas(spec), phase) = (&replicas.spec, replicas.status.phase) else { return };
    if phase.is_terminal() || phase == Phase::Stopping {
        return;
    }
    let parent = replicas.parent.as_ref().expect("replicas have an owner");
    if parent.kind != "endpoint" {
        return;
    }

    let found = records.read::<EndpointRecord>(&parent.kind, &parent.id);
    let status = found.expect("readable").expect("it outlives its replicas").1.status;
    let mut all = status.newest_variants().iter().chain(&status.shadow);
    let newest = all.find(|it| it.workload == replicas.name);
    let is_current = newest.is_some_and(|it| it.replicas() == *spec);
    let is_leaving = status.replaced.contains(&replicas.name) || status.change.is_some();
    assert!(is_current || is_leaving, "unwanted replicas: `{}` {spec:?} {status:?}", replicas.id);
}

fn check_gang(Workload { id, spec, status, .. }: &Workload<Spec>) {
    let asked = match spec {
        Spec::Job(job) => job.resources.ranks,
        Spec::Command(command) => command.ranks,
        Spec::Replicas(_) => return,
    };

    if status.phase.is_active() {
        let ranks: Vec<u32> = status.gang.iter().map(|place| place.rank.0).collect();
        // A gang below its minimum size regroups once more, to save its state.
        let fewest = if status.regroups == 0 { asked.min() } else { 1 };
        let is_whole = (fewest..=asked.max()).contains(&(ranks.len() as u32));
        assert!(is_whole, "placed in part: `{id}` {status:?}");

        let expected: Vec<u32> = (0..ranks.len() as u32).collect();
        assert_eq!(ranks, expected, "ranks are numbered without gaps: `{id}` {status:?}");
        let is_sorted = status.gang.iter().map(|place| &place.worker).is_sorted();
        assert!(is_sorted, "ranks are numbered worker by worker: `{id}` {status:?}");
    }

    let (used, book) = (status.cost.total().rank_ms, status.goodput.total_ms());
    assert_eq!(used, book, "what ranks cost and what they did differ: `{id}` {status:?}");
    assert_eq!(status.phase.is_terminal(), status.ended_ms.is_some(), "`{id}` {status:?}");
}
