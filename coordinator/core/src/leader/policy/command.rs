//! The lifecycle of commands, which are workloads that run a user's program.
//!
//! All processes start together, and each such start is a generation. If one process fails or is
//! lost, the others are asked to exit and given time to save their state. Once the last has exited,
//! they all restart or the command fails.
//!
//! While the processes act as training ranks, `program.rs` applies instead.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use api::ids::Name;
use api::protocol::events::ModelArtifact;
use api::protocol::session::{Assignment, ExitCause, RankOrder};
use api::records::{GenerationFailure, Phase, Placement, SetupAttempts};
use api::spec::WorkloadSpec;
use api::spec::command::{CommandAssignment, CommandSpec, SnapshotPeers};

use super::super::Leader;
use super::super::engine::finish_generation;
use super::super::gang::is_external_cause;
use super::super::index::Workload;
use super::super::presence::{PENDING_UPLOAD_REASON, unobserved_exit_cause};
use super::super::replica_groups::{set_group_variables, validate_group_size};
use super::super::workers::TaskStage;
use super::count_early_failures;
use crate::decision::Rejection;
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::text::format_count;

/// Start of the port range for command processes. The range is below Linux's ephemeral ports.
const FIRST_PORT: u16 = 20_000;
/// Size of the port range.
const PORT_COUNT: u16 = 10_000;
/// How long the remaining processes get to exit after one has failed, if the command will not
/// restart.
const EXIT_GRACE_MS: u64 = 10_000;
/// A process killed this soon after starting may have been killed because the host ran out of
/// memory, which would happen again.
const EARLY_KILL_WINDOW_MS: u64 = 60_000;
/// How many early kills and hardware errors are retried, unless the command allows more retries.
const EARLY_KILL_RETRIES: u32 = 5;

pub(super) fn validate_spec(spec: &CommandSpec) -> Result<(), Rejection> {
    if spec.argv.is_empty() && spec.image.is_none() {
        return Err(Rejection::Invalid("no program was specified".into()));
    }
    if spec.app && spec.ranks.max() > 1 {
        return Err(Rejection::Invalid(format!(
            "an app must have exactly one process, found {}",
            spec.ranks.max()
        )));
    }
    if let Some(engine) =
        spec.engine.filter(|_| spec.app || spec.spares() > 0 || spec.group_size() > 1)
    {
        return Err(Rejection::Invalid(format!(
            "a command on {engine} cannot be an app, or have spares or replica groups"
        )));
    }
    validate_group_size(spec)?;
    spec.metric_watch().validate().map_err(|error| Rejection::Invalid(error.to_string()))?;
    spec.queue.check().map_err(|error| Rejection::Invalid(error.to_string()))?;
    spec.resources.validate().map_err(|error| Rejection::Invalid(error.to_string()))
}

