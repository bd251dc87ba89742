//! A minimal in-memory coordinator around the decision core. For each input it decides, commits and
//! applies, and returns the effects. Every commit is followed by a `LeaderInput::Committed`, called
//! a tick here. The golden scripts and the simulation share this harness.

pub mod archive;
mod workloads;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use api::ids::{Generation, NodeId, Secret, Step as TrainStep};
use api::protocol::events::{CheckpointInfo, StepMetrics};
use api::protocol::session::WorkerHello;
use api::records::{KIND_REPLICAS, ReplicasRecord};
use api::units::TimeSpan;
use coordinator_core::kinds::experiment;
use coordinator_core::{
    Decision, Leader, LeaderInput, LeaderOptions, Millis, Records, Transaction, TransactionOutcome,
};

pub use self::workloads::DecodedWorkload;
use self::workloads::WorkloadChecker;

pub const LEASE_MS: u64 = 5_000;
const GRACE_MS: u64 = 10_000;

/// Maximum number of ticks after one input before the decisions count as never settling.
const MAX_TICKS_PER_INPUT: usize = 200;

/// A leader decision and its result.
#[derive(Default)]
pub struct DecisionStep {
    /// Whether the input was the tick that follows a commit.
    pub is_tick: bool,
    pub decision: Decision,
    /// Set when the transaction was applied, or a retry was answered without deciding.
    pub outcome: Option<TransactionOutcome>,
    /// The workloads that the transaction has written.
    pub workloads: Vec<DecodedWorkload>,
}

/// A coordinator without sockets.
pub struct LeaderHarness {
    pub records: Records,
    pub leader: Leader,
    pub now: Millis,
    pub log: Vec<Transaction>,
    /// Whether the archive index is lagging, so that the leader's archive reads fail.
    pub is_index_behind: bool,
    /// The retention period that the next leader will use.
    pub retention_ms: Option<u64>,
    index: Arc<archive::MockArchiveIndex>,
    archiver: archive::MockArchiver,
    /// A copy of the records that is never archived, for comparison.
    unarchived: Records,
    workload_checker: WorkloadChecker,
    node_id: u64,
    request_count: u64,
}

/// The records at one position of the log.
pub struct RollbackPoint {
    records: Records,
    unarchived: Records,
    workload_checker: WorkloadChecker,
    log_position: usize,
}

fn create_leader(
    node_id: u64,
    records: &Records,
    now: Millis,
    retention_ms: Option<u64>,
) -> Leader {
    let options = LeaderOptions {
        lease_ms: LEASE_MS,
        grace_ms: GRACE_MS,
        cluster_id: "cohort".into(),
        heartbeat: TimeSpan::seconds(1),
        retention_ms,
        should_reconcile: true,
        store_uri: "file:///store".into(),
        refuse_ignored_protections: false,
    };
    Leader::new(options, NodeId(node_id), records, now)
}

impl LeaderHarness {
    pub fn new() -> Self {
        let records = Records::default();
        // 2026-01-01 00:00 UTC.
        let now = Millis(1_767_225_600_000);
        let leader = create_leader(1, &records, now, None);
        let index = Arc::<archive::MockArchiveIndex>::default();

        Self {
            records: records.with_archive(index.clone()),
            leader,
            now,
            log: Vec::new(),
            is_index_behind: false,
            retention_ms: None,
            index,
            archiver: Default::default(),
            unarchived: Records::default(),
            workload_checker: WorkloadChecker::default(),
            node_id: 1,
            request_count: 0,
        }
    }

    /// Fails over to a new leader, which discards all volatile state.
    pub fn fail_over(&mut self) {
        self.node_id += 1;
        self.leader = create_leader(self.node_id, &self.records, self.now, self.retention_ms);
        self.archiver = Default::default();
    }

    pub fn save_rollback_point(&self) -> RollbackPoint {
        let records = self.records.clone();
        let unarchived = self.unarchived.clone();
        RollbackPoint {
            records,
            unarchived,
            workload_checker: self.workload_checker.clone(),
            log_position: self.log.len(),
        }
    }

    /// Keeps only the first `committed` transactions after `rollback_point`. The caller must then
    /// start a new leader.
    pub fn truncate_log(&mut self, rollback_point: RollbackPoint, committed: usize) {
        let later_transactions = self.log.split_off(rollback_point.log_position);
        self.records = rollback_point.records;
        self.unarchived = rollback_point.unarchived;
        self.workload_checker = rollback_point.workload_checker;
        for transaction in &later_transactions[..committed] {
            self.apply(transaction);
        }
    }

    /// Commits a leader's first transaction, which creates the default experiment, unless that was
    /// done before.
    pub fn create_default_experiment(&mut self) -> Option<DecisionStep> {
        experiment::create_default(&self.records, self.now).map(|it| self.commit(it))
    }

    /// Records the set of workers, if it has changed.
    pub fn record_worker_set(&mut self) -> Option<DecisionStep> {
        self.leader.update_roster(self.now).map(|it| self.commit(it))
    }

    /// Runs the archiver's next step: writing a segment, recording it, or evicting its records.
    pub fn step_archiver(&mut self) -> Option<LeaderInput> {
        self.archiver.step(&self.records, &self.index)
    }

