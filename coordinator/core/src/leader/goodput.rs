//! How a job used the time of its ranks, what that cost, and its history.
//!
//! A step is not recorded by itself. Times are summed here and recorded with the next change of the job, or
//! after ten seconds. If the leader dies before that, the time counts as `other`.

use std::collections::BTreeMap;

use api::ids::{Name, Step};
use api::price::SlotRate;
use api::protocol::events::StepTime;
use api::records::{self, Goodput, JobStatus, Moment, Phase};
use api::spec::Spec;

use super::Leader;
use super::index::Workload;
use crate::decision::Millis;
use crate::draft::Draft;

/// Moments kept in a record, the newest. Each new generation adds two.
const HISTORY_MAX: usize = 512;
/// The same for replicas. They can live for years, and each update or scaling writes their record several times.
const REPLICAS_HISTORY_MAX: usize = 64;
/// How often the times of a running job are recorded.
const LEDGER_MS: u64 = 10_000;
/// Longest text of a moment, in bytes.
const TEXT_BYTES_MAX: usize = 512;

/// How long the steps of the present generation took since the record was last written, in seconds of one rank.
#[derive(Clone, Debug, Default)]
pub(super) struct Unwritten {
    steps: u64,
    useful: f64,
    communication: f64,
    checkpoint: f64,
    /// The last step that was reported, and when.
    last: Option<(Step, Millis)>,
    /// Rank-milliseconds that are recorded as time between steps, but may belong to the step that was running
    /// then.
    open_ms: u64,
    /// The last values of the metrics that were reported meanwhile, for lists.
    pub(super) metrics: BTreeMap<String, f64>,
    /// The requests that replicas have reported meanwhile.
    pub(super) requests: u64,
}

impl Unwritten {
    /// A step was reported.
    pub(super) fn step(&mut self, step: Step, time: &StepTime, now: Millis) {
        self.steps += 1;
        // Rank 0 reports its own times. Only the waiting time is that of all ranks.
        let all = seconds(time.compute) + seconds(time.data) + seconds(time.communication);
        let waited = seconds(time.communication_mean.unwrap_or(time.communication)).min(all);
        self.useful += all - waited;
        self.communication += waited;
        self.checkpoint += seconds(time.checkpoint);
        self.last = Some((step, now));
    }
}

/// A reported number, if it can be added up.
fn seconds(reported: f64) -> f64 {
    if reported.is_finite() { reported.max(0.0) } else { 0.0 }
}

impl Leader {
    /// The workload's record with the time up to now accounted for. Use this for every change.
    pub(super) fn accounted(&mut self, workload: &Workload) -> records::Workload<Spec> {
        let now = self.now;
        let mut job = workload.to_record();
        let Some(gang) = self.gangs.get_mut(&job.id) else {
            account(&mut job.status, &Unwritten::default(), now);
            return job;
        };
        let open_ms = account(&mut job.status, &gang.unwritten, now);
        if !gang.unwritten.metrics.is_empty() {
            let JobStatus { metrics, not_finite, .. } = &mut job.status;
            let mut all = api::metrics::join(std::mem::take(metrics), not_finite);
            all.append(&mut gang.unwritten.metrics);
            (*metrics, *not_finite) = api::metrics::split(all);
        }
        if gang.unwritten.requests > 0 {
            add(job.status.requests.get_or_insert(0), gang.unwritten.requests);
        }
        gang.unwritten = Unwritten { last: gang.unwritten.last, open_ms, ..Unwritten::default() };
        job
    }

    /// Records the times of a gang's steps if the job's record was not written for a while. True if it did.
    pub(super) fn write_ledger(&mut self, draft: &mut Draft, job: &Workload) -> bool {
        let is_due =
            job.status.accounted_ms.is_none_or(|then| self.now.since(Millis(then)) >= LEDGER_MS);
        let has_stepped = self.gangs.get(&job.id).is_some_and(|gang| gang.unwritten.steps > 0);
        if !is_due || !has_stepped {
            return false;
        }
        draft.because(format!("`{}`: recorded how it used its time", job.id));
        let record = self.accounted(job);
        self.put_quietly(draft, record);
        true
    }

