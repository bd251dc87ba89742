//! What this leader knows about one generation of a gang: who placed it, how its tasks ended, and which
//! failure came first.
//!
//! Nothing of it is recorded: a new leader starts with an empty one and learns the rest from the workers.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{Generation, Name, Rank, Step, TaskId};
use api::protocol::session::{ExitCause, SetupFailure, StopCause};
use api::records::{Failure, Placement};

use super::excluded::Excluded;
use super::goodput::Unwritten;
use super::watchdog::Pace;
use crate::decision::Millis;
use crate::text::clip;

/// How long a task may take from its placement until it runs. Restoring a large checkpoint over a
/// slow network takes minutes; what takes longer than this hangs.
pub(super) const START_WAIT_MS: u64 = 1_800_000;

/// What a rank reported before it ended, or when its group broke.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FailureReport {
    pub(super) message: String,
    pub(super) retryable: bool,
    /// The rank that it holds responsible.
    pub(super) blames: Option<Rank>,
    /// Its process keeps its state and waits for the next generation.
    pub(super) is_alive: bool,
    /// The checkpoint that it could not restore because it is damaged.
    pub(super) damaged: Option<Step>,
    /// The rank itself has not reported yet: its worker says that it waits.
    pub(super) is_inferred: bool,
}

/// A process beside the gang that may become a rank of the next generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Spare {
    pub(super) task: TaskId,
    pub(super) worker: Name,
    pub(super) local_rank: u32,
    /// It has read its data and built its model.
    pub(super) is_ready: bool,
    /// Its error message, if it reported one.
    pub(super) error: Option<String>,
}

/// How one task ended, or is about to.
#[derive(Clone, Debug)]
pub(super) struct End {
    pub(super) rank: Rank,
    pub(super) worker: Name,
    /// When the leader first heard of it.
    pub(super) at: Millis,
    pub(super) report: Option<FailureReport>,
    pub(super) exit: Option<ExitCause>,
    /// It held the job's state.
    pub(super) held_state: bool,
}

impl End {
    /// Whether its group is broken but its process lives.
    fn is_alive(&self) -> bool {
        self.exit.is_none() && self.report.as_ref().is_some_and(|report| report.is_alive)
    }

    fn is_failure(&self) -> bool {
        self.report.is_some() || self.exit.as_ref().is_some_and(|e| *e != ExitCause::Completed)
    }

    fn is_inferred(&self) -> bool {
        self.exit.is_none() && self.report.as_ref().is_some_and(|report| report.is_inferred)
    }

    fn blames(&self) -> Option<Rank> {
        self.report.as_ref()?.blames.filter(|blamed| *blamed != self.rank)
    }

    /// How it ended. The rank's own message is preferred: it says whether a retry can help.
    pub(super) fn cause(&self) -> ExitCause {
        let Some(report) = &self.report else {
            return self.exit.clone().unwrap_or(ExitCause::Completed);
        };
        let FailureReport { message, retryable, damaged, .. } = report.clone();
        if self.is_alive() {
            return ExitCause::GroupBroken { message };
        }
        match &self.exit {
            Some(ExitCause::Signal { signal, .. }) => {
                ExitCause::Signal { signal: *signal, message }
            }
            Some(ExitCause::Code { code, .. }) => {
                ExitCause::Code { code: *code, message, retryable, damaged }
            }
            Some(ExitCause::Completed | ExitCause::Killed { .. }) | None => {
                ExitCause::Code { code: 1, message, retryable, damaged }
            }
            Some(other) => other.clone(),
        }
    }
}

/// What the ends of a generation's tasks mean.
#[derive(Clone, Debug)]
pub(super) enum Verdict {
    /// Nothing has failed.
    Fine,
    /// Something has failed, and the cause will be known soon. The text says what is waited for.
    Await(String),
    /// This failed first.
    Cause(Failure),
    /// All ranks live and wait for the next generation. Only a former leader knew why.
    AllWait,
}

