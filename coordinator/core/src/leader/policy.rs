//! Behaviour that differs between workload kinds: training jobs, endpoint replicas and commands
//! (user programs). The shared lifecycle is in `engine.rs`.

mod command;

use std::collections::BTreeSet;

use api::ids::Name;
use api::job::{DeviceKind, Precision};
use api::protocol::events::ModelArtifact;
use api::protocol::session::{Assignment, CURRENT_LEVEL, ExitCause, OLDEST_LEVEL, ServeAssignment};
use api::records::{GenerationFailure, JobStatus, Phase, Placement, ProcessMode, ReplicasSpec};
use api::resources::{InstanceSize, TaskResources};
use api::spec::WorkloadSpec;
use api::spec::command::{CommandSpec, PING_VARIABLE};
use api::spec::serving::ServingOptions;

use super::Leader;
use super::client::{find_servable_model, validate_job_spec};
use super::index::Workload;
use super::resource_request::ResourceRequest;
use super::train::{describe_resume_point, rank_assignment};
use crate::decision::{Millis, Rejection};
use crate::draft::DecisionBuilder;
use crate::kinds::{self, image, model};
use crate::records::Records;
use crate::text::format_count;

/// Initial delay before a replica or command restarts. Doubles with each further failure.
const INITIAL_BACKOFF_MS: u64 = 1_000;
/// How many failures are retried without a delay.
const REPLICA_FAILURES_BEFORE_BACKOFF: u32 = 1;
const COMMAND_FAILURES_BEFORE_BACKOFF: u32 = 3;
/// Upper limit on the restart delay.
const MAX_BACKOFF_MS: u64 = 30_000;
/// A command also backs off after this many consecutive early failures. Saving a file resets its
/// regular failure count, but does not prove real progress.
const EARLY_FAILURES_BEFORE_BACKOFF: u32 = 20;
/// A failure within this time of a start counts as early.
const EARLY_FAILURE_WINDOW_MS: u64 = 10_000;

/// Returns the restart delay after `failures` failures. The first `exempt_failures` cause no delay.
fn backoff_ms(failures: u32, exempt_failures: u32) -> u64 {
    let doublings = failures.checked_sub(exempt_failures + 1);
    doublings.map_or(0, |doublings| (INITIAL_BACKOFF_MS << doublings.min(16)).min(MAX_BACKOFF_MS))
}

/// Counts the latest consecutive failures that each came within `window_ms` of a start, since the
/// last recorded checkpoint.
fn count_early_failures(status: &JobStatus, window_ms: u64) -> u32 {
    let last_checkpoint_ms = status.timeline.checkpoints.last().map_or(0, |(time, _)| *time);
    let failure_times = status
        .timeline
        .failures
        .iter()
        .map(|it| it.time_ms)
        .filter(|time| *time > last_checkpoint_ms);
    let (count, _) = failure_times.fold((0, 0), |(count, previous_failure_ms), time| {
        let restarted_ms =
            backoff_ms(count, EARLY_FAILURES_BEFORE_BACKOFF).saturating_add(previous_failure_ms);
        (if time.saturating_sub(restarted_ms) < window_ms { count + 1 } else { 1 }, time)
    });
    count
}

impl Workload {
    /// Returns the minimum and maximum number of tasks that the workload can run at once.
    pub(super) fn task_count_range(&self) -> (u32, u32) {
        match &self.spec {
            WorkloadSpec::Job(spec) => (spec.resources.ranks.min(), spec.resources.ranks.max()),
            WorkloadSpec::Replicas(spec) => (1, spec.replicas()),
            WorkloadSpec::Command(spec) => {
                let sizes = &self.status.fitting_sizes;
                let min = sizes.first().copied().unwrap_or(spec.ranks.min());
                let max = sizes.last().copied().unwrap_or(spec.ranks.max());
                (min, max)
            }
        }
    }