    /// Counts the work that was lost because a running gang broke. If its ranks have saved their state, nothing
    /// is lost.
    pub(super) fn count_broken(&self, status: &mut JobStatus, name: &Name) {
        let gang = self.gangs.get(name);
        if let Some(gang) = gang.filter(|gang| gang.is_broken() && gang.stopped.is_none()) {
            count_broken_step(status, &gang.unwritten, self.now);
        }
    }

    /// Adds a moment to the history if the phase or the generation changes, after those that were waiting.
    pub(super) fn remember(&mut self, record: &mut records::Workload<Spec>) {
        let (name, status) = (&record.id, &mut record.status);
        // A longer history of an earlier release keeps its length.
        let kept = status.history.len().max(REPLICAS_HISTORY_MAX);
        let mut moments = self.gangs.take_deferred_moments(name);
        let before = self.index.get(name).map(|workload| (workload.phase(), workload.generation()));
        if before != Some((status.phase, status.generation)) {
            let (time_ms, generation, phase) = (self.now.0, status.generation, status.phase);
            moments.push(Moment { time_ms, generation, phase, text: status.reason.clone() });
        }
        moments.into_iter().for_each(|moment| record_moment(&mut status.history, moment));
        if let Spec::Replicas(_) = record.spec {
            status.history.drain(..status.history.len().saturating_sub(kept));
        }
    }

    /// Records what the slots of the present gang cost. A new leader needs that for workers that it does not
    /// know yet.
    pub(super) fn rate_gang(&self, status: &mut JobStatus) {
        let rate = |name: &Name| {
            let known = self.workers.get(name).map(|worker| worker.rate());
            known.or_else(|| status.rates.get(name).copied()).unwrap_or_default()
        };
        let workers = status.gang.iter().map(|place| &place.worker);
        let rates: BTreeMap<Name, SlotRate> =
            workers.map(|worker| (worker.clone(), rate(worker))).collect();
        status.rates = rates;
    }
}

/// Adds a moment to a history. Its size is limited, because it is part of a record that is written often.
pub(super) fn record_moment(history: &mut Vec<Moment>, mut moment: Moment) {
    moment.text.truncate(moment.text.floor_char_boundary(TEXT_BYTES_MAX));
    history.push(moment);
    history.drain(..history.len().saturating_sub(HISTORY_MAX));
}

/// Accounts for the time since the last account, according to the phase. Returns the rank-milliseconds that
/// count as time between steps until the running step is reported.
fn account(status: &mut JobStatus, unwritten: &Unwritten, now: Millis) -> u64 {
    let since = status.accounted_ms.map_or(now, Millis);
    status.accounted_ms = Some(now.0);
    let elapsed = now.since(since);
    if status.phase.is_active() {
        let mut cost = status.cost;
        status.charge_gang(&mut cost, elapsed);
        status.cost = cost;
    }
    let ranks = status.gang.len() as u64;
    let mut left = elapsed.saturating_mul(ranks);
    let book = &mut status.goodput;
    if matches!(status.phase, Phase::Running | Phase::Stopping) {
        // The step that was running at the last account is reported now.
        let open = unwritten.open_ms.min(book.other_ms);
        book.other_ms -= open;
        left = left.saturating_add(open);
    }
    // Reported times cannot exceed the time that has passed.
    let mut of_all = |seconds: f64| {
        let found = ((seconds * 1e3 * ranks as f64) as u64).min(left);
        left -= found;
        found
    };
    if status.phase.is_active() {
        // The first ranks make steps before the leader knows that the last one runs.
        add(&mut book.useful_ms, of_all(unwritten.useful));
        add(&mut book.communication_ms, of_all(unwritten.communication));
        add(&mut book.checkpoint_ms, of_all(unwritten.checkpoint));
        add(&mut book.steps, unwritten.steps);
    }
    match status.phase {
        Phase::Queued => add(&mut book.queued_ms, elapsed),
        Phase::Starting if status.regroups > 0 || status.restarts > 0 => {
            add(&mut book.recovery_ms, left);
        }
        Phase::Starting => add(&mut book.starting_ms, left),
        Phase::Running | Phase::Stopping => {
            add(&mut book.other_ms, left);
            // Not while the gang starts: until it runs, this is how far the former generation came.
            if let Some((step, _)) = unwritten.last {
                status.reported = status.reported.max(step);
            }
        }
        Phase::Stopped | Phase::Succeeded | Phase::Failed => {}
    }
    match (status.phase, unwritten.last) {
        (Phase::Running, Some((_, at))) => left.min(now.since(at).saturating_mul(ranks)),
        _ => 0,
    }
}

