//! Commands whose processes are ranks, such as the programs that use `cohort.torch`.
//!
//! Every start of all processes is that of a plain command. When the first one listens for its peers, `train.rs` takes over, and
//! drives them like the ranks of a job. It hands them back to `policy/command.rs` when their training loop has ended, or when the
//! program itself has failed.

use api::ids::Step;
use api::protocol::events::JobEvent;
use api::protocol::session::{ExitCause, StopCause};
use api::records::{Failure, Phase, Processes};
use api::spec::Spec;
use api::units::Span;

use super::Leader;
use super::engine::{STOP_WAIT_MS, leave_gang, stop_clock};
use super::gang::FailureReport;
use super::goodput::count_as_start;
use super::index::{Job, Workload};
use super::presence::Presence;
use super::train::{begins_at, saved_at};
use super::workers::Stage;
use crate::draft::Draft;
use crate::text::count;

/// After this time, the user is told which rank the others wait for.
const LONG_START_MS: u64 = 600_000;

impl Leader {
    /// A process of a command listens for its peers.
    pub(super) fn become_ranks(&mut self, draft: &mut Draft, command: &Workload) {
        let now = self.now;
        let is_plain = matches!(command.spec, Spec::Command(_))
            && command.status.processes == Processes::Plain;
        let Some(gang) = self.gangs.get_mut(&command.id).filter(|_| is_plain) else { return };
        // They have not trained yet, so they have nothing to save.
        gang.must_be_killed |= command.phase() == Phase::Stopping;
        if !matches!(command.phase(), Phase::Starting | Phase::Running) {
            return;
        }
        // What the program has done before may take any time.
        gang.placed_at = gang.placed_at.and(Some(now));
        gang.ending_since = None;
        self.change(draft, command, |status| {
            count_as_start(status, now);
            stop_clock(status, now);
            (status.phase, status.processes) = (Phase::Starting, Processes::Ranks);
            status.reason = format!("waiting for {} to connect", count(status.gang.len(), "rank"));
            status.started_ms.get_or_insert(now.0);
            if let Some(resumed) = &mut status.resumed {
                resumed.started_ms.get_or_insert(now.0);
            }
        });
    }

    /// A program may take any time to connect, but that must neither go unnoticed nor hold up a stop or a preemption. True
    /// when something was recorded.
    pub(super) fn watch_start(
        &mut self,
        draft: &mut Draft,
        job: Job<'_>,
        presence: &Presence,
    ) -> bool {
        if !job.is_program() {
            return false;
        }
        let (now, generation) = (self.now, job.generation());
        let late = self.slowest(&job, presence);
        let late = late.filter(|it| {
            self.workers.task(&job, it).is_some_and(|task| task.stage < Stage::Listening)
        });
        let Some(gang) = self.gangs.get_mut(&job.id) else { return false };
        let is_long = gang.placed_at.is_some_and(|placed| now.since(placed) >= LONG_START_MS);
        if let Some(late) = late.filter(|_| is_long && !gang.is_wait_told) {
            gang.is_wait_told = true;
            let (time, rank, worker) = (Span::millis(LONG_START_MS), late.rank, late.worker);
            let text = format!(
                "warning: the ranks have waited {time} for rank {} on `{worker}` to connect",
                rank.0
            );
            draft.publish(
                &job.id,
                JobEvent::Note { generation, rank: Some(rank), text, is_warning: true },
            );
        }
        let must_end = job.status.stop_asked || job.status.preempted.is_some();
        gang.last_start_since = must_end.then(|| gang.last_start_since.unwrap_or(now));
        if gang.last_start_since.is_none_or(|since| now.since(since) < STOP_WAIT_MS) {
            return false;
        }
        let then = match (&job.status.fails_with, job.status.stop_asked) {
            (Some(why), _) => why.clone(),
            (None, true) => format!("stopped {}", saved_at(&job.status)),
            (None, false) => format!("training will continue {}", begins_at(&job.status)),
        };
        let time = Span::millis(STOP_WAIT_MS);
        let reason = format!("the ranks did not connect within {time} to save their state; {then}");
        draft.note(&job.id, generation, None, reason.clone());
        self.change(draft, &job, |status| leave_gang(status, Phase::Queued, reason, now));
        true
    }