    /// Computes what each task needs from its host in addition to a slot.
    pub(super) fn compute_resource_request(&self) -> ResourceRequest {
        let hosts = match &self.spec {
            WorkloadSpec::Job(spec) => spec.queue.host_selector(),
            WorkloadSpec::Replicas(spec) => spec.serving.hosts.clone(),
            WorkloadSpec::Command(spec) => spec.queue.host_selector(),
        };

        let TaskResources { cpus, memory, gpus } = match &self.spec {
            WorkloadSpec::Job(spec) => TaskResources {
                cpus: None,
                memory: spec.resources.memory,
                gpus: u32::from(spec.resources.device == DeviceKind::Cuda),
            },
            WorkloadSpec::Replicas(spec) => {
                let built_in_resources =
                    TaskResources { gpus: spec.gpus.unwrap_or(0), ..TaskResources::default() };
                let resources =
                    self.program().map_or(built_in_resources, |program| program.resources.clone());
                let memory = spec.serving.serverless.as_ref().and_then(|it| it.memory);
                TaskResources { memory: memory.or(resources.memory), ..resources }
            }
            WorkloadSpec::Command(spec) => spec.resources.clone(),
        };

        let requests_no_resources = cpus.is_none() && memory.is_none() && gpus == 0;
        // Replicas and apps mostly wait for requests and never exit on their own.
        let prefers_endpoint_slot = requests_no_resources
            && match &self.spec {
                WorkloadSpec::Job(_) => false,
                WorkloadSpec::Replicas(_) => true,
                WorkloadSpec::Command(spec) => spec.app,
            };

        let project = Some(self.project().to_owned());
        let excluded_workers = self.status.setup.excluded_workers();
        ResourceRequest {
            cpus,
            memory,
            gpus,
            hosts,
            prefers_endpoint_slot,
            project,
            min_worker_level: self.min_worker_level(),
            capabilities: self.required_capabilities().collect(),
            excluded_workers,
        }
    }

    /// Returns the lowest compatibility level of a worker that can run this workload.
    pub(super) fn min_worker_level(&self) -> u32 {
        match &self.spec {
            WorkloadSpec::Command(spec) => spec.min_worker_level(),
            WorkloadSpec::Job(spec) if spec.resources.precision == Precision::Fp8 => CURRENT_LEVEL,
            WorkloadSpec::Job(_) | WorkloadSpec::Replicas(_) => OLDEST_LEVEL,
        }
    }

    /// Returns the user program that the tasks run, if any.
    pub(super) fn program(&self) -> Option<&CommandSpec> {
        match &self.spec {
            WorkloadSpec::Job(_) => None,
            WorkloadSpec::Replicas(_) => self.status.model.as_ref()?.program.as_deref(),
            WorkloadSpec::Command(spec) => Some(spec),
        }
    }

    /// Returns the instance size that each task prefers. The workload starts even if no host of
    /// that size is free.
    pub(super) fn preferred_instance_size(&self) -> Option<InstanceSize> {
        let instance = match (&self.spec, self.program()) {
            (WorkloadSpec::Replicas(ReplicasSpec { gpus: Some(_), .. }), _) => None,
            (WorkloadSpec::Replicas(spec), None) => {
                model::built_in_instance(spec.instance.as_ref())
            }
            (WorkloadSpec::Job(spec), _) => spec.requested.as_ref()?.instance.clone(),
            (_, program) => program?.instance.clone(),
        };
        Some(instance?.size)
    }

