//! The shell's part, in a few lines and without a network: decide, commit, apply, then run the
//! effects, one input at a time, with a tick after every commit. Shared by the golden scripts and
//! the random histories; also the place where both check what must always hold.

pub mod archive;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use api::ids::{Generation, NodeId, Secret, Step as TrainStep};
use api::protocol::events::StepMetrics;
use api::protocol::session::WorkerHello;
use api::records::{
    CheckpointRecord, JobRecord, KIND_CHECKPOINT, KIND_JOB, KIND_REPLICAS, Phase, ReplicasRecord,
};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::units::Span;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::experiment;
use coordinator_core::{
    Decision, Input, Leader, LeaderOptions, Millis, Outcome, Records, Transaction,
};

pub const LEASE_MS: u64 = 5_000;
const GRACE_MS: u64 = 10_000;

/// Ticks after one input before it counts as one that never settles.
const TICKS_MAX: usize = 200;

/// What one decision led to.
pub struct Step {
    /// Whether it was a tick that followed a commit.
    pub is_tick: bool,
    pub decision: Decision,
    /// Set when the transaction was applied, or a retry was answered without deciding.
    #[allow(dead_code, reason = "the random histories do not look at it")]
    pub outcome: Option<Outcome>,
}

/// A coordinator without sockets.
pub struct Shell {
    pub records: Records,
    pub leader: Leader,
    pub now: Millis,
    pub log: Vec<Transaction>,
    /// Whether the leader cannot read the archive.
    pub is_behind: bool,
    /// Whether commands whose processes are ranks take the place of jobs, and must keep their invariants.
    pub has_programs: bool,
    /// For the next leader.
    pub retention_ms: Option<u64>,
    index: Arc<archive::Index>,
    archiver: archive::Archiver,
    unarchived: Records,
    node: u64,
    requests: u64,
    phases: BTreeMap<(&'static str, String), (Phase, Generation)>,
    checkpoints: BTreeMap<String, TrainStep>,
    /// The jobs as last decoded, with their versions. Decoding takes most of a test's time.
    decoded: RefCell<BTreeMap<String, (u64, Rc<JobRecord>)>>,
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
        let records = records.with_archive(index.clone());
        let (log, phases, checkpoints) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        let decoded = RefCell::default();
        Self {
            records,
            leader,
            now,
            log,
            is_behind: false,
            has_programs: false,
            retention_ms: None,
            index,
            archiver: Default::default(),
            unarchived: Records::default(),
            node: 1,
            requests: 0,
            phases,
            checkpoints,
            decoded,
        }
    }

    /// Another coordinator takes over; all that was volatile is gone.
    pub fn new_leader(&mut self) {
        self.node += 1;
        self.leader = leader(self.node, &self.records, self.now, self.retention_ms);
        self.archiver = Default::default();
    }

    /// What a leader commits first. False if that was done before.
    pub fn create_default(&mut self) -> bool {
        let Some(transaction) = experiment::create_default(&self.records, self.now) else {
            return false;
        };
        self.records.apply(self.records.applied() + 1, &transaction);
        archive::check_same(&self.records, &mut self.unarchived, &transaction);
        true
    }

    /// The next step of the archiver: it writes a segment, has it recorded, and has its records evicted.
    pub fn archive(&mut self) -> Option<Input> {
        self.archiver.step(&self.records, &self.index)
    }

    /// One input and the ticks that follow it.
    pub fn feed(&mut self, input: Input, request_id: Option<&str>) -> Vec<Step> {
        if let Some(outcome) = request_id.and_then(|id| self.records.outcome(id)) {
            let outcome = Some(outcome.clone());
            return vec![Step { is_tick: false, decision: Decision::default(), outcome }];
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
            self.check();
        }
        steps
    }