    /// A rank reports the end of the training loop.
    pub(super) fn loop_ended(&mut self, draft: &mut Draft, job: Job<'_>, step: Step) {
        // An order to stop that is on its way becomes SIGTERM, and may cut short what the program does after its loop.
        let gang = self.gangs.get_mut(&job.id).filter(|_| job.phase() == Phase::Running);
        if let Some(gang) = gang.filter(|gang| gang.is_stop_ordered) {
            gang.stopped.get_or_insert(StopCause::Order);
        }
        self.release(draft, job, format!("the training loop has ended at step {}", step.0));
    }

    /// The ranks are the ordinary processes of a command again.
    fn release(&mut self, draft: &mut Draft, job: Job<'_>, reason: String) {
        let now = self.now;
        if let Some(gang) = self.gangs.get_mut(&job.id) {
            gang.spares.clear();
        }
        self.change(draft, &job, |status| {
            status.processes = Processes::Released;
            if status.phase == Phase::Starting {
                status.phase = if status.stop_asked { Phase::Stopping } else { Phase::Running };
                status.running_since_ms = Some(now.0);
            }
            status.reason = reason;
        });
    }

    /// Some processes have left the training loop, so no group can be formed with them. That is not a failure.
    pub(super) fn start_all_again(&mut self, draft: &mut Draft, job: Job<'_>) {
        let now = self.now;
        if !matches!(job.phase(), Phase::Starting | Phase::Running) {
            return;
        }
        let reason = "some ranks had ended before the others could join them; starting again";
        self.change(draft, &job, |status| leave_gang(status, Phase::Queued, reason.into(), now));
        draft.note(&job.id, job.generation(), None, reason);
    }

    /// A program may exit with code 0 wherever it likes. Unless it was asked to, its training is over. True when something was
    /// decided.
    pub(super) fn follow_exit(
        &mut self,
        draft: &mut Draft,
        job: Job<'_>,
        presence: &Presence,
    ) -> bool {
        let now = self.now;
        let Some(gang) = self.gangs.get(&job.id).filter(|_| job.is_program()) else { return false };
        let Some(rank) = gang.completed().next() else { return false };
        // An earlier leader may have asked for the end.
        if gang.leaving_worker().is_some() || !gang.is_mine() {
            return false;
        }
        let was_asked = gang.stopped.is_some() || gang.is_preempted || gang.is_stop_ordered;
        let waits = |place| self.workers.task(&job, place).is_some_and(|task| !task.has_peers);
        let is_missed = !presence.unstarted.is_empty() || !presence.away.is_empty();
        match (was_asked, is_missed || presence.present.iter().any(waits)) {
            (true, false) => return false,
            (true, true) => self.start_all_again(draft, job),
            (false, false) => self.release(draft, job, "the training loop has ended".into()),
            (false, true) => {
                let message = "it ended before it had joined the other ranks".to_owned();
                let report = FailureReport { message, ..FailureReport::default() };
                let place = job.gang().iter().find(|place| place.rank == rank);
                if let Some((gang, place)) = self.gangs.get_mut(&job.id).zip(place) {
                    gang.failed(rank, &place.worker, report, now);
                }
                return false;
            }
        }
        true
    }

    /// If the program itself has failed, all its processes end, and `--retries` decides what follows. False for a loss, and
    /// for an error during a recovery: the ranks that hold the state can get over these.
    pub(super) fn fail_program(
        &mut self,
        draft: &mut Draft,
        job: Job<'_>,
        failure: &Failure,
    ) -> bool {
        let is_own = match failure.cause {
            ExitCause::Signal { signal, .. } => signal != 9,
            ExitCause::Code { .. } | ExitCause::OutOfMemory { .. } => true,
            _ => false,
        };
        let recovers = job.phase() == Phase::Starting
            && failure.cause.is_retryable()
            && self.members(job, None).holders > 0;
        if !job.is_program() || !is_own || recovers || job.status.fails_with.is_some() {
            return false;
        }
        let Some(gang) = self.gangs.get_mut(&job.id) else { return false };
        // The others only wait for a new group.
        gang.must_be_killed = true;
        gang.ends.sort_by_key(|end| Some(end.rank) != failure.rank);
        self.release(draft, job, job.describe(failure));
        true
    }
}
