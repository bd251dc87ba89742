//! Finds gangs that hang and ranks that are slower than the others.
//!
//! There is no time-out for a step, because a step may take minutes or milliseconds. A gang hangs if it has
//! reported nothing for many times its own longest pause. Then its flight logs are compared, and the rank that
//! the others wait for is replaced. A rank that is slower than the others in many steps is reported, and
//! replaced if the job says so.
//!
//! A user's program may do anything between two steps. Unless the user has set a time, its hang is only reported.

use std::collections::BTreeSet;

use api::ids::{Generation, Name, Rank};
use api::job::{Recovery, Stragglers};
use api::protocol::events::{JobEvent, StepMetrics};
use api::protocol::session::{ExitCause, RankReport};
use api::queue::Cause;
use api::records::{Moment, Phase, Wait};

use super::Leader;
use super::gang::{FailureReport, Gang};
use super::goodput::record_moment;
use super::index::{Job, Workload};
use crate::decision::{Effect, Millis};
use crate::draft::Draft;
use crate::text::{count, trains_with};

/// A gang hangs after this many times the longest pause between two of its steps.
const PAUSES: u64 = 10;
/// Validation and the last save get this many times `recovery.hang_min`, because steps do not tell how long they
/// take.
const BUSY_TIMES: u64 = 60;
/// A rank gets this many times as long to follow an order to reconnect.
const ORDER_TIMES: u64 = 4;
/// Pauses that must be known before they are used.
const BEATS_MIN: u64 = 3;
/// A longer wait between two steps is shown as the reason of the job.
const WORTH_TELLING_MS: u64 = 2_000;
/// A wait for the store is over when no task has reported it for this time.
const STORE_REPORT_VALID_MS: u64 = 15_000;
/// How long the comparison of the flight logs may take before the gang restarts without it.
const DIAGNOSIS_WAIT_MS: u64 = 15_000;
/// A rank is slow if its microbatches take this many times the median of all ranks …
const SLOW: f64 = 1.5;
/// … in this many steps in a row, and at least for `recovery.straggler_min`.
const SLOW_STEPS: u64 = 20;

/// When a gang's steps were reported.
#[derive(Clone, Debug, Default)]
pub(super) struct Pace {
    last: Option<Millis>,
    longest_ms: u64,
    beats: u64,
    /// What it does instead of steps, such as validation.
    busy: Option<String>,
    /// When a task last reported that it waits for the store, unless a step has followed.
    store_reported: Option<Millis>,
    /// Whether it was busy when the former generation ended.
    was_busy: bool,
    /// Whether the user has been told of the present pause.
    is_told: bool,
    /// When the flight logs were asked for.
    asked: Option<Millis>,
    /// How many pauses of the leader have extended the limit since the last step.
    excused: u32,
    straggler: Option<Straggler>,
    /// Slow ranks of this generation that were reported.
    reported: BTreeSet<Rank>,
    /// The rank that is to be replaced, and for how many steps in a row it has not been slow.
    replaced: Option<(Rank, u64)>,
}

/// The slowest rank of the last steps.
#[derive(Clone, Debug)]
struct Straggler {
    rank: Rank,
    since: Millis,
    steps: u64,
    ratio: f64,
}

impl Pace {
    /// A step or a validation was reported.
    pub(super) fn beat(&mut self, now: Millis) {
        self.store_reported = None;
        let was_busy = self.busy.take().is_some();
        if let Some(last) = self.last.replace(now).filter(|_| !was_busy) {
            self.longest_ms = self.longest_ms.max(now.since(last));
            self.beats += 1;
        }
        (self.asked, self.excused, self.is_told, self.was_busy) = (None, 0, false, false);
    }

    /// Whether another pause of the leader may extend the limit; at most `times` in a row.
    pub(super) fn is_excused(&mut self, times: u32) -> bool {
        let is_excused = self.excused < times;
        self.excused += u32::from(is_excused);
        is_excused
    }

