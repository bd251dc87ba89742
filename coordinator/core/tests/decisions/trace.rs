//! Replays a synthetic trace of GPU jobs through the leader, once with quotas and once in arrival
//! order. `benches/speed/queue.sh` runs the large trace.
//!
//! A start and a checkpoint take 30 s each, during which the GPUs count as idle. A preempted workload loses no other work.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;

use api::caller::Caller;
use api::ids::{NodeId, Step, TaskId};
use api::job::JobSpec;
use api::protocol::command::{ApplyRequest, Command};
use api::protocol::events::ModelArtifact;
use api::protocol::session::{
    CoordinatorMessage, ExitCause, RankOrder, RankReport, StopCause, TaskEvent, WorkerHello,
    WorkerMessage,
};
use api::records::{Phase, Workload};
use api::resources::{GpuList, HostResources};
use api::spec::WorkloadSpec;
use api::units::TimeSpan;
use coordinator_core::{
    Effect, Leader, LeaderInput, LeaderOptions, Millis, Records, SessionId, Transaction,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use serde_json::json;

use crate::support::worker_hello;

const HOST_GPUS: u32 = 8;
const START_OR_SAVE_MS: u64 = 30_000;
const HOUR_MS: f64 = 3_600_000.0;
/// Each project's quota and share of the jobs, in percent. One project requests far more than its
/// quota, and one has no quota.
const PROJECTS: [(u32, u32); 6] = [(30, 25), (25, 15), (20, 15), (10, 10), (5, 25), (0, 10)];
/// Each job size in GPUs, with the percentage of jobs of that size.
const JOB_SIZES: [(u32, u32); 7] = [(1, 50), (2, 12), (4, 14), (8, 14), (16, 5), (32, 3), (64, 2)];

#[derive(Clone, Copy)]
struct TraceConfig {
    jobs: usize,
    gpus: u32,
    seed: u64,
    /// The time between ticks. A real leader ticks every 200 ms, so it finds backfill opportunities
    /// sooner than this replay.
    tick_ms: u64,
}

impl TraceConfig {
    fn quota(&self, project: usize) -> u32 {
        PROJECTS[project].0 * self.gpus / 100
    }
}

#[derive(Clone, Default)]
struct TraceJob {
    project: usize,
    gpus: u32,
    /// Whether this is a user's program, whose processes each use up to a whole host's GPUs. A
    /// built-in job has one rank per GPU.
    is_program: bool,
    priority: i32,
    limit_ms: Option<u64>,
    arrival_ms: u64,
    remaining_ms: u64,
    /// The job's tasks, each with its worker's session and its GPUs.
    tasks: Vec<(SessionId, TaskId, Vec<u32>)>,
    /// When the job started computing. `None` while it is not computing.
    computing_since: Option<u64>,
    is_stopping: bool,
    /// Incremented to cancel the job's scheduled events, each of which carries the value that was
    /// current when it was scheduled.
    event_version: u32,
}

/// Generates batches of up to 20 same-sized jobs that arrive at random times. On average, their
/// demand equals the cluster's GPU capacity.
fn generate_trace(config: TraceConfig) -> Vec<TraceJob> {
    let mut rng = ChaCha8Rng::seed_from_u64(config.seed);
    // A uniform sample in [0, 1), from the top 53 bits.
    let mut uniform = move || (rng.next_u64() >> 11) as f64 / (1_u64 << 53) as f64;
    let pick_weighted = |table: &[(u32, u32)], sample: f64| {
        let mut sum = 0.0;
        let contains_sample = |(_, percent): &(u32, u32)| {
            sum += f64::from(*percent) / 100.0;
            sample < sum
        };
        table.iter().position(contains_sample).unwrap_or(0)
    };

    let mut jobs = Vec::new();
    let mut arrival_fractions = Vec::new();
    while jobs.len() < config.jobs {
        let project = pick_weighted(&PROJECTS, uniform());
        let arrival_fraction = uniform();
        let max_gpus = Some(config.quota(project)).filter(|it| *it > 0).unwrap_or(config.gpus / 4);
        let gpus = JOB_SIZES[pick_weighted(&JOB_SIZES, uniform())].0.min(1 << max_gpus.ilog2());
        let is_program = uniform() < 0.5;
        let priority = if uniform() < 0.05 { 10 } else { 0 };
        let has_limit = uniform() < 0.7;
        for _ in 0..=(uniform() * 20.0) as usize {
            // From 5 minutes to 12 hours.
            let remaining_ms = (300_000.0 * 144_f64.powf(uniform())) as u64;
            // The time limit is 1.2 to 3 times the real duration, plus 15 minutes.
            let limit_ms = (remaining_ms as f64 * (1.2 + 1.8 * uniform())) as u64 + 900_000;
            let limit_ms = has_limit.then_some(limit_ms);
            jobs.push(TraceJob {
                project,
                gpus,
                is_program,
                priority,
                limit_ms,
                remaining_ms,
                ..TraceJob::default()
            });
            arrival_fractions.push(arrival_fraction);
        }
    }

    jobs.truncate(config.jobs);
    let total_gpu_ms: u64 = jobs.iter().map(|job| job.remaining_ms * u64::from(job.gpus)).sum();
    let duration_ms = (total_gpu_ms / u64::from(config.gpus)) as f64;
    jobs.iter_mut()
        .zip(arrival_fractions)
        .for_each(|(job, time)| job.arrival_ms = (time * duration_ms) as u64);
    jobs.sort_by_key(|job| job.arrival_ms);
    jobs
}

/// Returns a job's spec. Without quotas, jobs get no priority either, so the leader keeps the
/// arrival order.
fn workload_spec(job_index: usize, job: &TraceJob, has_quotas: bool) -> WorkloadSpec {
    let queue = json!({ "priority": if has_quotas { job.priority } else { 0 } });
    let name = format!("j{job_index:05}");
    let limit = job.limit_ms.map(TimeSpan::millis);

    if job.is_program {
        let gpus_per_process = job.gpus.min(HOST_GPUS);
        let limits = BTreeMap::from_iter(limit.map(|limit| ("running", limit)));
        let spec = json!({
            "name": name, "argv": ["train"], "ranks": job.gpus / gpus_per_process, "resources": { "gpus": gpus_per_process },
            "limits": limits, "queue": queue,
        });
        return WorkloadSpec::Command(serde_json::from_value(spec).expect("a command"));
    }

    let text = format!(
        "name = '{name}'\nalgorithm = 'transformer'\nbatch.lanes = 64\nstop.max_steps = 1\nrecovery.hang_min = '0s'\n\
         resources = {{ device = 'cuda', ranks = {} }}",
        job.gpus
    );
    let mut spec = JobSpec::parse(&text, "job.toml", Path::new("/"), &[]).expect("a job");
    spec.stop.max_time = limit;
    spec.queue = serde_json::from_value(queue).expect("a section");
    spec.into()
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum JobEvent {
    Arrived,
    StartedComputing,
    Finished,
    CheckpointSaved,
}

struct TraceCluster {
    leader: Leader,
    records: Records,
    now: u64,
    jobs: Vec<TraceJob>,
    /// Scheduled events, as (time, job index, job epoch, event).
    events: BTreeSet<(u64, usize, u32, JobEvent)>,
    used_gpus: BTreeSet<(SessionId, u32)>,
    start_count: usize,
    /// The number of GPUs that are computing for each project.
    computing_gpus: [u32; PROJECTS.len()],
    /// The number of GPUs requested by each project's arrived, unfinished jobs.
    requested_gpus: [u32; PROJECTS.len()],
    /// The number of jobs that have arrived and have no tasks.
    waiting_jobs: usize,
}

impl TraceCluster {
    fn feed(&mut self, input: LeaderInput) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            let decision = self.leader.decide(&self.records, Millis(self.now), input);
            if let Some(Err(rejection)) = decision.reply {
                panic!("refused: {rejection}");
            }
            if let Some(transaction) = decision.transaction {
                let transaction = Transaction { request_id: String::new(), ..transaction };
                self.records.apply(self.records.applied_index() + 1, &transaction);
                inputs.push(LeaderInput::Committed);
            }

            for effect in decision.effects {
                match effect {
                    Effect::Send { session, message } => {
                        inputs.extend(self.simulate_worker(session, message))
                    }
                    Effect::Adopt { job, generation, .. } => {
                        inputs.push(LeaderInput::Adopted {
                            job,
                            generation,
                            checkpoints: Vec::new(),
                        });
                    }
                    _ => {}
                }
            }
        }
    }

    fn simulate_worker(
        &mut self,
        session: SessionId,
        message: CoordinatorMessage,
    ) -> Option<LeaderInput> {
        let index_of = |task: &TaskId| task.workload.as_str()[1..].parse::<usize>().expect("a job");
        match message {
            CoordinatorMessage::Start { task, resources, .. } => {
                let job_index = index_of(&task);
                for gpu in &resources.gpus {
                    assert!(self.used_gpus.insert((session, *gpu)), "{task} shares a GPU");
                }
                if self.jobs[job_index].tasks.is_empty() {
                    (self.start_count, self.waiting_jobs) =
                        (self.start_count + 1, self.waiting_jobs - 1);
                    self.jobs[job_index].is_stopping = false;
                    self.schedule_event(job_index, START_OR_SAVE_MS, JobEvent::StartedComputing);
                }
                self.jobs[job_index].tasks.push((session, task, resources.gpus));
            }
            CoordinatorMessage::Deliver { task, order: RankOrder::Stop { .. } } => {
                let job_index = index_of(&task);
                let job = &mut self.jobs[job_index];
                if !job.tasks.is_empty() && !std::mem::replace(&mut job.is_stopping, true) {
                    self.pause(job_index);
                    self.schedule_event(job_index, START_OR_SAVE_MS, JobEvent::CheckpointSaved);
                }
            }
            CoordinatorMessage::Kill { task, reason } => {
                let job_index = index_of(&task);
                let task_index =
                    self.jobs[job_index].tasks.iter().position(|(_, id, _)| *id == task)?;
                self.pause(job_index);
                return Some(self.exit_task(job_index, task_index, ExitCause::Killed { reason }));
            }
            _ => {}
        }
        None
    }

    fn schedule_event(&mut self, job_index: usize, after_ms: u64, event: JobEvent) {
        self.events.insert((
            self.now + after_ms,
            job_index,
            self.jobs[job_index].event_version,
            event,
        ));
    }

    /// Stops the job's computation, and cancels its scheduled events.
    fn pause(&mut self, job_index: usize) {
        let job = &mut self.jobs[job_index];
        job.event_version += 1;
        if let Some(computing_since) = job.computing_since.take() {
            job.remaining_ms = job.remaining_ms.saturating_sub(self.now - computing_since);
            self.computing_gpus[job.project] -= job.gpus;
        }
    }

    fn exit_task(&mut self, job_index: usize, task_index: usize, cause: ExitCause) -> LeaderInput {
        let (session, task, gpus) = self.jobs[job_index].tasks.remove(task_index);
        gpus.into_iter().for_each(|gpu| assert!(self.used_gpus.remove(&(session, gpu))));
        self.waiting_jobs += usize::from(self.jobs[job_index].tasks.is_empty());
        let message = WorkerMessage::Task {
            task,
            event: TaskEvent::Exited { cause, is_uploading: false, setup_failure: None },
        };
        LeaderInput::WorkerMessage { session, message }
    }

    /// Sends `report` from the job's first `task_count` tasks. With `None`, the tasks report that
    /// they have started.
    fn send_reports(&mut self, job_index: usize, task_count: usize, report: Option<RankReport>) {
        for (session, task, _) in self.jobs[job_index].tasks.clone().into_iter().take(task_count) {
            let event = match report.clone() {
                Some(report) => TaskEvent::Report { generation: task.generation, report },
                None => TaskEvent::Started { pid: 1, is_set_up: false },
            };
            self.feed(LeaderInput::WorkerMessage {
                session,
                message: WorkerMessage::Task { task, event },
            });
        }
    }

    fn handle_event(&mut self, job_index: usize, event: JobEvent, has_quotas: bool) {
        let TraceJob { project, gpus, is_program, remaining_ms, .. } = self.jobs[job_index];
        match event {
            JobEvent::Arrived => {
                self.requested_gpus[project] += gpus;
                self.waiting_jobs += 1;
                let spec = workload_spec(job_index, &self.jobs[job_index], has_quotas);
                let project = if has_quotas { format!("p{project}") } else { String::new() };
                self.feed(project_request(project, Command::Submit { spec }));
            }
            JobEvent::StartedComputing => {
                self.jobs[job_index].computing_since = Some(self.now);
                self.computing_gpus[project] += gpus;
                self.schedule_event(job_index, remaining_ms, JobEvent::Finished);
                if is_program {
                    return self.send_reports(job_index, usize::MAX, None);
                }
                let address = SocketAddr::from(([127, 0, 0, 1], 1));
                let fingerprint = "gpu".into();
                self.send_reports(
                    job_index,
                    usize::MAX,
                    Some(RankReport::Listening { address, fingerprint }),
                );
                self.send_reports(
                    job_index,
                    usize::MAX,
                    Some(RankReport::Running { step: Step(0) }),
                );
            }
            JobEvent::Finished | JobEvent::CheckpointSaved => {
                self.pause(job_index);
                let report = match event {
                    JobEvent::Finished => RankReport::Finished(ModelArtifact::default()),
                    _ => RankReport::Stopped { step: Step(0), cause: StopCause::Order },
                };
                // Rank 0 of a built-in job sends the report. A program sends none.
                self.send_reports(job_index, usize::from(!is_program), Some(report));
                // Remove all tasks at once, before the leader can restart the job.
                let task_indices = 0..self.jobs[job_index].tasks.len();
                let exits: Vec<_> = task_indices
                    .map(|_| self.exit_task(job_index, 0, ExitCause::Completed))
                    .collect();
                exits.into_iter().for_each(|input| self.feed(input));
                // Check the record too, because a program that is preempted while its processes are
                // exiting is started again.
                if event == JobEvent::Finished && self.record(job_index).status.phase.is_terminal()
                {
                    self.requested_gpus[project] -= gpus;
                    self.waiting_jobs -= 1;
                }
            }
        }
    }

    fn record(&self, job_index: usize) -> Workload<WorkloadSpec> {
        let kind = if self.jobs[job_index].is_program { "command" } else { "job" };
        self.records.read(kind, &format!("j{job_index:05}")).expect("readable").expect("a job").1
    }
}