    /// Describes what the tasks do after being asked to stop.
    pub(super) fn describe_shutdown(&self) -> &'static str {
        match &self.spec {
            WorkloadSpec::Job(_) => "saving a checkpoint",
            WorkloadSpec::Command(_) if self.is_process_group() => "saving a checkpoint",
            WorkloadSpec::Replicas(_) => "finishing open requests",
            WorkloadSpec::Command(_) => "waiting for its processes to exit",
        }
    }

    /// Returns the word for this workload's tasks in messages.
    pub(super) fn task_noun_plural(&self) -> &'static str {
        match &self.spec {
            WorkloadSpec::Job(_) => "ranks",
            WorkloadSpec::Replicas(_) => "replicas",
            WorkloadSpec::Command(_) => "processes",
        }
    }

    /// Describes a failure, such as "rank 1 on `w2` was killed by signal 9 (SIGKILL)", or "worker
    /// `w2` was lost: …" if that worker ran several ranks.
    pub(super) fn describe_failure(&self, failure: &GenerationFailure) -> String {
        let GenerationFailure { rank, worker, cause, .. } = failure;
        let subject = match (rank, &self.spec) {
            (None, _) => format!("worker `{worker}`"),
            (Some(rank), _) if self.is_process_group() => format!("rank {} on `{worker}`", rank.0),
            (Some(rank), WorkloadSpec::Replicas(_)) => format!("replica {} on `{worker}`", rank.0),
            (Some(rank), _) => format!("process {} on `{worker}`", rank.0),
        };
        let verb = match cause {
            ExitCause::Signal { .. } | ExitCause::Killed { .. } | ExitCause::WorkerLost { .. } => {
                "was "
            }
            ExitCause::OutOfMemory { .. } => "ran ",
            _ => "",
        };
        format!("{subject} {verb}{cause}")
    }

    /// Returns a message such as "training starts on `w1` with 2 ranks".
    pub(super) fn describe_start(&self, gang: &[Placement]) -> String {
        let workers = describe_workers(gang);
        match (&self.spec, &self.status.checkpoint) {
            (WorkloadSpec::Job(_), None) => {
                format!("training starts on {workers} with {}", format_count(gang.len(), "rank"))
            }
            (WorkloadSpec::Job(_), Some(_)) => {
                let resume_point = describe_resume_point(&self.status);
                let ranks = format_count(gang.len(), "rank");
                format!("training continues {resume_point} on {workers} with {ranks}")
            }
            (WorkloadSpec::Replicas(spec), _) => {
                format!("a replica of `{}` starts on {workers}", spec.model)
            }
            (WorkloadSpec::Command(_), None) => {
                format!("{} on {workers}", format_count(gang.len(), "process"))
            }
            (WorkloadSpec::Command(_), Some(_)) => {
                format!(
                    "{} on {workers}, {}",
                    format_count(gang.len(), "process"),
                    describe_resume_point(&self.status)
                )
            }
        }
    }

    /// Returns the restart delay, measured from the last failure, or `None` if the workload may
    /// start now.
    pub(super) fn active_backoff_ms(&self, now: Millis) -> Option<u64> {
        let status = &self.status;
        let failure = status.first_cause.as_ref().filter(|_| status.failures > 0)?;

        // Training ranks and batch transforms report real progress, so their failure count is
        // reliable and early failures need no separate count.
        let has_exact_progress =
            status.process_mode != ProcessMode::Plain || !status.progress.is_empty();
        let delay_ms = match &self.spec {
            WorkloadSpec::Job(_) => return None,
            WorkloadSpec::Replicas(_) => {
                backoff_ms(status.failures, REPLICA_FAILURES_BEFORE_BACKOFF)
            }
            WorkloadSpec::Command(_) => {
                let early_failures = if has_exact_progress {
                    0
                } else {
                    count_early_failures(status, EARLY_FAILURE_WINDOW_MS)
                };
                let delay_ms = backoff_ms(status.failures, COMMAND_FAILURES_BEFORE_BACKOFF);
                delay_ms.max(backoff_ms(early_failures, EARLY_FAILURES_BEFORE_BACKOFF))
            }
        };
        (now.since(Millis(failure.time_ms)) < delay_ms).then_some(delay_ms)
    }

    /// Returns whether an engine has lost nodes so often that it must wait for the next one.
    pub(super) fn is_backing_off_after_losses(&self, now: Millis) -> bool {
        let losses = count_early_failures(&self.status, EARLY_FAILURE_WINDOW_MS);
        let delay_ms = backoff_ms(losses, COMMAND_FAILURES_BEFORE_BACKOFF);
        let last_loss = self.status.timeline.failures.last();
        last_loss.is_some_and(|loss| now.since(Millis(loss.time_ms)) < delay_ms)
    }

    /// Returns whether the tasks are ranks of one process group.
    pub(super) fn is_process_group(&self) -> bool {
        self.as_job().is_some()
    }

    /// Returns whether a start order may still be on its way to a worker.
    pub(super) fn may_have_pending_starts(&self) -> bool {
        self.phase() == Phase::Starting
            || !self.is_process_group() && self.phase() == Phase::Running
    }
}

impl Leader {
    /// Advances a starting or running workload by one step.
    pub(super) fn advance_gang(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        workload: &Workload,
    ) {
        match (workload.as_job(), &workload.spec) {
            (Some(job), _) => self.advance_job(draft, records, job),
            (None, WorkloadSpec::Replicas(spec)) => self.advance_replicas(draft, workload, spec),
            (None, WorkloadSpec::Command(spec)) => {
                self.advance_command(draft, records, workload, spec)
            }
            (None, WorkloadSpec::Job(_)) => {}
        }
    }

