//! A minimal in-memory coordinator around the decision core. For each input it decides, commits and
//! applies, with a tick after every commit, and returns the effects. The golden scripts and the
//! simulation share it.

pub mod archive;
mod workloads;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use api::ids::{Generation, NodeId, Secret, Step as TrainStep};
use api::protocol::events::{CheckpointFact, StepMetrics};
use api::protocol::session::WorkerHello;
use api::records::{KIND_REPLICAS, ReplicasRecord};
use api::spec::command::CommandSpec;
use api::units::Span;
use coordinator_core::kinds::experiment;
use coordinator_core::{
    Decision, Input, Leader, LeaderOptions, Millis, Outcome, Records, Transaction,
};

pub use self::workloads::Decoded;
use self::workloads::Workloads;

pub const LEASE_MS: u64 = 5_000;
const GRACE_MS: u64 = 10_000;

/// The most ticks that may follow one input before the decisions count as never settling.
const TICKS_MAX: usize = 200;

/// One decision and its result.
#[derive(Default)]
pub struct Step {
    /// Whether the input was the tick that follows a commit.
    pub is_tick: bool,
    pub decision: Decision,
    /// Set when the transaction was applied, or a retry was answered without deciding.
    pub outcome: Option<Outcome>,
    /// The workloads that the transaction has written.
    pub workloads: Vec<Decoded>,
}

/// A coordinator without sockets.
pub struct Shell {
    pub records: Records,
    pub leader: Leader,
    pub now: Millis,
    pub log: Vec<Transaction>,
    /// Whether the leader cannot read the archive.
    pub is_behind: bool,
    /// The retention period that the next leader will use.
    pub retention_ms: Option<u64>,
    index: Arc<archive::Index>,
    archiver: archive::Archiver,
    /// A copy of the records that is never archived, for comparison.
    unarchived: Records,
    workloads: Workloads,
    node: u64,
    requests: u64,
}

/// The records at one position of the log.
pub struct Saved {
    records: Records,
    unarchived: Records,
    workloads: Workloads,
    position: usize,
}

fn leader(node: u64, records: &Records, now: Millis, retention_ms: Option<u64>) -> Leader {
    let options = LeaderOptions {
        lease_ms: LEASE_MS,
        grace_ms: GRACE_MS,
        cluster_id: "cohort".into(),
        heartbeat: Span::seconds(1),
        retention_ms,
        reconciles: true,
        store_uri: "file:///store".into(),
    };
    Leader::new(options, NodeId(node), records, now)
}

impl Shell {
    pub fn new() -> Self {
        let (records, now) = (Records::default(), Millis(1_767_225_600_000));
        let leader = leader(1, &records, now, None);
        let index = Arc::<archive::Index>::default();

        Self {
            records: records.with_archive(index.clone()),
            leader,
            now,
            log: Vec::new(),
            is_behind: false,
            retention_ms: None,
            index,
            archiver: Default::default(),
            unarchived: Records::default(),
            workloads: Workloads::default(),
            node: 1,
            requests: 0,
        }
    }

    /// Fails over to a new leader, which discards all volatile state.
    pub fn new_leader(&mut self) {
        self.node += 1;
        self.leader = leader(self.node, &self.records, self.now, self.retention_ms);
        self.archiver = Default::default();
    }

    pub fn save(&self) -> Saved {
        let (records, unarchived) = (self.records.clone(), self.unarchived.clone());
        Saved { records, unarchived, workloads: self.workloads.clone(), position: self.log.len() }
    }

    /// Keeps only the first `committed` transactions after `rollback_point`. The caller must then
    /// start a new leader.
    pub fn truncate(&mut self, saved: Saved, committed: usize) {
        let later = self.log.split_off(saved.position);
        (self.records, self.unarchived) = (saved.records, saved.unarchived);
        self.workloads = saved.workloads;
        for transaction in &later[..committed] {
            self.apply(transaction);
        }
    }

    /// Commits a leader's first transaction, which creates the default experiment, unless that was
    /// done before.
    pub fn create_default(&mut self) -> Option<Step> {
        experiment::create_default(&self.records, self.now).map(|it| self.commit(it))
    }

    /// Records the set of workers, if it has changed.
    pub fn call_roll(&mut self) -> Option<Step> {
        self.leader.call_roll(self.now).map(|it| self.commit(it))
    }

    /// Runs the archiver's next step: writing a segment, recording it, or evicting its records.
    pub fn archive(&mut self) -> Option<Input> {
        self.archiver.step(&self.records, &self.index)
    }