fn add(sum: &mut u64, more: u64) {
    *sum = sum.saturating_add(more);
}

/// The processes of a command turn out to be ranks, so they have only been starting.
pub(super) fn count_as_start(status: &mut JobStatus, now: Millis) {
    let ran = status.running_since_ms.map_or(0, |since| now.since(Millis(since)));
    let book = &mut status.goodput;
    let spent = ran.saturating_mul(status.gang.len() as u64).min(book.other_ms);
    book.other_ms -= spent;
    add(if status.restarts > 0 { &mut book.recovery_ms } else { &mut book.starting_ms }, spent);
}

/// A running gang broke: the work since its last reported step is lost.
fn count_broken_step(status: &mut JobStatus, unwritten: &Unwritten, now: Millis) {
    if let Some((_, at)) = unwritten.last {
        let lost =
            now.since(at).saturating_mul(status.gang.len() as u64).min(status.goodput.other_ms);
        status.goodput.other_ms -= lost;
        add(&mut status.goodput.lost_ms, lost);
    }
}

/// A generation starts at `step`: later steps that were reported will be computed again.
pub(super) fn count_redone_steps(status: &mut JobStatus, step: Step) {
    let Goodput { steps, steps_redone, useful_ms, .. } = status.goodput;
    // Steps that were lost before are no longer part of the useful time.
    let counted = steps.saturating_sub(steps_redone);
    let redone = status.reported.0.saturating_sub(step.0).min(counted);
    status.reported = step;
    if redone > 0 {
        let lost = (useful_ms / counted).saturating_mul(redone).min(useful_ms);
        status.goodput.useful_ms -= lost;
        add(&mut status.goodput.lost_ms, lost);
        add(&mut status.goodput.steps_redone, redone);
    }
}

#[cfg(test)]
mod tests {
    use api::ids::Rank;
    use api::protocol::events::StepTime;
    use api::records::Placement;

    use super::*;

    /// A status of two ranks that has been in its phase for ten seconds, at `now` = 10 s.
    fn status(phase: Phase) -> JobStatus {
        let place = |rank| Placement::new(Rank(rank), "w1".parse().expect("a name"), rank);
        let gang = vec![place(0), place(1)];
        JobStatus { phase, gang, accounted_ms: Some(0), ..JobStatus::default() }
    }

    fn steps(times: &[StepTime]) -> Unwritten {
        let mut unwritten = Unwritten::default();
        for (time, step) in times.iter().zip(1..) {
            unwritten.step(Step(step), time, Millis(9_000));
        }
        unwritten
    }

    #[test]
    fn what_ranks_report_is_never_more_than_the_time_there_was() {
        let odd = [
            StepTime { compute: 1e300, data: f64::INFINITY, ..StepTime::default() },
            StepTime { compute: 1.0, communication: f64::MAX, ..StepTime::default() },
            StepTime { checkpoint: f64::NAN, data: -1e300, ..StepTime::default() },
        ];
        let mut status = status(Phase::Running);
        for now in [10_000, 20_000] {
            account(&mut status, &steps(&odd), Millis(now));
        }
        let book = status.goodput;
        assert_eq!((book.useful_ms, book.total_ms(), book.steps), (40_000, 40_000, 6));

        let negative = StepTime { compute: -5.0, communication: 2.0, ..StepTime::default() };
        let mut status = self::status(Phase::Running);
        account(&mut status, &steps(&[negative]), Millis(10_000));
        let book = status.goodput;
        assert_eq!((book.useful_ms, book.communication_ms, book.other_ms), (0, 4_000, 16_000));
        status.goodput.other_ms = u64::MAX;
        account(&mut status, &Unwritten::default(), Millis(20_000));
        assert_eq!(status.goodput.other_ms, u64::MAX);
    }