pub(super) fn build_assignment(
    workload: &Workload,
    spec: &CommandSpec,
    placement: &Placement,
    snapshots: SnapshotPeers,
) -> Assignment {
    let local_placements = workload.gang().iter().filter(|other| other.worker == placement.worker);
    let mut local_placements: Vec<&Placement> = local_placements.collect();
    local_placements.sort_by_key(|other| other.local_rank);
    let local_gpus = match spec.resources.gpus {
        1 => local_placements.iter().flat_map(|other| other.gpus.iter().copied()).collect(),
        _ => Vec::new(),
    };

    // Ranks are numbered in the order of the workers' names.
    let workers: BTreeSet<_> = workload.gang().iter().map(|other| &other.worker).collect();
    // Workers need no Git details.
    let ignored_settings = workload.ignored_settings_to_log(placement);
    let origin = api::provenance::Origin { git: None, ignored_settings, ..spec.origin.clone() };
    let parent = workload.parent.as_ref().map(|parent| parent.id.clone());
    // A pipeline step writes to `OUTPUTS/RUN/STEP`. Extract the `OUTPUTS` root.
    let outputs_root = spec.outputs.first().zip(parent.as_ref()).and_then(|(output, run)| {
        output.uri.rsplit_once(&format!("/{run}/")).map(|(outputs_root, _)| outputs_root.to_owned())
    });

    let is_new_node = spec.engine.is_some() && workload.phase() == Phase::Running;
    let mut assignment = CommandAssignment {
        // Clear the fields that only the leader uses.
        spec: CommandSpec {
            limits: Default::default(),
            outputs: Vec::new(),
            rules: Default::default(),
            milestones: None,
            recovery: None,
            checkpoint_retention: None,
            folder_isolation: None,
            queue: Default::default(),
            origin,
            ..spec.clone()
        },
        generation: workload.generation(),
        rank: placement.rank,
        local_rank: placement.local_rank,
        local_world_size: local_placements.len() as u32,
        group_rank: workers.iter().filter(|worker| ***worker < placement.worker).count() as u32,
        group_world_size: workers.len() as u32,
        gpus: placement.gpus.len() as u32,
        local_gpus,
        peers: workload.gang().iter().filter_map(|placement| placement.address).collect(),
        user: workload.owner.clone(),
        watch: spec.metric_watch(),
        folder_isolation: spec.folder_isolation,
        parent,
        outputs: outputs_root,
        world_size: workload.gang().len() as u32,
        restore: workload.status.checkpoint.clone(),
        secret: None,
        spare: false,
        is_joining: workload.is_process_group() || is_new_node,
        is_standby: false,
        has_spares: spec.spares() > 0,
        snapshots: Some(snapshots),
    };

    if workload.group_size() > 1 {
        let rank = placement.rank.0 as usize;
        let position = rank % workload.group_size();
        if let Some(address) = workload.gang().get(rank - position).and_then(|first| first.address)
        {
            set_group_variables(&mut assignment.spec, position, address);
        }
    }
    Assignment::Command(assignment)
}

impl Leader {
    /// Gives each new process of a command an address on which to listen for its peers, with a port
    /// that no other command uses. The first port tried depends on the submission time and the
    /// generation, so processes do not accidentally connect to an earlier generation.
    pub(in super::super) fn assign_addresses(&self, workload: &Workload, gang: &mut [Placement]) {
        let WorkloadSpec::Command(_) = workload.spec else { return };
        let generation_offset = workload.generation().0.saturating_mul(gang.len() as u64);
        let ports = self.free_ports(workload, generation_offset);

        let unassigned = gang.iter_mut().filter(|placement| placement.address.is_none());
        for (placement, port) in unassigned.zip(ports) {
            placement.address = Some(self.address_on(&placement.worker, port));
        }
    }

    /// Returns the ports that no process or spare uses, starting `offset` after the workload's first.
    pub(in super::super) fn free_ports(
        &self,
        workload: &Workload,
        offset: u64,
    ) -> impl Iterator<Item = u16> + use<> {
        let placements = self.index.placed().flat_map(|other| other.gang());
        let gangs = self.index.placed().filter_map(|other| self.gangs.get(&other.id));
        let spares = gangs.flat_map(|gang| &gang.spares);
        let used_ports: BTreeSet<u16> = placements
            .filter_map(|placement| placement.address)
            .chain(spares.filter_map(|spare| spare.group_address))
            .map(|address| address.port())
            .collect();

        let first_offset = workload.status.submitted_ms.saturating_add(offset);
        (0..u64::from(PORT_COUNT))
            .map(move |index| FIRST_PORT + ((first_offset + index) % u64::from(PORT_COUNT)) as u16)
            .filter(move |port| !used_ports.contains(port))
    }

