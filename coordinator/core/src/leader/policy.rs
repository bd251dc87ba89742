//! What differs between the kinds of workloads. Everything else is in `engine.rs`.

mod command;

use std::collections::BTreeSet;

use api::ids::Name;
use api::job::DeviceKind;
use api::protocol::events::ModelFact;
use api::protocol::session::{Assignment, ExitCause, ServeAssignment};
use api::records::{Failure, JobStatus, Phase, Placement, Processes, ReplicasSpec};
use api::resources::{InstanceSize, TaskResources};
use api::spec::Spec;
use api::spec::command::{CommandSpec, PING_VARIABLE};
use api::spec::serving::Serving;

use super::Leader;
use super::asks::Asks;
use super::client::{check_endpoint, check_job};
use super::index::Workload;
use super::train::{begins_at, rank_assignment};
use crate::decision::{Millis, Refusal};
use crate::draft::Draft;
use crate::kinds::{self, image, model};
use crate::records::Records;
use crate::text::count;

/// First wait before a replica or a command starts again. It doubles with each further failure.
const BACK_OFF_MS: u64 = 1_000;
/// Failures after which there is no wait.
const REPLICA_FREE_FAILURES: u32 = 1;
const COMMAND_FREE_FAILURES: u32 = 3;
/// Longest wait.
const BACK_OFF_MAX_MS: u64 = 30_000;
/// A saved file does not prove progress. So a command also waits after so many failures in a row …
const QUICK_FREE_FAILURES: u32 = 20;
/// … that each came within this time of a start.
const QUICK_MS: u64 = 10_000;

/// The wait after a number of failures, of which some are `free`.
fn wait_after(failures: u32, free: u32) -> u64 {
    let doublings = failures.checked_sub(free + 1);
    doublings.map_or(0, |times| (BACK_OFF_MS << times.min(16)).min(BACK_OFF_MAX_MS))
}

/// How many of the last failures in a row came within `life_ms` of a start, after the last recorded checkpoint.
fn failures_within(status: &JobStatus, life_ms: u64) -> u32 {
    let saved = status.timeline.checkpoints.last().map_or(0, |(time, _)| *time);
    let times = status.timeline.failures.iter().map(|it| it.time_ms).filter(|time| *time > saved);
    let (count, _) = times.fold((0, 0), |(count, before), time| {
        let started = wait_after(count, QUICK_FREE_FAILURES).saturating_add(before);
        (if time.saturating_sub(started) < life_ms { count + 1 } else { 1 }, time)
    });
    count
}

impl Workload {
    /// Fewest and most tasks that it can use at once.
    pub(super) fn tasks(&self) -> (u32, u32) {
        match &self.spec {
            Spec::Job(spec) => (spec.resources.ranks.min(), spec.resources.ranks.max()),
            Spec::Replicas(spec) => (1, spec.replicas()),
            Spec::Command(spec) => (spec.ranks.min(), spec.ranks.max()),
        }
    }

    /// What each of its tasks needs of its host, beside a slot.
    pub(super) fn read_asks(&self) -> Asks {
        let hosts = match &self.spec {
            Spec::Job(spec) => spec.queue.hosts(),
            Spec::Replicas(spec) => spec.serving.hosts.clone(),
            Spec::Command(spec) => spec.queue.hosts(),
        };
        let TaskResources { cpus, memory, gpus } = match &self.spec {
            Spec::Job(spec) => TaskResources {
                cpus: None,
                memory: spec.resources.memory,
                gpus: u32::from(spec.resources.device == DeviceKind::Cuda),
            },
            Spec::Replicas(spec) => {
                let built_in =
                    TaskResources { gpus: spec.gpus.unwrap_or(0), ..TaskResources::default() };
                let asks = self.program().map_or(built_in, |program| program.resources.clone());
                let memory = spec.serving.serverless.as_ref().and_then(|it| it.memory);
                TaskResources { memory: memory.or(asks.memory), ..asks }
            }
            Spec::Command(spec) => spec.resources.clone(),
        };
        let is_plain = cpus.is_none() && memory.is_none() && gpus == 0;
        // These mostly wait for requests, and do not end by themselves.
        let is_small = is_plain
            && match &self.spec {
                Spec::Job(_) => false,
                Spec::Replicas(_) => true,
                Spec::Command(spec) => spec.app,
            };
        let project = Some(self.project().to_owned());
        let excluded = self.status.setup.excluded_workers();
        Asks { cpus, memory, gpus, hosts, is_small, project, level: self.level(), excluded }
    }

    /// Workers of a lower level cannot read its tasks.
    pub(super) fn level(&self) -> u32 {
        match &self.spec {
            Spec::Command(spec) => spec.level(),
            Spec::Replicas(_) => self.status.model.as_ref().map_or(0, ModelFact::level),
            Spec::Job(_) => 0,
        }
    }