/// One generation of one workload.
#[derive(Clone, Debug, Default)]
pub(super) struct Gang {
    pub(super) generation: Generation,
    /// When this leader placed it. Only then it has the generation's secret.
    pub(super) placed_at: Option<Millis>,
    /// In the order in which the leader heard of them.
    pub(super) ends: Vec<End>,
    /// Its tasks must be killed although the workload is still active.
    pub(super) must_be_killed: bool,
    /// Since when its tasks are expected to end by themselves.
    pub(super) ending_since: Option<Millis>,
    /// Since when its ranks connect only to save their state and end.
    pub(super) last_start_since: Option<Millis>,
    /// The user was told that its ranks take long to connect.
    pub(super) is_wait_told: bool,
    /// Since when the next generation waits for its last tasks.
    pub(super) clearing_since: Option<Millis>,
    /// When the store was asked for checkpoints that are not recorded.
    pub(super) adopt_asked: Option<Millis>,
    /// Since when all ranks are ready to connect, but not all fingerprints are known.
    pub(super) unknown_since: Option<Millis>,
    /// Since when each replica has accepted requests.
    pub(super) ready_since: BTreeMap<Rank, Millis>,
    /// A replica was retired since the last one was added, as far as this leader knows.
    pub(super) has_retired: bool,
    /// Ranks that have ended during their setup.
    pub(super) failed_setups: BTreeMap<Rank, SetupFailure>,
    /// Ranks whose order to start was lost with a session.
    pub(super) lost_starts: BTreeSet<Rank>,
    /// Ranks on workers that are leaving. However these ranks end, it is not a failure.
    leaving: BTreeMap<Rank, Name>,
    /// Its tasks were asked to make room. If they do not end in time, that is not a failure.
    pub(super) is_preempted: bool,
    /// This leader has ordered its tasks to stop.
    pub(super) is_stop_ordered: bool,
    /// Why all ranks saved their state and ended before the last step, as rank 0 reported it.
    pub(super) stopped: Option<StopCause>,
    /// Processes that may become ranks of the next generation.
    pub(super) spares: Vec<Spare>,
    /// Why its ranks were asked to leave their group between two steps, if they were.
    pub(super) pausing: Option<String>,
    /// Workers that the job does not use for now.
    pub(super) excluded: Excluded,
    /// When the leader heard of the first of the losses since the gang last ran.
    pub(super) incident: Option<Millis>,
    /// When its steps were reported, and which ranks were slow.
    pub(super) pace: Pace,
    /// A slow rank that is to be replaced.
    pub(super) replacing: Option<Rank>,
    /// What its steps took since the job's record was last written.
    pub(super) unwritten: Unwritten,
}

impl Gang {
    pub(super) fn new(generation: Generation, placed_at: Option<Millis>) -> Self {
        Self { generation, placed_at, ..Self::default() }
    }

    /// The times at which waits began. They are moved when this leader was paused, so that no wait ends early.
    pub(super) fn times(&mut self) -> impl Iterator<Item = &mut Millis> {
        let ends = self.ends.iter_mut().map(|end| &mut end.at);
        let ends = ends.chain(self.ready_since.values_mut());
        let since = [
            &mut self.placed_at,
            &mut self.ending_since,
            &mut self.last_start_since,
            &mut self.adopt_asked,
            &mut self.unknown_since,
            &mut self.incident,
        ];
        ends.chain(since.into_iter().flatten()).chain(self.pace.times())
    }

    /// Whether the task is a spare of this gang.
    pub(super) fn has_spare(&self, task: &TaskId) -> bool {
        self.spares.iter().any(|spare| spare.task == *task)
    }

    /// Whether the rank's worker is leaving.
    pub(super) fn is_leaving(&self, rank: Rank) -> bool {
        self.leaving.contains_key(&rank)
    }

    /// Notes that the rank's worker is leaving. True when that is new.
    pub(super) fn mark_leaving(&mut self, rank: Rank, worker: &Name) -> bool {
        self.leaving.insert(rank, worker.clone()).is_none()
    }

    /// A worker that is leaving, or has left since.
    pub(super) fn leaving_worker(&self) -> Option<&Name> {
        self.leaving.values().next()
    }

    /// Ranks that have ended or are about to: no members of the next generation.
    pub(super) fn gone(&self) -> impl Iterator<Item = Rank> {
        self.ends.iter().filter(|end| !end.is_alive()).map(|end| end.rank)
    }

    /// Whether a rank lives and waits for the next generation.
    pub(super) fn has_waiting(&self) -> bool {
        self.ends.iter().any(End::is_alive)
    }

    /// The failure of a process that has found its checkpoint damaged, however it has ended after that.
    pub(super) fn damage(&self) -> Option<Failure> {
        self.ends.iter().find_map(|end| {
            let mut failure = self.failure(end);
            if let Some(FailureReport { message, retryable, damaged: damaged @ Some(_), .. }) =
                end.report.clone()
            {
                failure.cause = ExitCause::Code { code: 1, message, retryable, damaged };
            }
            matches!(failure.cause, ExitCause::Code { damaged: Some(_), .. }).then_some(failure)
        })
    }

