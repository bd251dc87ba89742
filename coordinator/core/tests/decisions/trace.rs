//! Replays a synthetic trace of GPU jobs through the leader, once with quotas and once in arrival
//! order. `benches/queue.sh` runs the large trace.
//!
//! A start and a checkpoint take 30 s each, during which the GPUs count as idle. A preempted workload loses no other work.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;

use api::caller::Caller;
use api::ids::{NodeId, Step, TaskId};
use api::job::JobSpec;
use api::protocol::command::{Apply, Command};
use api::protocol::events::ModelFact;
use api::protocol::session::{
    CoordinatorMessage, ExitCause, RankOrder, RankReport, StopCause, TaskEvent, WorkerHello,
    WorkerMessage,
};
use api::records::{Phase, Workload};
use api::resources::{GpuList, HostResources};
use api::spec::Spec;
use api::units::Span;
use coordinator_core::{
    Effect, Input, Leader, LeaderOptions, Millis, Records, SessionId, Transaction,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use serde_json::json;

use crate::support::hello;

const HOST_GPUS: u32 = 8;
const DELAY_MS: u64 = 30_000;
const HOUR_MS: f64 = 3_600_000.0;
/// Each project's quota and share of the jobs, in percent. One project requests far more than its
/// quota, and one has no quota.
const PROJECTS: [(u32, u32); 6] = [(30, 25), (25, 15), (20, 15), (10, 10), (5, 25), (0, 10)];
/// Each job size in GPUs, with the percentage of jobs of that size.
const SIZES: [(u32, u32); 7] = [(1, 50), (2, 12), (4, 14), (8, 14), (16, 5), (32, 3), (64, 2)];

#[derive(Clone, Copy)]
struct Setting {
    jobs: usize,
    gpus: u32,
    seed: u64,
    /// The time between ticks. A real leader uses 200 ms, so it finds backfill opportunities
    /// sooner.
    tick_ms: u64,
}

impl Setting {
    fn quota(&self, project: usize) -> u32 {
        PROJECTS[project].0 * self.gpus / 100
    }
}

#[derive(Clone, Default)]
struct Job {
    project: usize,
    gpus: u32,
    /// A program uses up to a whole host per process. A built-in job has one rank per GPU.
    is_program: bool,
    priority: i32,
    limit_ms: Option<u64>,
    arrival_ms: u64,
    left_ms: u64,
    /// The job's tasks, each with its worker's session and its GPUs.
    tasks: Vec<(SessionId, TaskId, Vec<u32>)>,
    /// When the job started computing. `None` while it is not computing.
    since: Option<u64>,
    is_stopping: bool,
    /// Events scheduled in an earlier epoch are ignored.
    epoch: u32,
}

/// Generates batches of up to 20 same-sized jobs that arrive at random times. On average, their
/// demand equals the cluster's GPU capacity.
fn trace(setting: Setting) -> Vec<Job> {
    let mut random = ChaCha8Rng::seed_from_u64(setting.seed);
    let mut unit = move || (random.next_u64() >> 11) as f64 / (1_u64 << 53) as f64;
    let pick = |table: &[(u32, u32)], unit: f64| {
        let mut sum = 0.0;
        let is_it = |(_, percent): &(u32, u32)| {
            sum += f64::from(*percent) / 100.0;
            unit < sum
        };
        table.iter().position(is_it).unwrap_or(0)
    };

    let (mut jobs, mut times) = (Vec::new(), Vec::new());
    while jobs.len() < setting.jobs {
        let (project, time) = (pick(&PROJECTS, unit()), unit());
        let most = Some(setting.quota(project)).filter(|it| *it > 0).unwrap_or(setting.gpus / 4);
        let gpus = SIZES[pick(&SIZES, unit())].0.min(1 << most.ilog2());
        let (is_program, priority) = (unit() < 0.5, if unit() < 0.05 { 10 } else { 0 });
        let has_limit = unit() < 0.7;
        for _ in 0..=(unit() * 20.0) as usize {
            // From 5 minutes to 12 hours.
            let left_ms = (300_000.0 * 144_f64.powf(unit())) as u64;
            let limit_ms = (left_ms as f64 * (1.2 + 1.8 * unit())) as u64 + 900_000;
            let limit_ms = has_limit.then_some(limit_ms);
            jobs.push(Job {
                project,
                gpus,
                is_program,
                priority,
                limit_ms,
                left_ms,
                ..Job::default()
            });
            times.push(time);
        }
    }

    jobs.truncate(setting.jobs);
    let work: u64 = jobs.iter().map(|job| job.left_ms * u64::from(job.gpus)).sum();
    let length = (work / u64::from(setting.gpus)) as f64;
    jobs.iter_mut().zip(times).for_each(|(job, time)| job.arrival_ms = (time * length) as u64);
    jobs.sort_by_key(|job| job.arrival_ms);
    jobs
}

/// Returns a job's spec. Without quotas, jobs get no priority either, so the leader keeps the
/// arrival order.
fn spec(number: usize, job: &Job, has_quotas: bool) -> Spec {
    let queue = json!({ "priority": if has_quotas { job.priority } else { 0 } });
    let (name, limit) = (format!("j{number:05}"), job.limit_ms.map(Span::millis));

    if job.is_program {
        let each = job.gpus.min(HOST_GPUS);
        let limits = BTreeMap::from_iter(limit.map(|limit| ("running", limit)));
        let spec = json!({
            "name": name, "argv": ["train"], "ranks": job.gpus / each, "resources": { "gpus": each },
            "limits": limits, "queue": queue,
        });
        return Spec::Command(serde_json::from_value(spec).expect("a command"));
    }

    let text = format!(
        "name = '{name}'\nalgorithm = 'transformer'\nbatch.lanes = 64\nstop.max_steps = 1\nrecovery.hang_min = '0s'\n\
         resources = {{ device = 'cuda', ranks = {} }}",
        job.gpus
    );
    let mut spec = JobSpec::parse(&text, "job.toml", Path::new("/"), &[]).expect("a job");
    (spec.stop.max_time, spec.queue) = (limit, serde_json::from_value(queue).expect("a section"));
    spec.into()
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Arrives,
    Runs,
    Finishes,
    HasSaved,
}

struct Cluster {
    leader: Leader,
    records: Records,
    now: u64,
    jobs: Vec<Job>,
    /// Scheduled events, as (time, job index, job epoch, event).
    events: BTreeSet<(u64, usize, u32, Event)>,
    taken: BTreeSet<(SessionId, u32)>,
    starts: usize,
    /// The number of GPUs that are computing for each project.
    computing: [u32; PROJECTS.len()],
    /// The number of GPUs requested by each project's arrived, unfinished jobs.
    wanted: [u32; PROJECTS.len()],
    /// The number of jobs that have arrived and have no tasks.
    waiting: usize,
}

impl Cluster {
    fn feed(&mut self, input: Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            let decision = self.leader.decide(&self.records, Millis(self.now), input);
            if let Some(Err(refusal)) = decision.reply {
                panic!("refused: {refusal}");
            }
            if let Some(transaction) = decision.transaction {
                let transaction = Transaction { request_id: String::new(), ..transaction };
                self.records.apply(self.records.applied() + 1, &transaction);
                inputs.push(Input::Committed);
            }

            for effect in decision.effects {
                match effect {
                    Effect::Send { session, message } => inputs.extend(self.obey(session, message)),
                    Effect::Adopt { job, generation, .. } => {
                        inputs.push(Input::Adopted { job, generation, facts: Vec::new() });
                    }
                    _ => {}
                }
            }
        }
    }

    fn obey(&mut self, session: SessionId, message: CoordinatorMessage) -> Option<Input> {
        let number = |task: &TaskId| task.workload.as_str()[1..].parse::<usize>().expect("a job");
        match message {
            CoordinatorMessage::Start { task, resources, .. } => {
                let number = number(&task);
                for gpu in &resources.gpus {
                    assert!(self.taken.insert((session, *gpu)), "{task} shares a GPU");
                }
                if self.jobs[number].tasks.is_empty() {
                    (self.starts, self.waiting) = (self.starts + 1, self.waiting - 1);
                    self.jobs[number].is_stopping = false;
                    self.plan(number, DELAY_MS, Event::Runs);
                }
                self.jobs[number].tasks.push((session, task, resources.gpus));
            }
            CoordinatorMessage::Deliver { task, order: RankOrder::Stop { .. } } => {
                let number = number(&task);
                let job = &mut self.jobs[number];
                if !job.tasks.is_empty() && !std::mem::replace(&mut job.is_stopping, true) {
                    self.pause(number);
                    self.plan(number, DELAY_MS, Event::HasSaved);
                }
            }
            CoordinatorMessage::Kill { task, reason } => {
                let number = number(&task);
                let at = self.jobs[number].tasks.iter().position(|(_, id, _)| *id == task)?;
                self.pause(number);
                return Some(self.exit(number, at, ExitCause::Killed { reason }));
            }
            _ => {}
        }
        None
    }

    fn plan(&mut self, number: usize, after_ms: u64, event: Event) {
        self.events.insert((self.now + after_ms, number, self.jobs[number].epoch, event));
    }

    /// Stops the job's computation, and cancels its scheduled events.
    fn pause(&mut self, number: usize) {
        let job = &mut self.jobs[number];
        job.epoch += 1;
        if let Some(since) = job.since.take() {
            job.left_ms = job.left_ms.saturating_sub(self.now - since);
            self.computing[job.project] -= job.gpus;
        }
    }

    fn exit(&mut self, number: usize, at: usize, cause: ExitCause) -> Input {
        let (session, task, gpus) = self.jobs[number].tasks.remove(at);
        gpus.into_iter().for_each(|gpu| assert!(self.taken.remove(&(session, gpu))));
        self.waiting += usize::from(self.jobs[number].tasks.is_empty());
        let message = WorkerMessage::Task {
            task,
            event: TaskEvent::Exited { cause, saving: false, setup: None },
        };
        Input::WorkerMessage { session, message }
    }

    /// Sends `report` from the job's first `task_count` tasks. With `None`, the tasks report that
    /// they have started.
    fn say(&mut self, number: usize, tasks: usize, report: Option<RankReport>) {
        for (session, task, _) in self.jobs[number].tasks.clone().into_iter().take(tasks) {
            let event = match report.clone() {
                Some(report) => TaskEvent::Report { generation: task.generation, report },
                None => TaskEvent::Started { pid: 1, is_set_up: false },
            };
            self.feed(Input::WorkerMessage {
                session,
                message: WorkerMessage::Task { task, event },
            });
        }
    }

    fn happen(&mut self, number: usize, event: Event, has_quotas: bool) {
        let Job { project, gpus, is_program, left_ms, .. } = self.jobs[number];
        match event {
            Event::Arrives => {
                self.wanted[project] += gpus;
                self.waiting += 1;
                let spec = spec(number, &self.jobs[number], has_quotas);
                let project = if has_quotas { format!("p{project}") } else { String::new() };
                self.feed(request(project, Command::Submit { owner: String::new(), spec }));
            }
            Event::Runs => {
                self.jobs[number].since = Some(self.now);
                self.computing[project] += gpus;
                self.plan(number, left_ms, Event::Finishes);
                if is_program {
                    return self.say(number, usize::MAX, None);
                }
                let (address, fingerprint) = (SocketAddr::from(([127, 0, 0, 1], 1)), "gpu".into());
                self.say(number, usize::MAX, Some(RankReport::Listening { address, fingerprint }));
                self.say(number, usize::MAX, Some(RankReport::Running { step: Step(0) }));
            }
            Event::Finishes | Event::HasSaved => {
                self.pause(number);
                let report = match event {
                    Event::Finishes => RankReport::Finished(ModelFact::default()),
                    _ => RankReport::Stopped { step: Step(0), why: StopCause::Order },
                };
                self.say(number, usize::from(!is_program), Some(report));
                // Remove all tasks at once, before the leader can restart the job.
                let all = 0..self.jobs[number].tasks.len();
                let exits: Vec<_> =
                    all.map(|_| self.exit(number, 0, ExitCause::Completed)).collect();
                exits.into_iter().for_each(|input| self.feed(input));
                // A program that is preempted while its processes end has to start once more.
                if event == Event::Finishes && self.record(number).status.phase.is_terminal() {
                    self.wanted[project] -= gpus;
                    self.waiting -= 1;
                }
            }
        }
    }

    fn record(&self, number: usize) -> Workload<Spec> {
        let kind = if self.jobs[number].is_program { "command" } else { "job" };
        self.records.read(kind, &format!("j{number:05}")).expect("readable").expect("a job").1
    }
}