    /// Returns the address of a port on a worker's host.
    pub(in super::super) fn address_on(&self, worker: &Name, port: u16) -> SocketAddr {
        let host = self.workers.get(worker).and_then(|worker| worker.resources.address);
        SocketAddr::new(host.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), port)
    }

    /// Advances a starting or running command by one step.
    pub(super) fn advance_command(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        command: &Workload,
        spec: &CommandSpec,
    ) {
        self.detect_dead_worker(command);

        let now = self.now;
        let is_saving = self.workers.is_uploading(&command.id);
        let mut presence = self.locate_tasks(command, now);
        let is_inherited =
            self.gangs.get(&command.id).is_some_and(|gang| !gang.is_placed_by_this_leader());
        if is_inherited && command.phase() == Phase::Starting {
            // The previous leader's start orders may have been lost. A completed process would be
            // in the record, so a missing process is assumed not to have started. If its slot was
            // given to another workload, however, the previous leader must have seen it die.
            let is_still_available =
                |placement: &mut Placement| self.placement_still_fits(command, placement);
            presence.unstarted.extend(presence.missing.extract_if(.., is_still_available));
        }

        let Some(gang) = self.gangs.get_mut(&command.id) else { return };
        presence.record_exits(gang, &unobserved_exit_cause(), now);
        if self.drop_lost_nodes(draft, command, spec) {
            return;
        }

        let Some(gang) = self.gangs.get_mut(&command.id) else { return };
        let is_unfinished =
            |placement: &&Placement| !command.status.completed_ranks.contains(&placement.rank);
        let leaving_placement = command
            .gang()
            .iter()
            .filter(is_unfinished)
            .find(|placement| gang.is_leaving(placement.rank));
        let leaving_worker = leaving_placement.map(|placement| placement.worker.clone());

        gang.is_preempted = command.status.preemption_reason.is_some();
        let failures: Vec<GenerationFailure> = gang.failures().collect();
        let has_hardware_error = gang.outcomes.iter().any(|outcome| outcome.is_hardware_error);
        // A rank that has stopped exits with code 0, but has not finished.
        let stop_reason = gang.stop_cause.map(|_| "the ranks were stopped".to_owned());
        let checkpoint_failure = gang.damaged_checkpoint_failure();
        let leave_reason = leaving_worker.map(|worker| self.workers.describe_departure(&worker));
        let interruption =
            command.status.preemption_reason.clone().or(leave_reason).or(stop_reason);

        if let Some(outcome) = GenerationOutcome::from_failures(
            command,
            spec,
            &failures,
            interruption.is_some(),
            has_hardware_error,
        ) {
            let relocation = self.decide_relocation(command);
            let describe_cause =
                || outcome.cause.as_ref().map(|failure| command.describe_failure(failure));
            let description = interruption.or_else(describe_cause).unwrap_or_default();
            let running_count = presence.present.len() + presence.disconnected.len();
            if running_count == 0 {
                if let Some(relocation) = relocation {
                    return self.requeue_elsewhere(draft, command, &relocation);
                }
                // A command that will fail first waits for its files to be uploaded. A command that
                // will restart is requeued now, and waits for the upload there.
                if is_saving && !outcome.should_restart {
                    return draft.explain_wait(
                        &command.id,
                        &format!("{description}; waiting for {PENDING_UPLOAD_REASON}"),
                    );
                }
                if checkpoint_failure.is_some_and(|it| {
                    self.fall_back_to_older_checkpoint(draft, records, command, it).is_none()
                }) {
                    return;
                }
            }
            return self.stop_generation(
                draft,
                command,
                spec,
                outcome,
                &description,
                running_count,
            );
        }

        for placement in &presence.unstarted {
            self.start_placed_task(draft, command, placement);
        }

        let process_count_text = format_count(command.gang().len(), "process");
        if presence.is_empty() && !is_saving {
            let model = command.status.model.clone();
            let metrics = command.status.metrics.clone();
            let model = model.map(|model| ModelArtifact { metrics, ..model });
            // A model derived from an input model is registered by the command's parent.
            let has_input_model =
                matches!(&command.spec, WorkloadSpec::Command(it) if it.model.is_some());
            let model_to_register = model.clone().filter(|_| !has_input_model);
            let version = model_to_register
                .and_then(|model| self.register_model_version(draft, records, command, model));
            return self.update_status(draft, command, |status| {
                finish_generation(
                    status,
                    Phase::Succeeded,
                    format!("{process_count_text} finished"),
                    now,
                );
                status.gang.clear();
                status.model = model;
                status.model_version = version;
            });
        }

        if self.record_completed_ranks(draft, command) {
            return;
        }

        let has_started = |placement: &Placement| {
            self.workers
                .task(command, placement)
                .is_some_and(|task| task.stage >= TaskStage::Started)
        };
        let app_placement =
            presence.present.first().filter(|it| it.rank.0 == 0 && spec.serves_pages());
        let app_address =
            app_placement.and_then(|placement| self.workers.task(command, placement)?.address);
        if command.phase() == Phase::Starting
            && presence.disconnected.is_empty()
            && presence.present.iter().all(has_started)
        {
            self.update_status(draft, command, |status| {
                status.phase = Phase::Running;
                status.reason = process_count_text;
                status.started_ms.get_or_insert(now.0);
                if let Some(resumed) = &mut status.last_resume {
                    resumed.started_ms.get_or_insert(now.0);
                }
                status.running_since_ms = Some(now.0);
                status.app = app_address;
            });
        } else if app_address.is_some() && app_address != command.status.app {
            self.update_status(draft, command, |status| status.app = app_address);
        } else if spec.engine.is_some() {
            self.maintain_nodes(draft, command, spec);
        } else {
            self.reconcile_standbys(draft, command);
        }
    }

    /// Asks any running processes to exit. Once none is left, requeues or fails the command.
    fn stop_generation(
        &mut self,
        draft: &mut DecisionBuilder,
        command: &Workload,
        spec: &CommandSpec,
        outcome: GenerationOutcome,
        description: &str,
        running_count: usize,
    ) {
        let now = self.now;
        if running_count > 0 {
            let Some(gang) = self.gangs.get_mut(&command.id) else { return };
            let stop_started_at = *gang.awaiting_exit_since.get_or_insert(now);
            let is_saving = gang.progress_monitor.waits_to_save(now);
            gang.must_be_killed |= !outcome.should_restart
                && !is_saving
                && now.since(stop_started_at) >= EXIT_GRACE_MS;
            // A rank that is waiting for its next process group never exits on its own.
            gang.must_be_killed |= gang.has_waiting_rank();

            // At a notice, a process that has saved exits with an error code too.
            let is_notice = gang.is_preempted || gang.leaving_worker().is_some();
            let peer_failed = gang.has_lost_process() || outcome.cause.is_some() && !is_notice;
            let order =
                RankOrder::Stop { reason: description.to_owned(), with_model: false, peer_failed };
            self.broadcast_stop(draft, command, &order);

            let reason = format!("{description}; waiting for the remaining processes to exit");
            if command.status.reason != reason {
                self.update_status(draft, command, |status| status.reason = reason);
            }
            return;
        }

        let mut updated_status = command.status.clone();
        outcome.cause.iter().for_each(|failure| updated_status.add_failure(failure));
        let early_failures = count_early_failures(&updated_status, EARLY_KILL_WINDOW_MS);
        let was_killed =
            |it: &GenerationFailure| matches!(it.cause, ExitCause::Signal { signal: 9, .. });
        let (phase, mut reason) = match (outcome.should_restart, outcome.failure_count) {
            // The command keeps being killed early, but it saves files in between, which counts as
            // progress. So it still restarts, with a hint about memory.
            (true, _)
                if early_failures > EARLY_KILL_RETRIES
                    && outcome.cause.as_ref().is_some_and(was_killed) =>
            {
                let summary = format!(
                    "{description}; {early_failures} failures in a row occurred soon after startup"
                );
                (
                    Phase::Queued,
                    format!("{summary}: the host may have too little memory; starting again"),
                )
            }
            (true, _) => (Phase::Queued, format!("{description}; starting again")),
            (false, failure_count) if outcome.has_hardware_error => {
                let summary = format!("{description}; {failure_count} failures without progress");
                (Phase::Failed, format!("{summary}: repair or drain the host, then resume"))
            }
            (false, failure_count)
                if outcome.cause.as_ref().is_some_and(|cause| is_external_cause(&cause.cause)) =>
            {
                let summary = format!(
                    "{description}; {failure_count} processes were killed soon after starting"
                );
                (Phase::Failed, format!("{summary}: the host may have too little memory for them"))
            }
            (false, _) if spec.retries > 0 && outcome.error_count > spec.retries => (
                Phase::Failed,
                format!("{description}; no retries are left (limit: {})", spec.retries),
            ),
            (false, _) => (Phase::Failed, description.to_owned()),
        };

        let has_failed_setup = self.has_failed_setup(command);
        if let Some(failure) = outcome.cause.as_ref().filter(|_| has_failed_setup) {
            reason += &command.describe_other_cause(&failure.cause);
        }

        draft.publish_note(&command.id, command.generation(), None, reason.clone());
        self.update_status(draft, command, |status| {
            finish_generation(status, phase, reason, now);
            status.failures = outcome.failure_count;
            status.retries_used = outcome.error_count;
            status.model = None;
            if has_failed_setup {
                status.setup = SetupAttempts::default();
            }
            outcome.cause.iter().for_each(|failure| status.add_failure(failure));
            status.first_cause = outcome.cause.or(status.first_cause.take());
        });
    }
}