    /// Ranks that living ones blame for their broken group.
    pub(super) fn all_blamed(&self) -> Vec<Rank> {
        self.ends.iter().filter(|end| end.is_alive()).filter_map(End::blames).collect()
    }

    /// The rank that the others blame most for a broken group in which all live.
    pub(super) fn blamed(&self) -> Option<Rank> {
        let blamed: Vec<Rank> = self.ends.iter().filter_map(End::blames).collect();
        let votes = |rank: Rank| blamed.iter().filter(|other| **other == rank).count();
        blamed.iter().copied().max_by_key(|rank| (votes(*rank), std::cmp::Reverse(*rank)))
    }

    /// Whether an end only follows from a worker that leaves: of a rank on that worker, of one that blames
    /// such a rank, or of any rank once all were asked to stop and the state was saved.
    fn is_excused(&self, end: &End) -> bool {
        // A failure that a retry would repeat is not excused by a blamed rank.
        let is_final = end.report.as_ref().is_some_and(|report| !report.retryable);
        self.is_leaving(end.rank)
            || !is_final && end.blames().is_some_and(|blamed| self.is_leaving(blamed))
            || !is_final && self.is_preempted
            || self.stopped == Some(StopCause::Order)
    }

    /// Whether a rank has failed, so that the others cannot go on.
    pub(super) fn is_broken(&self) -> bool {
        self.ends.iter().any(End::is_failure)
    }

    /// Whether this leader placed it.
    pub(super) fn is_mine(&self) -> bool {
        self.placed_at.is_some()
    }

    /// Gives up a gang that has been starting for too long, because of `place`. `more_ms` is added to the usual limit.
    pub(super) fn give_up_if_overdue(&mut self, place: &Placement, now: Millis, more_ms: u64) {
        let limit = START_WAIT_MS.saturating_add(more_ms);
        if self.placed_at.is_some_and(|placed| now.since(placed) >= limit) {
            let minutes = limit / 60_000;
            let reason = format!("it did not run within {minutes} minutes");
            self.exited(place.rank, &place.worker, ExitCause::NotStarted { reason }, now);
        }
    }

    /// The end of `rank`, created now if nothing was known of it.
    fn end(&mut self, rank: Rank, worker: &Name, now: Millis) -> &mut End {
        let index = self.ends.iter().position(|end| end.rank == rank).unwrap_or_else(|| {
            let worker = worker.clone();
            let (report, exit) = (None, None);
            self.ends.push(End { rank, worker, at: now, report, exit, held_state: false });
            self.ends.len() - 1
        });
        &mut self.ends[index]
    }

    /// The task has ended. The first cause that is heard of counts.
    pub(super) fn exited(&mut self, rank: Rank, worker: &Name, cause: ExitCause, now: Millis) {
        self.end(rank, worker, now).exit.get_or_insert_with(|| clip_cause(cause));
    }

    /// The task reports that it cannot go on.
    pub(super) fn failed(&mut self, rank: Rank, worker: &Name, report: FailureReport, now: Millis) {
        let report = FailureReport { message: clip(&report.message), ..report };
        let known = &mut self.end(rank, worker, now).report;
        if known.as_ref().is_none_or(|known| known.is_inferred) {
            *known = Some(report);
        }
    }

    /// Forgets ranks that are no longer in the record.
    pub(super) fn remove(&mut self, ranks: &BTreeSet<Rank>) {
        self.ends.retain(|end| !ranks.contains(&end.rank));
        self.leaving.retain(|rank, _| !ranks.contains(rank));
        self.failed_setups.retain(|rank, _| !ranks.contains(rank));
        self.lost_starts.retain(|rank| !ranks.contains(rank));
    }

    /// A rank that was lost with its worker is back and lives: it did not end.
    pub(super) fn is_back(&mut self, rank: Rank) {
        let is_lost = |end: &End| matches!(end.exit, Some(ExitCause::WorkerLost { .. }));
        self.ends.retain(|end| end.rank != rank || !is_lost(end));
    }

    /// How the task ended, if it has.
    pub(super) fn exit_of(&self, rank: Rank) -> Option<&ExitCause> {
        self.ends.iter().find(|end| end.rank == rank)?.exit.as_ref()
    }

    /// Ranks that ended without an error.
    pub(super) fn completed(&self) -> impl Iterator<Item = Rank> {
        let has_completed =
            |end: &&End| !end.is_failure() && end.exit == Some(ExitCause::Completed);
        self.ends.iter().filter(has_completed).map(|end| end.rank)
    }