    #[test]
    fn what_ranks_wait_is_that_of_all_of_them() {
        let mut status = status(Phase::Running);
        let slow = StepTime { compute: 2.0, communication: 0.0, ..StepTime::default() };
        let told = StepTime { communication_mean: Some(0.75), ..slow };
        // The slowest rank reports that it waits for nobody; the other one waits 1.5 s of each step.
        account(&mut status, &steps(&[told, told]), Millis(10_000));
        let book = status.goodput;
        assert_eq!((book.useful_ms, book.communication_ms, book.other_ms), (5_000, 3_000, 12_000));
    }

    #[test]
    fn a_step_under_way_at_an_account_counts_once_it_is_reported() {
        let mut status = status(Phase::Running);
        status.accounted_ms = Some(0);
        let (mut unwritten, mut now) = (Unwritten::default(), 0);
        // Steps of six seconds, without a pause; the record is written every ten.
        for step in 1..=10 {
            let time = StepTime { compute: 6.0, ..StepTime::default() };
            for second in 1..=6 {
                now += 1_000;
                if second == 6 {
                    unwritten.step(Step(step), &time, Millis(now));
                }
                if now % 10_000 == 0 {
                    let open_ms = account(&mut status, &unwritten, Millis(now));
                    let last = unwritten.last;
                    unwritten = Unwritten { last, open_ms, ..Unwritten::default() };
                }
            }
        }
        let book = status.goodput;
        assert_eq!((book.useful_ms, book.other_ms, book.steps), (120_000, 0, 10));
    }

    #[test]
    fn steps_before_the_last_rank_runs_count() {
        let mut status = status(Phase::Starting);
        status.reported = Step(7);
        let second = StepTime { compute: 1.0, ..StepTime::default() };
        let unwritten = steps(&[second, second]);
        account(&mut status, &unwritten, Millis(10_000));
        let book = status.goodput;
        assert_eq!((book.steps, book.useful_ms, book.starting_ms), (2, 4_000, 16_000));
        assert_eq!(status.reported, Step(7), "of the generation before");
        status.phase = Phase::Running;
        count_redone_steps(&mut status, Step(0));
        let written = Unwritten { last: unwritten.last, ..Unwritten::default() };
        account(&mut status, &written, Millis(11_000));
        assert_eq!(status.reported, Step(2));
    }

    #[test]
    fn a_step_that_is_lost_costs_as_much_as_one_that_counts() {
        let mut status = JobStatus { reported: Step(100), ..JobStatus::default() };
        status.goodput = Goodput { steps: 100, useful_ms: 100_000, ..Goodput::default() };
        count_redone_steps(&mut status, Step(50));
        let book = status.goodput;
        assert_eq!((book.useful_ms, book.lost_ms, book.steps_redone), (50_000, 50_000, 50));
        // The same fifty again, and the gang breaks in the same place.
        (status.reported, status.goodput.steps) = (Step(100), 150);
        status.goodput.useful_ms += 50_000;
        count_redone_steps(&mut status, Step(50));
        let book = status.goodput;
        assert_eq!((book.useful_ms, book.lost_ms, book.steps_redone), (50_000, 100_000, 100));
        // No more than were counted, whatever was reported.
        status.reported = Step(u64::MAX);
        count_redone_steps(&mut status, Step(0));
        assert_eq!((status.goodput.useful_ms, status.goodput.steps_redone), (0, 150));
    }
}