    /// When the last step was reported, and when the flight logs were asked for.
    pub(super) fn times(&mut self) -> impl IntoIterator<Item = &mut Millis> {
        self.last.iter_mut().chain(&mut self.asked).chain(&mut self.store_reported)
    }

    /// `what` has begun, which may take much longer than a step.
    pub(super) fn busy(&mut self, now: Millis, what: String) {
        let is_store = what == RankReport::BUSY_WITH_STORE;
        if !is_store || !self.waits_for_store(now) {
            self.last = Some(now);
        }
        self.store_reported = is_store.then_some(now);
        self.asked = None;
        self.busy = Some(what);
    }

    fn waits_for_store(&self, now: Millis) -> bool {
        self.store_reported.is_some_and(|reported| now.since(reported) < STORE_REPORT_VALID_MS)
    }

    /// What the next step has been waiting for, if it is more than a moment.
    fn waits_for(&self, now: Millis) -> Option<&str> {
        let is_long = self.last.is_some_and(|last| now.since(last) >= WORTH_TELLING_MS);
        self.busy.as_deref().filter(|_| is_long)
    }

    /// For the next generation: the known pauses count, the one between the generations does not.
    pub(super) fn carried(&self) -> Self {
        let was_busy = self.was_busy || self.busy.is_some();
        Self { longest_ms: self.longest_ms, beats: self.beats, was_busy, ..Self::default() }
    }

    /// If the gang hangs: for how long it has reported nothing.
    fn hangs(&self, now: Millis, min_ms: u64) -> Option<u64> {
        let silent = now.since(self.last.max(self.store_reported)?);
        // At first and under a new leader the pauses are not known.
        let limit = match self.busy.is_some() || self.beats < BEATS_MIN {
            true => min_ms.saturating_mul(BUSY_TIMES),
            false => min_ms.max(self.longest_ms.saturating_mul(PAUSES)),
        };
        (min_ms > 0 && silent >= limit && !self.is_told).then_some(silent)
    }

    /// How long a rank may take to follow an order to reconnect. A program first finishes what it is busy with.
    pub(super) fn limit_of_orders(&self, min_ms: u64, is_program: bool) -> u64 {
        let times = if is_program && self.was_busy { BUSY_TIMES } else { ORDER_TIMES };
        min_ms.max(self.longest_ms.saturating_mul(PAUSES)).saturating_mul(times)
    }

    /// Notes which rank was the slowest in a step.
    pub(super) fn compare(&mut self, metrics: &StepMetrics, now: Millis) {
        let slow = metrics.slowest.filter(|slowest| slowest.ratio >= SLOW);
        if let Some((rank, steps)) = &mut self.replaced {
            *steps = match slow.is_some_and(|slow| slow.rank == *rank) {
                true => 0,
                false => steps.saturating_add(1),
            };
        }
        let Some(slow) = slow else { return self.straggler = None };
        match &mut self.straggler {
            Some(known) if known.rank == slow.rank => {
                known.steps += 1;
                known.ratio = slow.ratio;
            }
            other => {
                let (rank, ratio) = (slow.rank, slow.ratio);
                *other = Some(Straggler { rank, since: now, steps: 1, ratio });
            }
        }
    }
}

impl Gang {
    /// Whether a slow rank that is to be replaced is as fast as the others again, and its replacement has not
    /// begun.
    fn has_recovered(&self) -> bool {
        let waits = self.replacing.filter(|_| self.pausing.is_none());
        let is_fast = |(rank, steps): (Rank, u64)| Some(rank) == waits && steps >= SLOW_STEPS;
        self.pace.replaced.is_some_and(is_fast)
    }
}

impl Job<'_> {
    fn only_reports_hangs(&self) -> bool {
        self.is_program() && self.recovery().hang_min.as_millis() == 0
    }
}

