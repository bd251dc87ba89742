//! Commands: all processes start together. If one is lost or fails, the others are asked to end, and have time to
//! save what they hold. When the last one has ended, all of them start again, or the command has failed.
//!
//! While the processes are ranks, `program.rs` applies instead.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use api::protocol::events::ModelFact;
use api::protocol::session::{Assignment, ExitCause};
use api::records::{Failure, Phase, Placement, SetupAttempts};
use api::spec::Spec;
use api::spec::command::{CommandAssignment, CommandSpec};

use super::super::Leader;
use super::super::engine::leave_gang;
use super::super::index::Workload;
use super::super::presence::{SAVING, ended_unseen};
use super::super::workers::Stage;
use super::failures_within;
use crate::decision::Refusal;
use crate::draft::Draft;
use crate::records::Records;
use crate::text::count;

/// The first port for processes of commands. Linux uses none of them for outgoing connections.
const PORT_MIN: u16 = 20_000;
/// How many there are.
const PORTS: u16 = 10_000;
/// How long the other processes may take to end after one has failed, if they do not start again.
const FAILED_WAIT_MS: u64 = 10_000;
/// A process that is killed within this time may have been killed because the host was short of memory …
const SOON_MS: u64 = 60_000;
/// … and would be killed again. The command starts again so many times at least.
const SOON_KILLS_MAX: u32 = 5;

pub(super) fn check(spec: &CommandSpec) -> Result<(), Refusal> {
    if spec.argv.is_empty() && spec.image.is_none() {
        return Err(Refusal::Invalid("no program is given".into()));
    }
    if spec.app && spec.ranks.max() > 1 {
        return Err(Refusal::Invalid(format!(
            "an app has one process, found {}",
            spec.ranks.max()
        )));
    }
    spec.watch().validate().map_err(|error| Refusal::Invalid(error.to_string()))?;
    spec.queue.check().map_err(|error| Refusal::Invalid(error.to_string()))?;
    spec.resources.validate().map_err(|error| Refusal::Invalid(error.to_string()))
}

pub(super) fn assignment(workload: &Workload, spec: &CommandSpec, place: &Placement) -> Assignment {
    let here = workload.gang().iter().filter(|other| other.worker == place.worker);
    let mut here: Vec<&Placement> = here.collect();
    here.sort_by_key(|other| other.local_rank);
    let local_gpus = match spec.resources.gpus {
        1 => here.iter().flat_map(|other| other.gpus.iter().copied()).collect(),
        _ => Vec::new(),
    };
    // Ranks are numbered in the order of the workers' names.
    let workers: BTreeSet<_> = workload.gang().iter().map(|other| &other.worker).collect();
    // Only a rerun needs it, for its packages.
    let origin = api::provenance::Origin { git: None, ..spec.origin.clone() };
    let parent = workload.parent.as_ref().map(|parent| parent.id.clone());
    // The output of a step is `OUTPUTS/RUN/STEP`.
    let outputs = spec.outputs.first().zip(parent.as_ref()).and_then(|(own, run)| {
        own.uri.rsplit_once(&format!("/{run}/")).map(|(outputs, _)| outputs.to_owned())
    });
    Assignment::Command(CommandAssignment {
        // These are the leader's business, and workers of the release 2e51e9c would refuse them.
        spec: CommandSpec {
            limits: Default::default(),
            outputs: Vec::new(),
            rules: Default::default(),
            marks: None,
            recovery: None,
            keep: None,
            apart: None,
            queue: Default::default(),
            origin,
            ..spec.clone()
        },
        generation: workload.generation(),
        rank: place.rank,
        local_rank: place.local_rank,
        local_world_size: here.len() as u32,
        group_rank: workers.iter().filter(|worker| ***worker < place.worker).count() as u32,
        group_world_size: workers.len() as u32,
        gpus: place.gpus.len() as u32,
        local_gpus,
        peers: workload.gang().iter().filter_map(|place| place.address).collect(),
        user: workload.owner.clone(),
        watch: spec.watch(),
        apart: spec.apart,
        parent,
        outputs,
        world_size: workload.gang().len() as u32,
        restore: workload.status.checkpoint.clone(),
        secret: None,
        spare: false,
        is_joining: workload.is_group(),
    })
}