    fn decide(&mut self, input: Input, request_id: Option<&str>) -> Step {
        self.index.is_down.store(self.is_behind, Ordering::Relaxed);
        let mut decision = self.leader.decide(&self.records, self.now, input);
        self.index.is_down.store(false, Ordering::Relaxed);
        assert_eq!(self.leader.misled(), None, "a lagging index must not end a term");
        let outcome = decision.transaction.as_mut().map(|transaction| {
            self.requests += 1;
            let own = || format!("own-{}", self.requests);
            transaction.request_id = request_id.map_or_else(own, str::to_owned);
            let decoded = Transaction::decode(&transaction.encode()).expect("decodes");
            assert_eq!(decoded, *transaction);
            let index = self.records.applied() + 1;
            let outcome = self.records.apply(index, transaction);
            assert_eq!(
                outcome,
                Outcome::Committed,
                "the leader is the only writer: {transaction:?}"
            );
            archive::check_same(&self.records, &mut self.unarchived, transaction);
            self.log.push(transaction.clone());
            self.check_phases();
            outcome
        });
        Step { is_tick: false, decision, outcome }
    }

    /// A job, or a command that stands for one.
    pub fn job(&self, name: &str) -> Option<Rc<JobRecord>> {
        let kind = if self.has_programs { KIND_COMMAND } else { KIND_JOB };
        let version = self.records.get(kind, name)?.version;
        let mut decoded = self.decoded.borrow_mut();
        if decoded.get(name).is_none_or(|(known, _)| *known != version) {
            let job = match self.has_programs {
                true => as_job(self.records.read(kind, name).expect("readable")?.1),
                false => self.records.read(kind, name).expect("readable")?.1,
            };
            decoded.insert(name.to_owned(), (version, Rc::new(job)));
        }
        Some(decoded[name].1.clone())
    }

    /// Whether a task of a worker is a rank of its job's current generation.
    #[allow(dead_code, reason = "the golden scripts do not ask")]
    pub fn is_member(&self, worker: &str, task: &api::ids::TaskId) -> bool {
        let job = self.job(task.workload.as_str());
        job.is_some_and(|job| {
            let (name, status) = (&job.id, &job.status);
            status.gang.iter().any(|place| {
                place.worker.as_str() == worker && place.task(name, status.generation) == *task
            })
        })
    }

    pub fn endpoint(&self, name: &str) -> Option<ReplicasRecord> {
        self.records.read(KIND_REPLICAS, name).expect("readable").map(|(_, endpoint)| endpoint)
    }

    pub fn jobs(&self) -> Vec<Rc<JobRecord>> {
        let kind = if self.has_programs { KIND_COMMAND } else { KIND_JOB };
        let ids: Vec<String> = self.records.list(kind, "").map(|(k, _)| k.id.clone()).collect();
        ids.iter().filter_map(|id| self.job(id)).collect()
    }

    pub fn endpoints(&self) -> Vec<ReplicasRecord> {
        let list = self.records.list(KIND_REPLICAS, "");
        let ids: Vec<String> = list.map(|(k, _)| k.id.clone()).collect();
        ids.iter().filter_map(|id| self.endpoint(id)).collect()
    }

