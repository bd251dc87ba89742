//! Invariants of jobs, commands and replicas, checked in both the golden scripts and the
//! simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use api::ids::Step;
use api::records::{CheckpointRecord, KIND_CHECKPOINT, Phase, Workload};
use api::spec::WorkloadSpec;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::publish;
use coordinator_core::{RecordWrite, Records, Transaction};

/// A shared, decoded workload. Decoding takes most of a test's time, so each version is decoded
/// once.
pub type DecodedWorkload = Rc<Workload<WorkloadSpec>>;

/// Tracks all workloads, and checks their invariants after each transaction.
#[derive(Clone, Default)]
pub struct WorkloadChecker {
    workloads: BTreeMap<String, DecodedWorkload>,
    /// The step of each workload's last checkpoint.
    last_checkpoint_steps: BTreeMap<String, Step>,
    /// The ids of the workloads written since the decisions last settled.
    written_ids: BTreeSet<String>,
    has_written_endpoint: bool,
}

impl WorkloadChecker {
    /// Checks a transaction that was already applied to `records`, and returns the workloads that
    /// it wrote.
    pub fn check_transaction(
        &mut self,
        records: &Records,
        transaction: &Transaction,
    ) -> Vec<DecodedWorkload> {
        let writes =
            transaction.writes.iter().filter(|it| !matches!(it, RecordWrite::Evict { .. }));
        let keys: BTreeSet<_> = writes.map(RecordWrite::key).collect();

        let mut written_workloads = Vec::new();
        for key in keys.iter().filter(|key| WorkloadSpec::KINDS.contains(&key.kind.as_str())) {
            let Some((_, after)) = records.read(&key.kind, &key.id).expect("readable") else {
                self.workloads.remove(&key.id);
                continue;
            };
            let after: DecodedWorkload = Rc::new(after);
            if let Some(before) = self.workloads.insert(key.id.clone(), after.clone()) {
                check_transition(&before, &after);
            }
            self.written_ids.insert(key.id.clone());
            written_workloads.push(after);
        }

        let checkpoints = keys.iter().filter(|key| key.kind == KIND_CHECKPOINT);
        let owners = checkpoints.filter_map(|key| self.workloads.get(key.id.split('/').next()?));
        for workload in written_workloads.iter().chain(owners) {
            check_checkpoint(records, workload, &mut self.last_checkpoint_steps);
        }

        self.has_written_endpoint |= keys.iter().any(|key| key.kind == "endpoint");
        written_workloads
    }

    /// Checks the invariants that hold once the leader has nothing more to write for an input.
    pub fn check_settled(&mut self, records: &Records) {
        let written_ids = std::mem::take(&mut self.written_ids);
        let was_endpoint_written = std::mem::take(&mut self.has_written_endpoint);
        for (id, workload) in &self.workloads {
            match workload.spec {
                WorkloadSpec::Replicas(_) if was_endpoint_written || written_ids.contains(id) => {
                    check_replicas(records, workload);
                }
                _ if written_ids.contains(id) => check_gang(workload),
                _ => {}
            }
        }
    }
}

/// Asserts that a transition is legal: only a user takes a workload out of a terminal phase, the
/// generation never decreases, and no two workloads share an id.
fn check_transition(before: &Workload<WorkloadSpec>, after: &Workload<WorkloadSpec>) {
    let id = &after.id;
    let previous_phase = before.status.phase;
    let phase = after.status.phase;
    let previous_generation = before.status.generation;
    let generation = after.status.generation;

    assert_eq!(before.spec.kind(), after.spec.kind(), "two workloads have the id `{id}`");
    assert!(
        generation >= previous_generation,
        "`{id}` went from {previous_generation} to {generation}"
    );
    assert!(
        !previous_phase.is_terminal()
            || phase == previous_phase
            || phase == Phase::Queued
            || publish::failed_to_publish(&after.status),
        "`{id}` went from {previous_phase} to {phase}"
    );

    let may_start_generation =
        matches!(previous_phase, Phase::Queued | Phase::Starting | Phase::Running)
            && (phase == Phase::Starting || matches!(after.spec, WorkloadSpec::Replicas(_)));
    assert!(
        generation == previous_generation || may_start_generation,
        "`{id}` began {generation} from {previous_phase} to {phase}"
    );
}