    /// The failures of its tasks, in the order in which the leader heard of them. Ends that only follow from a
    /// worker that leaves are left out.
    pub(super) fn failures(&self) -> impl Iterator<Item = Failure> {
        let counts = |end: &&End| end.is_failure() && !self.is_excused(end);
        self.ends.iter().filter(counts).map(|end| self.failure(end))
    }

    /// What failed first. A rank that blames another is its victim: the leader waits for the end of the
    /// blamed one, up to `patience_ms` (the lease of a vanished worker has run out by then), and likewise
    /// for the exit of a rank that reported its own failure. Ends that only follow from a worker that
    /// leaves do not count. `present`: where tasks still run.
    pub(super) fn verdict(&self, present: &[Placement], now: Millis, patience_ms: u64) -> Verdict {
        let counts = |end: &&End| end.is_failure() && !self.is_excused(end);
        let (inferred, failures): (Vec<&End>, Vec<&End>) =
            self.ends.iter().filter(counts).partition(|end| end.is_inferred());
        let is_over = |end: &End| now.since(end.at) >= patience_ms;
        let all_wait = self.ends.iter().filter(|end| end.is_alive()).count() == present.len();
        let Some(first) = failures.first() else {
            return match inferred.first() {
                None => Verdict::Fine,
                Some(first) if all_wait || is_over(first) => Verdict::AllWait,
                Some(_) => {
                    Verdict::Await("some ranks stopped training; waiting to learn why".into())
                }
            };
        };
        // The others may notice the end of a process before its worker does.
        let own = failures.iter().filter(|end| end.blames().is_none());
        if let Some(own) = own.min_by_key(|end| end.is_alive()) {
            // Where not all ranks wait, one of them may have ended and caused this.
            let is_known = own.exit.is_some() || own.is_alive() && all_wait || is_over(own);
            return match is_known {
                true => Verdict::Cause(self.failure(own)),
                false if own.is_alive() => {
                    let rank = own.rank.0;
                    Verdict::Await(format!("rank {rank} lost its group; waiting to learn why"))
                }
                false => {
                    let rank = own.rank.0;
                    Verdict::Await(format!("rank {rank} failed; waiting for its process to end"))
                }
            };
        }
        // A blamed rank that waits itself has reported all that it knows.
        let has_ended = |rank| {
            let end = self.ends.iter().find(|end| end.rank == rank);
            end.is_some_and(|end| end.exit.is_some() || end.is_alive())
        };
        let is_awaited =
            |rank: &Rank| !has_ended(*rank) && present.iter().any(|place| place.rank == *rank);
        let awaited =
            failures.iter().find_map(|end| Some((end.rank.0, end.blames().filter(is_awaited)?.0)));
        match awaited {
            Some((victim, blamed)) if !is_over(first) => Verdict::Await(format!(
                "rank {victim} lost rank {blamed}; waiting to learn what happened to it"
            )),
            _ => Verdict::Cause(self.failure(first)),
        }
    }

    fn failure(&self, end: &End) -> Failure {
        let cause = end.cause();
        let is_lost = |other: &&End| {
            other.worker == end.worker && matches!(other.exit, Some(ExitCause::WorkerLost { .. }))
        };
        let several = matches!(cause, ExitCause::WorkerLost { .. })
            && self.ends.iter().filter(is_lost).count() > 1;
        Failure {
            generation: self.generation,
            rank: (!several).then_some(end.rank),
            worker: end.worker.clone(),
            cause,
            time_ms: end.at.0,
        }
    }
}

fn clip_cause(mut cause: ExitCause) -> ExitCause {
    match &mut cause {
        ExitCause::Completed | ExitCause::OutOfMemory { .. } => {}
        ExitCause::Code { message: text, .. }
        | ExitCause::Signal { message: text, .. }
        | ExitCause::GroupBroken { message: text }
        | ExitCause::Killed { reason: text }
        | ExitCause::WorkerLost { reason: text }
        | ExitCause::NotStarted { reason: text } => *text = clip(text),
    }
    cause
}

/// Why a gang forms a new group.
pub(super) enum Why {
    /// A rank was lost, or the group broke.
    Failed(Failure),
    /// The group does not exist, or a worker left. That is not a failure.
    Broken(String),
    /// Nothing is broken: there is room for more ranks, or a worker leaves.
    Reshape(String),
}