pub fn request(project: String, command: Command) -> Input {
    Input::Command { caller: Caller { project, ..Caller::token("") }, command }
}

/// Returns the request that sets the numbered project's quota.
pub fn project(number: usize, quota: serde_json::Value) -> Input {
    let name = format!("p{number}").parse().expect("a name");
    request(String::new(), Command::Apply(Apply::new("project", name, json!({ "queue": quota }))))
}

/// Returns a leader whose worker leases never expire.
pub fn lasting_leader(records: &Records, now: Millis) -> Leader {
    let options = LeaderOptions {
        lease_ms: u64::MAX,
        grace_ms: 0,
        store_uri: String::new(),
        cluster_id: "cohort".into(),
        heartbeat: Span::seconds(1),
        retention_ms: None,
        reconciles: true,
    };
    Leader::new(options, NodeId(1), records, now)
}

struct Measured {
    /// The fraction of GPUs that compute while jobs are waiting.
    busy: f64,
    /// The fraction of its quota that the worst-off project gets while it has enough work to fill
    /// that quota.
    least_quota: f64,
}

fn play(setting: Setting, has_quotas: bool) -> Measured {
    let (records, jobs) = (Records::default(), trace(setting));
    let arrivals = jobs.iter().enumerate().map(|(at, job)| (job.arrival_ms, at, 0, Event::Arrives));
    let (events, leader) = (arrivals.collect(), lasting_leader(&records, Millis(0)));
    let mut cluster = Cluster {
        leader,
        records,
        now: 0,
        jobs,
        events,
        taken: BTreeSet::new(),
        starts: 0,
        computing: [0; PROJECTS.len()],
        wanted: [0; PROJECTS.len()],
        waiting: 0,
    };

    for number in 0..setting.gpus / HOST_GPUS {
        let resources =
            HostResources { gpus: GpuList::Count(HOST_GPUS).gpus(), ..HostResources::default() };
        let hello = WorkerHello { resources, ..hello(&format!("w{number}"), 64) };
        cluster.feed(Input::WorkerHello { session: SessionId(number.into()), hello });
    }
    for number in (0..PROJECTS.len()).filter(|_| has_quotas) {
        let gpus = Some(setting.quota(number)).filter(|gpus| *gpus > 0);
        cluster.feed(project(number, json!({ "gpus": gpus })));
    }

    let (mut busy, mut queued, mut tick) = (0.0, 0.0, 0);
    let (mut got, mut due) = ([0.0; PROJECTS.len()], [0.0; PROJECTS.len()]);
    let last_arrival = cluster.jobs.last().map_or(0, |job| job.arrival_ms);
    while let Some((time, number, epoch, event)) = cluster.events.first().copied() {
        let next = time.min(tick);
        let passed = (next - cluster.now) as f64;
        cluster.now = next;

        if cluster.waiting > 0 {
            busy += passed * f64::from(cluster.computing.iter().sum::<u32>());
            queued += passed * f64::from(setting.gpus);
        }

        // GPUs that a project borrows at one time do not make up for a shortfall at another.
        for (project, wanted) in cluster.wanted.into_iter().enumerate() {
            let quota = Some(setting.quota(project)).filter(|quota| *quota <= wanted).unwrap_or(0);
            got[project] += passed * f64::from(cluster.computing[project].min(quota));
            due[project] += passed * f64::from(quota);
        }

        if tick <= time {
            let starts = cluster.starts;
            cluster.feed(Input::Tick);
            tick += if cluster.starts > starts { 200 } else { setting.tick_ms };
        } else if cluster.events.pop_first().is_some() && epoch == cluster.jobs[number].epoch {
            cluster.happen(number, event, has_quotas);
        }
    }

    let (mut waits, mut preemptions) = (Vec::new(), Vec::new());
    let (mut longest, mut widest) = ([0.0_f64; PROJECTS.len()], 0.0_f64);
    for (number, job) in cluster.jobs.iter().enumerate() {
        let status = cluster.record(number).status;
        assert_eq!((status.phase, status.failures), (Phase::Succeeded, 0), "{status:?}");
        assert!(has_quotas || status.preemptions == 0, "{status:?}");
        let wait = status.goodput.queued_ms as f64 / HOUR_MS;
        longest[job.project] = longest[job.project].max(wait);
        widest = widest.max(if job.gpus >= 32 { wait } else { 0.0 });
        waits.push(wait);
        preemptions.push(status.preemptions);
    }

    waits.sort_by(f64::total_cmp);
    let parts = got.iter().zip(due).filter(|(_, due)| *due > 0.0).map(|(got, due)| got / due);
    let parts: Vec<f64> = parts.collect();
    let busy = busy / queued;

    println!(
        "{}: {:.0} h in all, jobs arrive for {:.0} h and wait for {:.0} h; {:.1} % of the GPUs compute while jobs wait; the projects get {:.1?} % of their quotas\n  \
         hours in the queue: median {:.2}, mean {:.2}, 99 % {:.1}, longest of each project {longest:.1?}, with 32 GPUs or more {widest:.1}\n  \
         {} preemptions, at most {} of one job",
        if has_quotas { "with quotas" } else { "in the order of arrival" },
        cluster.now as f64 / HOUR_MS,
        last_arrival as f64 / HOUR_MS,
        queued / f64::from(setting.gpus) / HOUR_MS,
        busy * 100.0,
        Vec::from_iter(parts.iter().map(|part| part * 100.0)),
        waits[waits.len() / 2],
        waits.iter().sum::<f64>() / waits.len() as f64,
        waits[waits.len() * 99 / 100],
        preemptions.iter().sum::<u32>(),
        preemptions.iter().max().unwrap_or(&0),
    );
    Measured { busy, least_quota: parts.into_iter().fold(1.0, f64::min) }
}

#[test]
fn every_job_of_a_trace_ends_and_projects_get_their_quotas() {
    let setting = Setting { jobs: 100, gpus: 40, seed: 6, tick_ms: 1_800_000 };
    let (found, plain) = (play(setting, true), play(setting, false));
    assert!(found.busy > 0.8 && found.least_quota > 0.95, "see above");
    assert!(plain.least_quota < 0.8, "the trace does not need quotas");
}

#[test]
#[ignore = "measures; run by benches/queue.sh"]
fn large_trace() {
    let number = |name: &str, usual: u64| {
        std::env::var_os(name).map_or(usual, |it| it.to_string_lossy().parse().expect("a number"))
    };

    let (jobs, gpus) = (number("JOBS", 10_000) as usize, number("GPUS", 1_000) as u32);
    let setting = Setting { jobs, gpus, seed: number("SEED", 1), tick_ms: 60_000 };
    let found = play(setting, true);
    if number("COMPARE", 1) == 1 {
        play(setting, false);
    }
    assert!(found.busy >= 0.9 && found.least_quota >= 0.95, "see above");
}