/// Asserts that a workload's current checkpoint is recorded. Its step may decrease only if the
/// previous checkpoint is damaged.
fn check_checkpoint(
    records: &Records,
    job: &Workload<WorkloadSpec>,
    last_steps: &mut BTreeMap<String, Step>,
) {
    let Some(checkpoint) = &job.status.checkpoint else { return };
    let id = CheckpointRecord::id(&job.id, checkpoint.step);
    assert!(records.get(KIND_CHECKPOINT, &id).is_some(), "`{id}` is not recorded");

    let previous_step = last_steps.insert(job.id.to_string(), checkpoint.step);
    let is_damaged = |step| {
        let id = CheckpointRecord::id(&job.id, step);
        let record = records.read::<CheckpointRecord>(KIND_CHECKPOINT, &id);
        record.expect("readable").is_some_and(|(_, record)| record.damage_reason.is_some())
    };
    let is_newer = previous_step
        .is_none_or(|previous_step| previous_step <= checkpoint.step || is_damaged(previous_step));
    assert!(is_newer, "`{id}` came after {previous_step:?}");
}

/// Asserts that active replicas match what their endpoint specifies.
fn check_replicas(records: &Records, replicas: &Workload<WorkloadSpec>) {
    let (WorkloadSpec::Replicas(spec), phase) = (&replicas.spec, replicas.status.phase) else {
        return;
    };
    if phase.is_terminal() || phase == Phase::Stopping {
        return;
    }
    let parent = replicas.parent.as_ref().expect("replicas have an owner");
    if parent.kind != "endpoint" {
        return;
    }

    let endpoint = records.read::<EndpointRecord>(&parent.kind, &parent.id);
    let status = endpoint.expect("readable").expect("it outlives its replicas").1.status;
    let mut variants = status.newest_variants().iter().chain(&status.shadow);
    let variant = variants.find(|it| it.workload == replicas.name);
    let is_current = variant.is_some_and(|it| it.replicas_spec() == *spec);
    let is_leaving = status.replaced_workloads.contains(&replicas.name) || status.change.is_some();
    assert!(is_current || is_leaving, "unwanted replicas: `{}` {spec:?} {status:?}", replicas.id);
}

/// Checks the placement and time accounting of a workload's gang (its set of ranks).
fn check_gang(Workload { id, spec, status, .. }: &Workload<WorkloadSpec>) {
    let requested_ranks = match spec {
        WorkloadSpec::Job(job) => job.resources.ranks,
        WorkloadSpec::Command(command) => command.ranks,
        WorkloadSpec::Replicas(_) => return,
    };

    // An engine keeps its head, but its other nodes come and go.
    let has_engine = matches!(spec, WorkloadSpec::Command(command) if command.engine.is_some());
    if status.phase.is_active() && has_engine {
        assert_eq!(status.gang[0].rank.0, 0, "the head is gone: `{id}` {status:?}");
        assert!(status.gang.len() as u32 <= requested_ranks.max(), "too many nodes: `{id}`");
    } else if status.phase.is_active() {
        let ranks: Vec<u32> = status.gang.iter().map(|placement| placement.rank.0).collect();
        // After a regroup, a gang may be below its minimum size, because the surviving ranks
        // reconnect to save their state.
        let min_ranks = if status.regroups == 0 { requested_ranks.min() } else { 1 };
        let is_fully_placed = (min_ranks..=requested_ranks.max()).contains(&(ranks.len() as u32));
        assert!(is_fully_placed, "placed in part: `{id}` {status:?}");

        let expected: Vec<u32> = (0..ranks.len() as u32).collect();
        assert_eq!(ranks, expected, "ranks are numbered without gaps: `{id}` {status:?}");

        // A replica group keeps consecutive ranks, so the order holds within each group.
        let group_size = match spec {
            WorkloadSpec::Command(command) if command.group_size() > 1 => {
                command.group_size() as usize
            }
            _ => ranks.len(),
        };
        assert!(ranks.len().is_multiple_of(group_size), "a group is incomplete: `{id}` {status:?}");
        let is_sorted = status
            .gang
            .chunks(group_size)
            .all(|group| group.iter().map(|placement| &placement.worker).is_sorted());
        assert!(is_sorted, "ranks are numbered worker by worker: `{id}` {status:?}");
    }

    let charged_ms = status.cost.total().rank_ms;
    let goodput_ms = status.goodput.total_ms();
    assert_eq!(
        charged_ms, goodput_ms,
        "what ranks cost and what they did differ: `{id}` {status:?}"
    );
    assert_eq!(status.phase.is_terminal(), status.ended_ms.is_some(), "`{id}` {status:?}");
}