impl Leader {
    /// Gives each new process of a command an address at which it may listen for the others. The port is one that no
    /// other command uses. Which one is tried first depends on the time and the generation, so that processes
    /// of an earlier one are not met by mistake.
    pub(in super::super) fn lease_addresses(&self, workload: &Workload, gang: &mut [Placement]) {
        let Spec::Command(_) = workload.spec else { return };
        let placed = self.index.placed().flat_map(|other| other.gang());
        let taken: BTreeSet<u16> = placed.filter_map(|place| Some(place.address?.port())).collect();
        let started = workload.generation().0.saturating_mul(gang.len() as u64);
        let first = workload.status.submitted_ms.saturating_add(started);
        let ports =
            (0..u64::from(PORTS)).map(|at| PORT_MIN + ((first + at) % u64::from(PORTS)) as u16);
        let new = gang.iter_mut().filter(|place| place.address.is_none());
        for (place, port) in new.zip(ports.filter(|port| !taken.contains(port))) {
            let host = self.workers.get(&place.worker).and_then(|worker| worker.resources.address);
            let host = host.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
            place.address = Some(SocketAddr::new(host, port));
        }
    }

    /// Moves a command whose processes start or run one step further.
    pub(super) fn advance_command(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        command: &Workload,
        spec: &CommandSpec,
    ) {
        let (now, is_saving) = (self.now, self.workers.is_saving(&command.id));
        let mut presence = self.presence(command, now);
        let is_inherited = self.gangs.get(&command.id).is_some_and(|gang| !gang.is_mine());
        if is_inherited && command.phase() == Phase::Starting {
            // The former leader's orders may be lost. Processes that have finished are on record. If it has given a place
            // to another workload, it knew that the process was lost.
            let is_kept = |place: &mut Placement| self.is_still_free(command, place);
            presence.unstarted.extend(presence.missing.extract_if(.., is_kept));
        }
        let Some(gang) = self.gangs.get_mut(&command.id) else { return };
        presence.note_ends(gang, &ended_unseen(), now);
        let runs = |place: &&Placement| !command.status.completed.contains(&place.rank);
        let leaves = command.gang().iter().filter(runs).find(|place| gang.is_leaving(place.rank));
        let leaves = leaves.map(|place| place.worker.clone());
        gang.is_preempted = command.status.preempted.is_some();
        let failures: Vec<Failure> = gang.failures().collect();
        // A rank that has stopped exits with code 0, but has not finished.
        let stopped = gang.stopped.map(|_| "the ranks were stopped".to_owned());
        let damage = gang.damage();
        let leaves = leaves.map(|worker| self.workers.how_it_leaves(&worker));
        let leaves = command.status.preempted.clone().or(leaves).or(stopped);
        if let Some(end) = End::of(command, spec, &failures, leaves.is_some()) {
            let relocation = self.decide_relocation(command);
            let failed = || end.cause.as_ref().map(|failure| command.describe(failure));
            let what = leaves.or_else(failed).unwrap_or_default();
            let still = presence.present.len() + presence.away.len();
            if still == 0 {
                if let Some(relocation) = relocation {
                    return self.requeue_elsewhere(draft, command, &relocation);
                }
                // One that starts again waits in the queue.
                if is_saving && !end.restarts {
                    return draft.waits(&command.id, &format!("{what}; waiting for {SAVING}"));
                }
                if damage.is_some_and(|it| self.go_back(draft, records, command, it).is_none()) {
                    return;
                }
            }
            return self.end_processes(draft, command, spec, end, &what, still);
        }
        for place in &presence.unstarted {
            self.start(draft, command, place);
        }
        let processes = count(command.gang().len(), "process");
        if presence.is_empty() && !is_saving {
            let model = command.status.model.clone();
            let metrics = command.status.metrics.clone();
            let model = model.map(|model| ModelFact { metrics, ..model });
            // What a command makes of a model is registered by its parent.
            let is_given = matches!(&command.spec, Spec::Command(it) if it.model.is_some());
            let own = model.clone().filter(|_| !is_given);
            let version = own.and_then(|model| self.register(draft, records, command, model));
            return self.change(draft, command, |status| {
                leave_gang(status, Phase::Succeeded, format!("{processes} finished"), now);
                status.gang.clear();
                (status.model, status.model_version) = (model, version);
            });
        }
        if self.record_completed(draft, command) {
            return;
        }
        let has_started = |place: &Placement| {
            self.workers.task(command, place).is_some_and(|task| task.stage >= Stage::Started)
        };
        let app = presence.present.first().filter(|_| spec.app);
        let app = app.and_then(|place| self.workers.task(command, place)?.address);
        if command.phase() == Phase::Starting
            && presence.away.is_empty()
            && presence.present.iter().all(has_started)
        {
            self.change(draft, command, |status| {
                status.phase = Phase::Running;
                status.reason = processes;
                status.started_ms.get_or_insert(now.0);
                if let Some(resumed) = &mut status.resumed {
                    resumed.started_ms.get_or_insert(now.0);
                }
                status.running_since_ms = Some(now.0);
                status.app = app;
            });
        } else if app.is_some() && app != command.status.app {
            self.change(draft, command, |status| status.app = app);
        }
    }