impl Leader {
    /// Looks whether a running gang hangs or has a slow rank. True when something was recorded.
    pub(super) fn watch_pace(&mut self, draft: &mut Draft, job: Job<'_>) -> bool {
        let now = self.now;
        let min = match job.only_reports_hangs() {
            true => Recovery::default().hang_min,
            false => job.recovery().hang_min,
        };
        let (name, min) = (&job.id, min.as_millis());
        let Some(gang) = self.gangs.get_mut(name) else { return false };
        // A new leader knows nothing of the time before it.
        gang.pace.last.get_or_insert(now);
        let generation = gang.generation;
        let Some(silent) = gang.pace.hangs(now, min) else {
            return self.report_straggler(draft, job);
        };
        match gang.pace.asked {
            None => {
                gang.pace.asked = Some(now);
                let text = format!(
                    "no step for {} s (the longest pause before was {} ms): comparing the flight logs of \
                     the ranks",
                    silent / 1000,
                    gang.pace.longest_ms
                );
                draft.waits(name, &text);
                draft.note(name, generation, None, text);
                draft.effect(Effect::Diagnose { job: name.clone(), generation });
            }
            Some(asked) if now.since(asked) >= DIAGNOSIS_WAIT_MS => {
                let text = "the flight logs could not be compared in time".to_owned();
                self.diagnosed(draft, name, generation, None, text);
            }
            Some(_) => {}
        }
        false
    }

    /// Shows what a running job waits for, and that it waits no longer. True if that is to be recorded.
    pub(super) fn show_wait(&mut self, draft: &mut Draft, job: Job<'_>) -> bool {
        let now = self.now;
        let waits_for = self.gangs.get(&job.id).and_then(|gang| gang.pace.waits_for(now));
        let reason = match waits_for {
            Some(what) => format!("waiting for {what}"),
            None if job.status.wait.is_some() => trains_with(job.gang().len()),
            None => return false,
        };
        if job.phase() != Phase::Running || job.status.reason == reason {
            return false;
        }
        let wait = waits_for.map(|_| Wait { cause: Cause::Soon, reason: reason.clone() });
        if wait.is_some() {
            // What is no longer needed may fill the store.
            draft.collect_garbage(&job.id);
        }
        self.change(draft, &job, |status| (status.reason, status.wait) = (reason, wait));
        true
    }

    /// Whether a task of the workload waits for the store. It may hold the only copy of its results, so no time limit
    /// applies meanwhile. The wait becomes the workload's reason.
    pub(super) fn update_store_wait(&mut self, draft: &mut Draft, workload: &Workload) -> bool {
        let now = self.now;
        let gang = self.gangs.get_mut(&workload.id).filter(|_| workload.phase().is_active());
        let Some(gang) = gang.filter(|gang| gang.pace.store_reported.is_some()) else {
            return false;
        };

        let is_waiting = gang.pace.waits_for_store(now);
        let is_stopping = workload.phase() == Phase::Stopping;
        if is_stopping && is_waiting {
            gang.ending_since = Some(now);
        }

        // `show_wait` speaks for ranks, and a failure matters more than the wait.
        let sets_reason = is_stopping || workload.job().is_none() && gang.ending_since.is_none();
        if sets_reason && is_waiting != workload.status.wait.is_some() {
            let reason = match (is_waiting, is_stopping) {
                (true, _) => format!("waiting for {}", RankReport::BUSY_WITH_STORE),
                (false, true) => workload.last_work().to_string(),
                (false, false) => count(workload.gang().len(), "process"),
            };
            self.change(draft, workload, |status| {
                status.wait =
                    is_waiting.then(|| Wait { cause: Cause::Soon, reason: reason.clone() });
                status.reason = reason;
            });
        }
        is_waiting
    }