    /// The ways a workload may go: a terminal phase is left by a person only, a generation never
    /// goes back, and no two workloads have one id.
    fn check_phases(&mut self) {
        let jobs = self.jobs();
        let endpoints = self.endpoints();
        for job in &jobs {
            let Some(fact) = &job.status.checkpoint else { continue };
            let id = CheckpointRecord::id(&job.id, fact.step);
            assert!(self.records.get(KIND_CHECKPOINT, &id).is_some(), "{id} is not recorded");
            let former = self.checkpoints.insert(job.id.to_string(), fact.step);
            let is_damaged = |step| {
                let id = CheckpointRecord::id(&job.id, step);
                let record = self.records.read::<CheckpointRecord>(KIND_CHECKPOINT, &id);
                record.expect("readable").is_some_and(|(_, record)| record.damaged.is_some())
            };
            let is_newer = former.is_none_or(|former| former <= fact.step || is_damaged(former));
            assert!(is_newer, "{id} came after {former:?}");
        }
        let jobs =
            jobs.iter().map(|j| (KIND_JOB, j.id.to_string(), j.status.phase, j.status.generation));
        let endpoints = endpoints
            .iter()
            .map(|e| (KIND_REPLICAS, e.id.to_string(), e.status.phase, e.status.generation));
        let mut ids = BTreeSet::new();
        for (kind, name, phase, generation) in jobs.chain(endpoints) {
            let key = (kind, name.clone());
            if let Some((was, former)) = self.phases.insert(key, (phase, generation)) {
                assert!(generation >= former, "{kind} {name} went from {former} to {generation}");
                assert!(
                    !was.is_terminal() || phase == was || phase == Phase::Queued,
                    "{kind} {name} went from {was} to {phase}"
                );
                let begins = matches!(was, Phase::Queued | Phase::Starting | Phase::Running)
                    && (phase == Phase::Starting || kind == KIND_REPLICAS);
                assert!(
                    generation == former || begins,
                    "{kind} {name} began {generation} going from {was} to {phase}"
                );
            }
            assert!(ids.insert(name.clone()), "two workloads have the id `{name}`");
        }
    }

    /// What must hold once the decisions have settled.
    fn check(&self) {
        let goes_on = |it: &ReplicasRecord| {
            !it.status.phase.is_terminal() && it.status.phase != Phase::Stopping
        };
        for replicas in self.endpoints().into_iter().filter(goes_on) {
            let parent = replicas.parent.expect("replicas have an owner");
            if parent.kind != "endpoint" {
                continue;
            }
            let found = self.records.read::<EndpointRecord>(&parent.kind, &parent.id);
            let status = found.expect("readable").expect("it outlives its replicas").1.status;
            let mut all = status.newest_variants().iter().chain(&status.shadow);
            let newest = all.find(|it| it.workload == replicas.name);
            let is_current = newest.is_some_and(|it| it.replicas() == replicas.spec);
            let is_leaving = status.replaced.contains(&replicas.name) || status.change.is_some();
            assert!(is_current || is_leaving, "{:?} is not what {status:?} wants", replicas.spec);
        }
        let jobs = self.jobs();
        for job in jobs.iter().filter(|job| job.status.phase.is_active()) {
            let ranks: Vec<u32> = job.status.gang.iter().map(|place| place.rank.0).collect();
            // Members that are too few meet once more, to save what they hold.
            let fewest = match job.status.regroups {
                0 => job.spec.resources.ranks.min(),
                _ => 1,
            };
            let whole = fewest..=job.spec.resources.ranks.max();
            assert!(whole.contains(&(ranks.len() as u32)), "placed in part: {:?}", job.status);
            let expected: Vec<u32> = (0..ranks.len() as u32).collect();
            assert_eq!(ranks, expected, "ranks are numbered without gaps: {:?}", job.status);
            let mut workers: Vec<_> = job.status.gang.iter().map(|place| &place.worker).collect();
            assert!(workers.is_sorted(), "ranks are numbered worker by worker: {:?}", job.status);
            workers.dedup();
        }
        for job in &jobs {
            let (used, book) = (job.status.cost.total().rank_ms, job.status.goodput.total_ms());
            assert_eq!(used, book, "what ranks cost and what they did differ: {:?}", job.status);
        }
        for job in jobs {
            assert_eq!(job.status.phase.is_terminal(), job.status.ended_ms.is_some(), "{job:?}");
        }
    }
}

fn as_job(command: api::records::Workload<CommandSpec>) -> JobRecord {
    let mut spec = api::JobSpec::of_channel("train", "file:///data").expect("a job");
    spec.resources.ranks = command.spec.ranks;
    JobRecord::of(command.id, command.name, spec, command.status)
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

/// The report about a step of which only the number matters.
pub fn metrics(step: TrainStep) -> StepMetrics {
    let (loss, accuracy) = (Some(0.0), Some(0.0));
    StepMetrics { step, last_step: TrainStep(1000), loss, accuracy, ..StepMetrics::default() }
}

/// The first message of a worker without tasks.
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