    /// Processes one input and the ticks that follow it, and returns their decisions.
    pub fn feed(&mut self, input: LeaderInput, request_id: Option<&str>) -> Vec<DecisionStep> {
        if let Some(outcome) = request_id.and_then(|id| self.records.request_outcome(id)) {
            return vec![DecisionStep {
                outcome: Some(outcome.clone()),
                ..DecisionStep::default()
            }];
        }

        let is_metric = is_metric_or_heartbeat(&input);
        let is_request = matches!(input, LeaderInput::Command { .. });
        let mut steps = vec![self.decide(input, request_id)];
        assert!(
            !(is_metric && steps[0].decision.transaction.is_some()),
            "a metric or heartbeat gave a transaction"
        );

        let reply = &steps[0].decision.reply;
        assert_eq!(reply.is_some(), is_request, "who asks is answered, and nobody else");
        if let Some(Err(rejection)) = reply {
            let message = rejection.to_string();
            assert!(
                !message.ends_with('.') && !message.is_empty(),
                "a refusal is a fragment: {message}"
            );
            assert!(steps[0].decision.transaction.is_none(), "refused and written: {message}");
        }

        let initial_step_count = steps.len();
        while steps.last().is_some_and(|step| step.decision.transaction.is_some()) {
            assert!(
                steps.len() - initial_step_count < MAX_TICKS_PER_INPUT,
                "the decisions never settle"
            );
            let mut step = self.decide(LeaderInput::Committed, None);
            step.is_tick = true;
            steps.push(step);
        }

        if steps[0].outcome.is_some() {
            self.workload_checker.check_settled(&self.records);
        }
        steps
    }

    fn decide(&mut self, input: LeaderInput, request_id: Option<&str>) -> DecisionStep {
        self.index.is_down.store(self.is_index_behind, Ordering::Relaxed);
        let mut decision = self.leader.decide(&self.records, self.now, input);
        self.index.is_down.store(false, Ordering::Relaxed);
        assert_eq!(self.leader.archive_error(), None, "a lagging index must not end a term");

        let Some(transaction) = &mut decision.transaction else {
            return DecisionStep { decision, ..DecisionStep::default() };
        };

        self.request_count += 1;
        let generated_id = || format!("own-{}", self.request_count);
        transaction.request_id = request_id.map_or_else(generated_id, str::to_owned);
        let workloads = self.apply(transaction);
        DecisionStep {
            is_tick: false,
            decision,
            outcome: Some(TransactionOutcome::Committed),
            workloads,
        }
    }

    pub fn commit(&mut self, transaction: Transaction) -> DecisionStep {
        let workloads = self.apply(&transaction);
        let decision = Decision { transaction: Some(transaction), ..Decision::default() };
        DecisionStep {
            is_tick: false,
            decision,
            outcome: Some(TransactionOutcome::Committed),
            workloads,
        }
    }

    fn apply(&mut self, transaction: &Transaction) -> Vec<DecodedWorkload> {
        let decoded = Transaction::decode(&transaction.encode()).expect("decodes");
        assert_eq!(decoded, *transaction);

        let outcome = self.records.apply(self.records.applied_index() + 1, transaction);
        assert_eq!(
            outcome,
            TransactionOutcome::Committed,
            "the leader is the only writer: {transaction:?}"
        );
        archive::assert_archiving_is_transparent(&self.records, &mut self.unarchived, transaction);

        self.log.push(decoded);
        self.workload_checker.check_transaction(&self.records, transaction)
    }

    pub fn endpoint(&self, name: &str) -> Option<ReplicasRecord> {
        self.records.read(KIND_REPLICAS, name).expect("readable").map(|(_, endpoint)| endpoint)
    }

    pub fn replicas_records(&self) -> Vec<ReplicasRecord> {
        let list = self.records.list(KIND_REPLICAS, "");
        let ids: Vec<String> = list.map(|(key, _)| key.id.clone()).collect();
        ids.iter().filter_map(|id| self.endpoint(id)).collect()
    }
}

fn is_metric_or_heartbeat(input: &LeaderInput) -> bool {
    use api::protocol::session::{RankReport, TaskEvent, WorkerMessage};
    match input {
        LeaderInput::WorkerMessage { message, .. } => matches!(
            message,
            WorkerMessage::Heartbeat
                | WorkerMessage::Task {
                    event: TaskEvent::Report {
                        report: RankReport::Step(_)
                            | RankReport::Evaluation(_)
                            | RankReport::Busy { .. },
                        ..
                    },
                    ..
                }
        ),
        _ => false,
    }
}

/// Returns placeholder metrics for a training step.
pub fn step_metrics(step: TrainStep) -> StepMetrics {
    let loss = Some(0.0);
    let accuracy = Some(0.0);
    StepMetrics { step, last_step: TrainStep(1000), loss, accuracy, ..StepMetrics::default() }
}

/// Returns a checkpoint without metrics.
pub fn test_checkpoint(
    job: &str,
    generation: Generation,
    step: u64,
    digest: &str,
) -> CheckpointInfo {
    CheckpointInfo {
        step: TrainStep(step),
        generation,
        manifest_key: format!("{job}/{step:012}-{generation}.json"),
        manifest_digest: digest.to_owned(),
        bytes: 64,
        metrics: Default::default(),
    }
}

/// Returns the first message of a worker that has no tasks.
pub fn worker_hello(name: &str, slots: u32) -> WorkerHello {
    WorkerHello {
        supports_offloads: true,
        buffers_metric_points: true,
        accepts_task_secrets: true,
        has_rank_sockets: true,
        level: api::protocol::session::CURRENT_LEVEL,
        snapshot_address: None,
        isolation: api::protocol::tenant::IsolationSupport {
            can_confine: true,
            ..Default::default()
        },
        missing_capabilities: Vec::new(),
        uploading_tasks: Vec::new(),
        cluster_id: "cohort".into(),
        token: Secret::new(""),
        name: name.parse().expect("a name"),
        host: format!("host-of-{name}"),
        slots,
        resources: Default::default(),
        price: Default::default(),
        unhealthy_reason: None,
        incarnation: 1,
        version: "0.1.0".into(),
        tasks: Vec::new(),
    }
}