    /// The user's program that its tasks run.
    pub(super) fn program(&self) -> Option<&CommandSpec> {
        match &self.spec {
            Spec::Job(_) => None,
            Spec::Replicas(_) => self.status.model.as_ref()?.program.as_deref(),
            Spec::Command(spec) => Some(spec),
        }
    }

    /// The machine that each of its tasks would like, and does not wait for.
    pub(super) fn prefers(&self) -> Option<InstanceSize> {
        let instance = match (&self.spec, self.program()) {
            (Spec::Replicas(ReplicasSpec { gpus: Some(_), .. }), _) => None,
            (Spec::Replicas(spec), None) => model::built_in_instance(spec.instance.as_ref()),
            (Spec::Job(spec), _) => spec.requested.as_ref()?.instance.clone(),
            (_, program) => program?.instance.clone(),
        };
        Some(instance?.size)
    }

    /// What its tasks do once they are asked to stop.
    pub(super) fn last_work(&self) -> &'static str {
        match &self.spec {
            Spec::Job(_) => "saving a checkpoint",
            Spec::Command(_) if self.is_group() => "saving a checkpoint",
            Spec::Replicas(_) => "finishing open requests",
            Spec::Command(_) => "waiting for its processes to end",
        }
    }

    /// What its tasks are called.
    pub(super) fn tasks_name(&self) -> &'static str {
        match &self.spec {
            Spec::Job(_) => "ranks",
            Spec::Replicas(_) => "replicas",
            Spec::Command(_) => "processes",
        }
    }

    /// "rank 1 on `w2` was killed by signal 9 (SIGKILL)", or "worker `w2` was lost: …" if it ran several.
    pub(super) fn describe(&self, failure: &Failure) -> String {
        let Failure { rank, worker, cause, .. } = failure;
        let who = match (rank, &self.spec) {
            (None, _) => format!("worker `{worker}`"),
            (Some(rank), _) if self.is_group() => format!("rank {} on `{worker}`", rank.0),
            (Some(rank), Spec::Replicas(_)) => format!("replica {} on `{worker}`", rank.0),
            (Some(rank), _) => format!("process {} on `{worker}`", rank.0),
        };
        let verb = match cause {
            ExitCause::Signal { .. } | ExitCause::Killed { .. } | ExitCause::WorkerLost { .. } => {
                "was "
            }
            ExitCause::OutOfMemory { .. } => "ran ",
            _ => "",
        };
        format!("{who} {verb}{cause}")
    }

    /// "training starts on `w1` with 2 ranks".
    pub(super) fn begins(&self, gang: &[Placement]) -> String {
        let on = workers_of(gang);
        match (&self.spec, &self.status.checkpoint) {
            (Spec::Job(_), None) => {
                format!("training starts on {on} with {}", count(gang.len(), "rank"))
            }
            (Spec::Job(_), Some(_)) => {
                let (from, ranks) = (begins_at(&self.status), count(gang.len(), "rank"));
                format!("training continues {from} on {on} with {ranks}")
            }
            (Spec::Replicas(spec), _) => format!("a replica of `{}` starts on {on}", spec.model),
            (Spec::Command(_), None) => format!("{} on {on}", count(gang.len(), "process")),
            (Spec::Command(_), Some(_)) => {
                format!("{} on {on}, {}", count(gang.len(), "process"), begins_at(&self.status))
            }
        }
    }

    /// How long after its last failure it starts again; `None`: it may start now.
    pub(super) fn back_off(&self, now: Millis) -> Option<u64> {
        let status = &self.status;
        let failed = status.first_cause.as_ref().filter(|_| status.failures > 0)?;
        // Ranks and transforms tell their progress exactly.
        let is_exact = status.processes != Processes::Plain || !status.progress.is_empty();
        let wait = match &self.spec {
            Spec::Job(_) => return None,
            Spec::Replicas(_) => wait_after(status.failures, REPLICA_FREE_FAILURES),
            Spec::Command(_) => {
                let quick = if is_exact { 0 } else { failures_within(status, QUICK_MS) };
                let wait = wait_after(status.failures, COMMAND_FREE_FAILURES);
                wait.max(wait_after(quick, QUICK_FREE_FAILURES))
            }
        };
        (now.since(Millis(failed.time_ms)) < wait).then_some(wait)
    }

    /// Whether its tasks form one group.
    pub(super) fn is_group(&self) -> bool {
        self.job().is_some()
    }

    /// Whether the order to start a task may not have reached its worker yet.
    pub(super) fn starts_tasks(&self) -> bool {
        self.phase() == Phase::Starting || !self.is_group() && self.phase() == Phase::Running
    }
}