pub fn project_request(project: String, command: Command) -> LeaderInput {
    LeaderInput::Command { caller: Caller { project, ..Caller::with_cluster_token("") }, command }
}

/// Returns the request that sets the numbered project's quota.
pub fn set_project_quota(project_index: usize, quota: serde_json::Value) -> LeaderInput {
    let name = format!("p{project_index}").parse().expect("a name");
    project_request(
        String::new(),
        Command::Apply(ApplyRequest::new("project", name, json!({ "queue": quota }))),
    )
}

/// Returns a leader whose worker leases never expire.
pub fn leader_without_lease_expiry(records: &Records, now: Millis) -> Leader {
    let options = LeaderOptions {
        lease_ms: u64::MAX,
        grace_ms: 0,
        store_uri: String::new(),
        cluster_id: "cohort".into(),
        heartbeat: TimeSpan::seconds(1),
        retention_ms: None,
        should_reconcile: true,
        refuse_ignored_protections: false,
    };
    Leader::new(options, NodeId(1), records, now)
}

struct TraceResult {
    /// The fraction of GPUs that compute while jobs are waiting.
    utilization: f64,
    /// The fraction of its quota that the worst-off project gets while it has enough work to fill
    /// that quota.
    min_quota_share: f64,
}

fn replay_trace(config: TraceConfig, has_quotas: bool) -> TraceResult {
    let records = Records::default();
    let jobs = generate_trace(config);
    let arrivals = jobs
        .iter()
        .enumerate()
        .map(|(job_index, job)| (job.arrival_ms, job_index, 0, JobEvent::Arrived));
    let events = arrivals.collect();
    let leader = leader_without_lease_expiry(&records, Millis(0));
    let mut cluster = TraceCluster {
        leader,
        records,
        now: 0,
        jobs,
        events,
        used_gpus: BTreeSet::new(),
        start_count: 0,
        computing_gpus: [0; PROJECTS.len()],
        requested_gpus: [0; PROJECTS.len()],
        waiting_jobs: 0,
    };

    for host_index in 0..config.gpus / HOST_GPUS {
        let resources =
            HostResources { gpus: GpuList::Count(HOST_GPUS).gpus(), ..HostResources::default() };
        let hello = WorkerHello { resources, ..worker_hello(&format!("w{host_index}"), 64) };
        cluster.feed(LeaderInput::WorkerHello { session: SessionId(host_index.into()), hello });
    }
    for project_index in (0..PROJECTS.len()).filter(|_| has_quotas) {
        let gpus = Some(config.quota(project_index)).filter(|gpus| *gpus > 0);
        cluster.feed(set_project_quota(project_index, json!({ "gpus": gpus })));
    }

    let mut busy_gpu_ms = 0.0;
    let mut contended_gpu_ms = 0.0;
    let mut next_tick_ms = 0;
    let mut received_gpu_ms = [0.0; PROJECTS.len()];
    let mut entitled_gpu_ms = [0.0; PROJECTS.len()];
    let last_arrival = cluster.jobs.last().map_or(0, |job| job.arrival_ms);
    while let Some((time, job_index, event_version, event)) = cluster.events.first().copied() {
        let next_ms = time.min(next_tick_ms);
        let elapsed_ms = (next_ms - cluster.now) as f64;
        cluster.now = next_ms;

        if cluster.waiting_jobs > 0 {
            busy_gpu_ms += elapsed_ms * f64::from(cluster.computing_gpus.iter().sum::<u32>());
            contended_gpu_ms += elapsed_ms * f64::from(config.gpus);
        }

        // GPUs that a project borrows at one time do not make up for a shortfall at another.
        for (project, requested_gpus) in cluster.requested_gpus.into_iter().enumerate() {
            let quota =
                Some(config.quota(project)).filter(|quota| *quota <= requested_gpus).unwrap_or(0);
            received_gpu_ms[project] +=
                elapsed_ms * f64::from(cluster.computing_gpus[project].min(quota));
            entitled_gpu_ms[project] += elapsed_ms * f64::from(quota);
        }

        if next_tick_ms <= time {
            let start_count = cluster.start_count;
            cluster.feed(LeaderInput::Tick);
            // After a tick that started a job, tick again at the real leader's interval.
            next_tick_ms += if cluster.start_count > start_count { 200 } else { config.tick_ms };
        } else if cluster.events.pop_first().is_some()
            && event_version == cluster.jobs[job_index].event_version
        {
            cluster.handle_event(job_index, event, has_quotas);
        }
    }

    let mut wait_hours = Vec::new();
    let mut preemptions = Vec::new();
    let mut longest_waits = [0.0_f64; PROJECTS.len()];
    let mut longest_large_job_wait = 0.0_f64;
    for (job_index, job) in cluster.jobs.iter().enumerate() {
        let status = cluster.record(job_index).status;
        assert_eq!((status.phase, status.failures), (Phase::Succeeded, 0), "{status:?}");
        assert!(has_quotas || status.preemptions == 0, "{status:?}");
        let wait = status.goodput.queued_ms as f64 / HOUR_MS;
        longest_waits[job.project] = longest_waits[job.project].max(wait);
        longest_large_job_wait =
            longest_large_job_wait.max(if job.gpus >= 32 { wait } else { 0.0 });
        wait_hours.push(wait);
        preemptions.push(status.preemptions);
    }

    wait_hours.sort_by(f64::total_cmp);
    let quota_shares = received_gpu_ms
        .iter()
        .zip(entitled_gpu_ms)
        .filter(|(_, entitled_gpu_ms)| *entitled_gpu_ms > 0.0)
        .map(|(received_gpu_ms, entitled_gpu_ms)| received_gpu_ms / entitled_gpu_ms);
    let quota_shares: Vec<f64> = quota_shares.collect();
    let utilization = busy_gpu_ms / contended_gpu_ms;

    println!(
        "{}: {:.0} h in all, jobs arrive for {:.0} h and wait for {:.0} h; {:.1} % of the GPUs compute while jobs wait; the projects get {:.1?} % of their quotas\n  \
         hours in the queue: median {:.2}, mean {:.2}, 99 % {:.1}, longest of each project {longest_waits:.1?}, with 32 GPUs or more {longest_large_job_wait:.1}\n  \
         {} preemptions, at most {} of one job",
        if has_quotas { "with quotas" } else { "in the order of arrival" },
        cluster.now as f64 / HOUR_MS,
        last_arrival as f64 / HOUR_MS,
        contended_gpu_ms / f64::from(config.gpus) / HOUR_MS,
        utilization * 100.0,
        Vec::from_iter(quota_shares.iter().map(|share| share * 100.0)),
        wait_hours[wait_hours.len() / 2],
        wait_hours.iter().sum::<f64>() / wait_hours.len() as f64,
        wait_hours[wait_hours.len() * 99 / 100],
        preemptions.iter().sum::<u32>(),
        preemptions.iter().max().unwrap_or(&0),
    );
    TraceResult { utilization, min_quota_share: quota_shares.into_iter().fold(1.0, f64::min) }
}

#[test]
fn every_job_of_a_trace_ends_and_projects_get_their_quotas() {
    let config = TraceConfig { jobs: 100, gpus: 40, seed: 6, tick_ms: 1_800_000 };
    let with_quotas = replay_trace(config, true);
    let without_quotas = replay_trace(config, false);
    assert!(with_quotas.utilization > 0.8 && with_quotas.min_quota_share > 0.95, "see above");
    assert!(without_quotas.min_quota_share < 0.8, "the trace does not need quotas");
}

#[test]
#[ignore = "measures; run by benches/speed/queue.sh"]
fn large_trace() {
    let env_number = |name: &str, default_value: u64| {
        std::env::var_os(name)
            .map_or(default_value, |it| it.to_string_lossy().parse().expect("a number"))
    };

    let jobs = env_number("JOBS", 10_000) as usize;
    let gpus = env_number("GPUS", 1_000) as u32;
    let config = TraceConfig { jobs, gpus, seed: env_number("SEED", 1), tick_ms: 60_000 };
    let with_quotas = replay_trace(config, true);
    if env_number("COMPARE", 1) == 1 {
        replay_trace(config, false);
    }
    assert!(with_quotas.utilization >= 0.9 && with_quotas.min_quota_share >= 0.95, "see above");
}