    fn report_straggler(&mut self, draft: &mut Draft, job: Job<'_>) -> bool {
        let now = self.now;
        let (name, policy) = (&job.id, job.recovery().stragglers);
        let Some(gang) = self.gangs.get_mut(name) else { return false };
        let generation = gang.generation;
        if gang.has_recovered() {
            let rank = gang.replacing.take();
            gang.pace.replaced = None;
            // It may become slow again.
            gang.pace.reported.retain(|reported| Some(*reported) != rank);
            let text = format!(
                "it has been as fast as the others for {SLOW_STEPS} steps: it is not replaced"
            );
            draft.note(name, generation, rank, text);
        }
        let Some(Straggler { rank, since, steps, ratio }) = gang.pace.straggler.clone() else {
            return false;
        };
        let min = job.recovery().straggler_min.as_millis();
        let is_lasting = now.since(since) >= min && steps >= SLOW_STEPS;
        if !is_lasting || policy == Stragglers::Ignore || !gang.pace.reported.insert(rank) {
            return false;
        }
        let worker = job.gang().iter().find(|place| place.rank == rank);
        let worker = worker.map(|place| place.worker.to_string()).unwrap_or_default();
        let then = match policy {
            Stragglers::Replace => "it is replaced as soon as another process is ready",
            _ if job.is_program() => "draining its worker moves it",
            _ => "set recovery.stragglers = \"replace\" to replace such ranks",
        };
        let text = format!(
            "rank {} on `{worker}` has been {ratio:.1} times as slow as the median of the ranks for {steps} \
             steps: {then}",
            rank.0
        );
        if policy == Stragglers::Replace {
            gang.replacing = Some(rank);
            gang.pace.replaced = Some((rank, 0));
        }
        draft.note(name, generation, Some(rank), text.clone());
        self.change(draft, &job, |status| {
            let (time_ms, phase) = (now.0, status.phase);
            record_moment(&mut status.history, Moment { time_ms, generation, phase, text });
        });
        true
    }

    /// The result of comparing the flight logs of a gang that hangs. The rank that the others wait for is
    /// replaced.
    pub(super) fn diagnosed(
        &mut self,
        draft: &mut Draft,
        name: &Name,
        generation: Generation,
        suspect: Option<Rank>,
        text: String,
    ) {
        let now = self.now;
        let current = self.index.get(name).filter(|job| job.generation() == generation);
        let places = Vec::from_iter(current.into_iter().flat_map(|job| job.places().cloned()));
        // The ranks that have finished have no flight log either, but nobody waits for them.
        let is_late = current.is_some_and(|job| !job.status.completed.is_empty())
            && places.iter().all(|place| Some(place.rank) != suspect);
        let (suspect, text) = match places.first().filter(|_| is_late) {
            Some(late) => (Some(late.rank), "it does not end, and others have finished".into()),
            None => (suspect, text),
        };
        let only_reports =
            current.is_some_and(|it| it.job().is_none_or(|job| job.only_reports_hangs()));
        let waits = |gang: &&mut Gang| gang.pace.asked.is_some() && gang.generation == generation;
        let Some(gang) = self.gangs.get_mut(name).filter(waits).filter(|_| !places.is_empty())
        else {
            return draft.because(format!("ignored an old comparison of flight logs of `{name}`"));
        };
        if only_reports {
            (gang.pace.asked, gang.pace.is_told) = (None, true);
            let silent = gang.pace.last.map_or(0, |last| now.since(last)) / 1000;
            let text = format!(
                "warning: no step for {silent} s: {text}; with --hang-min, a rank that hangs is replaced"
            );
            let note = JobEvent::Note { generation, rank: suspect, text, is_warning: true };
            return draft.publish(name, note);
        }
        (gang.pace.asked, gang.pace.last) = (None, None);
        draft.note(name, generation, suspect, format!("training hangs: {text}"));
        // A suspect that is no rank of the gang is ignored.
        match places.iter().find(|place| Some(place.rank) == suspect) {
            Some(place) => {
                let reason = format!("training hangs because of this rank: {text}");
                let cause = ExitCause::Killed { reason: reason.clone() };
                gang.exited(place.rank, &place.worker, cause, now);
                self.workers.rank_failed(&place.worker, name, &reason, self.now);
            }
            // All ranks reconnect. If that does not help, the job makes no progress and fails.
            None => {
                let report = FailureReport {
                    message: format!("training hangs: {text}"),
                    retryable: true,
                    is_alive: true,
                    ..FailureReport::default()
                };
                for place in &places {
                    gang.failed(place.rank, &place.worker, report.clone(), now);
                }
            }
        }
    }
}