impl Leader {
    /// Moves a workload whose tasks start or run one step further.
    pub(super) fn advance_gang(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        workload: &Workload,
    ) {
        match (workload.job(), &workload.spec) {
            (Some(job), _) => self.advance_job(draft, records, job),
            (None, Spec::Replicas(spec)) => self.advance_replicas(draft, workload, spec),
            (None, Spec::Command(spec)) => self.advance_command(draft, records, workload, spec),
            (None, Spec::Job(_)) => {}
        }
    }

    /// What the process of a place is to do.
    pub(super) fn assignment(&self, workload: &Workload, place: &Placement) -> Option<Assignment> {
        match &workload.spec {
            Spec::Job(spec) => Some(Assignment::Train(rank_assignment(workload, spec, place))),
            Spec::Replicas(spec) => workload.status.model.clone().map(|model| {
                let (endpoint, generation) = (workload.name.clone(), workload.generation());
                // A request that lacks some of the new model's features is no test for it.
                let has_features = |serving: Option<&Serving>| {
                    let known = serving.map_or(&[][..], |it| it.features.as_slice());
                    spec.serving.features.iter().all(|it| known.contains(it))
                };
                let is_former = |place: &&Placement| {
                    !spec.is_for(place) && has_features(place.serving.as_deref())
                };
                let former = workload.gang().iter().filter(is_former);
                let former = former.filter_map(|place| workload.status.replicas.get(&place.rank));
                // In a rollout, they belong to an earlier workload of the same variant.
                let is_earlier = |other: &&Workload| {
                    kinds::parent_hooks(other.parent.as_ref()).rolls_out
                        && other.parent == workload.parent
                        && other.phase() == Phase::Running
                        && other.status.submitted_ms < workload.status.submitted_ms
                        && matches!(&other.spec, Spec::Replicas(it) if it.variant == spec.variant && has_features(Some(&it.serving)))
                };
                let earlier = self.index.live().filter(is_earlier);
                let former = former.chain(earlier.flat_map(|it| it.status.replicas.values()));
                let (former, listen) = (former.copied().collect(), spec.listen);
                let taking = self.workers.values().filter(|worker| worker.takes_tasks());
                let hosts: BTreeSet<&String> = taking.map(|worker| &worker.host).collect();
                let per_host = spec.replicas().div_ceil(hosts.len().max(1) as u32);
                let gpus = place.gpus.len() as u32;
                Assignment::Serve(ServeAssignment {
                    endpoint,
                    generation,
                    model,
                    listen,
                    former,
                    gpus,
                    per_host,
                    share: None,
                    queue: None,
                    // Workers of earlier releases would refuse the hosts.
                    serving: Serving {
                        hosts: Default::default(),
                        ..place.serving.as_deref().cloned().unwrap_or_default()
                    },
                })
            }),
            Spec::Command(spec) => Some(command::assignment(workload, spec, place)),
        }
    }
}

/// "`w1` and `w2`", or "12 workers".
pub(super) fn workers_of(gang: &[Placement]) -> String {
    let workers: BTreeSet<&Name> = gang.iter().map(|place| &place.worker).collect();
    let names: Vec<String> = workers.iter().map(|worker| format!("`{worker}`")).collect();
    match names.as_slice() {
        [one] => one.clone(),
        [first, second] => format!("{first} and {second}"),
        all => count(all.len(), "worker"),
    }
}

/// Checks a client's specification and fills in what it left open. Returns the model of an endpoint.
pub(super) fn check(records: &Records, spec: &mut Spec) -> Result<Option<ModelFact>, Refusal> {
    match spec {
        Spec::Job(job) => check_job(job).map(|()| None),
        Spec::Replicas(endpoint) => {
            let mut model = check_endpoint(records, endpoint)?;
            endpoint.model = model.id();
            if let Some(program) = &mut model.fact.program {
                program.instance = endpoint.instance.clone().or(program.instance.take());
                program.resources.gpus = endpoint.gpus.unwrap_or(program.resources.gpus);
                if let Some(seconds) = endpoint.ping_seconds {
                    program.environment.entry(PING_VARIABLE.into()).or_insert(seconds.to_string());
                }
            } else if let Some(gpus @ 2..) = endpoint.gpus {
                return Err(Refusal::Invalid(format!(
                    "found {gpus} GPUs for each replica, but a built-in model computes on one: use --gpus 1, and more replicas"
                )));
            }
            image::pin_model(records, &mut model.fact);
            Ok(Some(model.fact))
        }
        Spec::Command(spec) => {
            image::pin_command(records, spec);
            command::check(spec).map(|()| None)
        }
    }
}