    /// Ends a generation: asks the processes that `still` run to end, and waits for them.
    fn end_processes(
        &mut self,
        draft: &mut Draft,
        command: &Workload,
        spec: &CommandSpec,
        end: End,
        what: &str,
        still: usize,
    ) {
        let now = self.now;
        if still > 0 {
            let Some(gang) = self.gangs.get_mut(&command.id) else { return };
            let since = *gang.ending_since.get_or_insert(now);
            gang.must_be_killed |= !end.restarts && now.since(since) >= FAILED_WAIT_MS;
            // A rank that waits for its next group does not end by itself.
            gang.must_be_killed |= gang.has_waiting();
            self.order_stop(draft, command, what);
            let reason = format!("{what}; waiting for the remaining processes to end");
            if command.status.reason != reason {
                self.change(draft, command, |status| status.reason = reason);
            }
            return;
        }
        let mut after = command.status.clone();
        end.cause.iter().for_each(|failure| after.add_failure(failure));
        let soon = failures_within(&after, SOON_MS);
        let was_killed = |it: &Failure| matches!(it.cause, ExitCause::Signal { signal: 9, .. });
        let (phase, mut reason) = match (end.restarts, end.failures) {
            // Its saved files keep it from failing.
            (true, _) if soon > SOON_KILLS_MAX && end.cause.as_ref().is_some_and(was_killed) => {
                let often = format!("{what}; {soon} failures in a row came soon after a start");
                (
                    Phase::Queued,
                    format!("{often}: the host may have too little memory; starting again"),
                )
            }
            (true, _) => (Phase::Queued, format!("{what}; starting again")),
            (false, failures) if end.cause.as_ref().is_some_and(|cause| is_loss(&cause.cause)) => {
                let often =
                    format!("{what}; {failures} processes were killed soon after their start");
                (Phase::Failed, format!("{often}: the host may have too little memory for them"))
            }
            (false, _) if spec.retries > 0 && end.retried > spec.retries => {
                (Phase::Failed, format!("{what}; no retries are left of {}", spec.retries))
            }
            (false, _) => (Phase::Failed, what.to_owned()),
        };
        let has_failed_setup = self.has_failed_setup(command);
        if let Some(failure) = end.cause.as_ref().filter(|_| has_failed_setup) {
            reason += &command.describe_other_cause(&failure.cause);
        }
        draft.note(&command.id, command.generation(), None, reason.clone());
        self.change(draft, command, |status| {
            leave_gang(status, phase, reason, now);
            (status.failures, status.retried) = (end.failures, end.retried);
            status.model = None;
            if has_failed_setup {
                status.setup = SetupAttempts::default();
            }
            end.cause.iter().for_each(|failure| status.add_failure(failure));
            status.first_cause = end.cause.or(status.first_cause.take());
        });
    }
}

/// Why a generation of processes ends, and what follows.
#[derive(Debug, PartialEq)]
struct End {
    /// Absent: a worker leaves, or the command is preempted.
    cause: Option<Failure>,
    /// The failures of the command since its last progress, including this one.
    failures: u32,
    /// The errors of its program, including this one.
    retried: u32,
    /// Whether the processes start again.
    restarts: bool,
}

impl End {
    /// `failures`: those of the present generation, in the order in which the leader heard of them. `None`: the
    /// processes can continue.
    ///
    /// When a process is lost, others often fail because of that, and the leader may hear of their failures first.
    fn of(
        command: &Workload,
        spec: &CommandSpec,
        failures: &[Failure],
        leaves: bool,
    ) -> Option<Self> {
        let loss = failures.iter().find(|failure| is_loss(&failure.cause));
        let cause = loss.or(failures.first());
        if cause.is_none() && !leaves {
            return None;
        }
        let is_soon = |failure: &&Failure| {
            let since = command.status.running_since_ms.unwrap_or(failure.time_ms);
            failure.time_ms.saturating_sub(since) < SOON_MS
        };
        let is_error = !leaves && loss.is_none();
        let was_killed = |loss: &&Failure| matches!(loss.cause, ExitCause::Signal { .. });
        let is_soon_kill = !leaves && loss.filter(was_killed).filter(is_soon).is_some();
        let failures = command.status.failures.saturating_add(u32::from(is_error || is_soon_kill));
        let retried = command.status.retried.saturating_add(u32::from(is_error));
        let restarts = match is_error {
            true => retried <= spec.retries && cause.is_some_and(|it| it.cause.is_retryable()),
            false => !is_soon_kill || failures <= spec.retries.max(SOON_KILLS_MAX),
        };
        Some(Self { cause: cause.cloned(), failures, retried, restarts })
    }
}

/// Whether the process ended for a reason outside of it.
fn is_loss(cause: &ExitCause) -> bool {
    matches!(cause, ExitCause::WorkerLost { .. } | ExitCause::Signal { signal: 9, .. })
}