    /// Processes one input and the ticks that follow it, and returns their decisions.
    pub fn feed(&mut self, input: Input, request_id: Option<&str>) -> Vec<Step> {
        if let Some(outcome) = request_id.and_then(|id| self.records.outcome(id)) {
            return vec![Step { outcome: Some(outcome.clone()), ..Step::default() }];
        }

        let is_metric = is_metric(&input);
        let is_request = matches!(input, Input::Command { .. });
        let mut steps = vec![self.decide(input, request_id)];
        assert!(
            !(is_metric && steps[0].decision.transaction.is_some()),
            "a metric or heartbeat gave a transaction"
        );

        let reply = &steps[0].decision.reply;
        assert_eq!(reply.is_some(), is_request, "who asks is answered, and nobody else");
        if let Some(Err(refusal)) = reply {
            let text = refusal.to_string();
            assert!(!text.ends_with('.') && !text.is_empty(), "a refusal is a fragment: {text}");
            assert!(steps[0].decision.transaction.is_none(), "refused and written: {text}");
        }

        let ticks_before = steps.len();
        while steps.last().is_some_and(|step| step.decision.transaction.is_some()) {
            assert!(steps.len() - ticks_before < TICKS_MAX, "the decisions never settle");
            let mut step = self.decide(Input::Committed, None);
            step.is_tick = true;
            steps.push(step);
        }

        if steps[0].outcome.is_some() {
            self.workloads.check_settled(&self.records);
        }
        steps
    }

    fn decide(&mut self, input: Input, request_id: Option<&str>) -> Step {
        self.index.is_down.store(self.is_behind, Ordering::Relaxed);
        let mut decision = self.leader.decide(&self.records, self.now, input);
        self.index.is_down.store(false, Ordering::Relaxed);
        assert_eq!(self.leader.misled(), None, "a lagging index must not end a term");

        let Some(transaction) = &mut decision.transaction else {
            return Step { decision, ..Step::default() };
        };

        self.requests += 1;
        let own = || format!("own-{}", self.requests);
        transaction.request_id = request_id.map_or_else(own, str::to_owned);
        let workloads = self.apply(transaction);
        Step { is_tick: false, decision, outcome: Some(Outcome::Committed), workloads }
    }

    pub fn commit(&mut self, transaction: Transaction) -> Step {
        let workloads = self.apply(&transaction);
        let decision = Decision { transaction: Some(transaction), ..Decision::default() };
        Step { is_tick: false, decision, outcome: Some(Outcome::Committed), workloads }
    }

    fn apply(&mut self, transaction: &Transaction) -> Vec<Decoded> {
        let decoded = Transaction::decode(&transaction.encode()).expect("decodes");
        assert_eq!(decoded, *transaction);

        let outcome = self.records.apply(self.records.applied() + 1, transaction);
        assert_eq!(outcome, Outcome::Committed, "the leader is the only writer: {transaction:?}");
        archive::check_same(&self.records, &mut self.unarchived, transaction);

        self.log.push(decoded);
        self.workloads.follow(&self.records, transaction)
    }

    pub fn endpoint(&self, name: &str) -> Option<ReplicasRecord> {
        self.records.read(KIND_REPLICAS, name).expect("readable").map(|(_, endpoint)| endpoint)
    }

    pub fn endpoints(&self) -> Vec<ReplicasRecord> {
        let list = self.records.list(KIND_REPLICAS, "");
        let ids: Vec<String> = list.map(|(k, _)| k.id.clone()).collect();
        ids.iter().filter_map(|id| self.endpoint(id)).collect()
    }
}

fn is_metric(input: &Input) -> bool {
    use api::protocol::session::{RankReport, TaskEvent, WorkerMessage};
    match input {
        Input::WorkerMessage { message, .. } => matches!(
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
pub fn metrics(step: TrainStep) -> StepMetrics {
    let (loss, accuracy) = (Some(0.0), Some(0.0));
    StepMetrics { step, last_step: TrainStep(1000), loss, accuracy, ..StepMetrics::default() }
}

/// Returns a checkpoint without metrics.
pub fn fact(job: &str, generation: Generation, step: u64, digest: &str) -> CheckpointFact {
    CheckpointFact {
        step: TrainStep(step),
        generation,
        manifest_key: format!("{job}/{step:012}-{generation}.json"),
        manifest_digest: digest.to_owned(),
        bytes: 64,
        metrics: Default::default(),
    }
}

/// Returns the first message of a worker that has no tasks.
pub fn hello(name: &str, slots: u32) -> WorkerHello {
    WorkerHello {
        takes_offloads: true,
        holds_points: true,
        takes_secrets: true,
        has_rank_sockets: true,
        level: CommandSpec::LEVEL,
        isolation: api::protocol::tenant::Isolation { can_confine: true, ..Default::default() },
        saving: Vec::new(),
        cluster_id: "cohort".into(),
        token: Secret::new(""),
        name: name.parse().expect("a name"),
        host: format!("host-of-{name}"),
        slots,
        resources: Default::default(),
        price: Default::default(),
        unhealthy: None,
        incarnation: 1,
        version: "0.1.0".into(),
        tasks: Vec::new(),
    }
}