/// Why a generation is stopping, and whether another follows.
#[derive(Debug, PartialEq)]
struct GenerationOutcome {
    /// `None` if a worker is leaving or the command is preempted.
    cause: Option<GenerationFailure>,
    /// Failures since the command last made progress, including this one.
    failure_count: u32,
    /// Errors caused by the program itself, including this one.
    error_count: u32,
    /// Whether the processes start again.
    should_restart: bool,
    /// Whether a process was lost to a hardware error.
    has_hardware_error: bool,
}

impl GenerationOutcome {
    /// Returns the outcome, or `None` if the processes can continue. `failures` lists the current
    /// generation's failures in the order the leader learned of them.
    ///
    /// An external failure is preferred as the cause: losing one process often makes others fail,
    /// and their reports may arrive first.
    fn from_failures(
        command: &Workload,
        spec: &CommandSpec,
        failures: &[GenerationFailure],
        is_interrupted: bool,
        has_hardware_error: bool,
    ) -> Option<Self> {
        let external_failure = failures.iter().find(|failure| is_external_cause(&failure.cause));
        let cause = external_failure.or(failures.first());
        if cause.is_none() && !is_interrupted {
            return None;
        }

        let is_early = |failure: &&GenerationFailure| {
            let started_at = command.status.running_since_ms.unwrap_or(failure.time_ms);
            failure.time_ms.saturating_sub(started_at) < EARLY_KILL_WINDOW_MS
        };
        let is_program_error = !is_interrupted && external_failure.is_none();
        let was_killed = |external_failure: &&GenerationFailure| {
            matches!(external_failure.cause, ExitCause::Signal { .. })
        };
        let is_early_kill =
            !is_interrupted && external_failure.filter(was_killed).filter(is_early).is_some();
        // A host can pass its check and fail again, so these losses are limited too.
        let may_recur = is_early_kill || !is_interrupted && has_hardware_error;

        let failure_count =
            command.status.failures.saturating_add(u32::from(is_program_error || may_recur));
        let error_count = command.status.retries_used.saturating_add(u32::from(is_program_error));
        let should_restart = match is_program_error {
            true => error_count <= spec.retries && cause.is_some_and(|it| it.cause.is_retryable()),
            false => !may_recur || failure_count <= spec.retries.max(EARLY_KILL_RETRIES),
        };
        Some(Self {
            cause: cause.cloned(),
            failure_count,
            error_count,
            should_restart,
            has_hardware_error,
        })
    }
}