    /// Builds the assignment that tells a worker what to run at `placement`.
    pub(super) fn build_assignment(
        &self,
        workload: &Workload,
        placement: &Placement,
    ) -> Option<Assignment> {
        match &workload.spec {
            WorkloadSpec::Job(spec) => Some(Assignment::Train(rank_assignment(workload, spec, placement))),
            WorkloadSpec::Replicas(spec) => workload.status.model.clone().map(|model| {
                let endpoint = workload.name.clone();
                let generation = workload.generation();

                // A new replica is tested by replaying a request from a previous replica. That
                // works only if the previous replica looked up all the feature store values that
                // the new model needs.
                let looks_up_needed_features = |serving: Option<&ServingOptions>| {
                    let features = serving.map_or(&[][..], |it| it.features.as_slice());
                    spec.serving.features.iter().all(|it| features.contains(it))
                };
                let is_previous_replica = |placement: &&Placement| {
                    !spec.matches_placement(placement) && looks_up_needed_features(placement.serving.as_deref())
                };
                let previous_replicas = workload.gang().iter().filter(is_previous_replica);
                let previous_replicas = previous_replicas.filter_map(|placement| workload.status.replicas.get(&placement.rank));

                // During a rollout, the previous replicas belong to an earlier workload of the same
                // variant.
                let is_previous_workload = |other: &&Workload| {
                    kinds::parent_hooks(other.parent.as_ref()).rolls_out
                        && other.parent == workload.parent
                        && other.phase() == Phase::Running
                        && other.status.submitted_ms < workload.status.submitted_ms
                        && matches!(&other.spec, WorkloadSpec::Replicas(it) if it.variant == spec.variant && looks_up_needed_features(Some(&it.serving)))
                };
                let earlier_workloads = self.index.live().filter(is_previous_workload);
                let previous_replicas = previous_replicas.chain(earlier_workloads.flat_map(|it| it.status.replicas.values()));
                let previous_replicas = previous_replicas.copied().collect();
                let listen = spec.listen;

                let is_outdated_on_same_worker =
                    |other: &Placement| other.worker == placement.worker && !spec.matches_placement(other);
                let replaces_local_replica =
                    spec.matches_placement(placement) && workload.gang().iter().any(is_outdated_on_same_worker);

                let schedulable_workers = self.workers.values().filter(|worker| worker.accepts_tasks());
                let hosts: BTreeSet<&String> = schedulable_workers.map(|worker| &worker.host).collect();
                let replicas_per_host = spec.replicas().div_ceil(hosts.len().max(1) as u32);
                let gpus = placement.gpus.len() as u32;
                Assignment::Serve(ServeAssignment {
                    endpoint,
                    generation,
                    model,
                    listen,
                    previous_replicas,
                    replaces_local_replica,
                    gpus,
                    replicas_per_host,
                    transform_shard: None,
                    queue_key: None,
                    ignored_settings: workload.ignored_settings.clone(),
                    // Only the leader needs these fields.
                    serving: ServingOptions {
                        hosts: Default::default(),
                        network_isolation: false,
                        ..placement.serving.as_deref().cloned().unwrap_or_default()
                    },
                })
            }),
            WorkloadSpec::Command(spec) => {
                let snapshots = self.snapshot_peers(workload, &placement.worker);
                Some(command::build_assignment(workload, spec, placement, snapshots))
            }
        }
    }
}

/// Returns a description such as "`w1` and `w2`" or "12 workers".
pub(super) fn describe_workers(gang: &[Placement]) -> String {
    let workers: BTreeSet<&Name> = gang.iter().map(|placement| &placement.worker).collect();
    let names: Vec<String> = workers.iter().map(|worker| format!("`{worker}`")).collect();
    match names.as_slice() {
        [name] => name.clone(),
        [first, second] => format!("{first} and {second}"),
        names => format_count(names.len(), "worker"),
    }
}

/// Validates a client's spec and fills in the values it left open. For replicas, returns the model
/// to serve.
pub(super) fn validate_and_resolve_spec(
    records: &Records,
    spec: &mut WorkloadSpec,
) -> Result<Option<ModelArtifact>, Rejection> {
    match spec {
        WorkloadSpec::Job(job) => validate_job_spec(job).map(|()| None),
        WorkloadSpec::Replicas(replicas_spec) => {
            let mut model = find_servable_model(records, replicas_spec)?;
            replicas_spec.model = model.id();
            if let Some(program) = &mut model.fact.program {
                program.instance = replicas_spec.instance.clone().or(program.instance.take());
                program.resources.gpus = replicas_spec.gpus.unwrap_or(program.resources.gpus);
                if let Some(seconds) = replicas_spec.ping_seconds {
                    program.environment.entry(PING_VARIABLE.into()).or_insert(seconds.to_string());
                }
            }

            if replicas_spec.serving.network_isolation {
                let version = model::find(records, &replicas_spec.model.to_string())?;
                // A version that shares another's files does not say where they came from.
                let original =
                    version.spec.from.as_ref().and_then(|id| model::find(records, id).ok());
                model::isolate_model(&original.unwrap_or(version), &mut model.fact);
            }

            image::pin_model(records, &mut model.fact);
            Ok(Some(model.fact))
        }
        WorkloadSpec::Command(spec) => {
            image::pin_command(records, spec);
            command::validate_spec(spec).map(|()| None)
        }
    }
}
