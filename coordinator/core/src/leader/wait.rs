//! The time limits of jobs and commands.
//!
//! All times are part of the workload's record, so that they count whoever leads. A workload that reaches a limit is stopped.
//! Its checkpoints are kept, and a user may resume it. The ranks of a job stop by themselves at `stop.max_time`.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::{self, JobStatus, Phase};
use api::spec::Spec;
use api::spec::limit::{Limit, Resumed};
use api::units::Span;

use super::Leader;
use super::engine::leave_gang;
use super::index::Workload;
use crate::decision::Millis;
use crate::draft::Draft;
use crate::text::count;

/// Milliseconds that count for a limit, since the workload was submitted or last resumed.
pub(crate) fn used_ms(limit: Limit, status: &JobStatus, now: Millis) -> u64 {
    let since = |time: Option<u64>| time.map_or(0, |time| now.since(Millis(time)));
    let first = Resumed { time_ms: status.submitted_ms, started_ms: status.started_ms };
    let Resumed { time_ms, started_ms } = status.resumed.unwrap_or(first);
    match limit {
        Limit::Running => {
            let before = status.elapsed_ms.saturating_sub(status.elapsed_at_resume_ms);
            before.saturating_add(since(status.running_since_ms))
        }
        Limit::Queued => {
            let before = status.goodput.queued_ms.saturating_sub(status.queued_at_resume_ms);
            before.saturating_add(since(
                status.accounted_ms.filter(|_| status.phase == Phase::Queued),
            ))
        }
        Limit::SinceStart => since(started_ms),
        Limit::SinceSubmission => since(Some(time_ms)),
        Limit::UntilStart => since(started_ms.is_none().then_some(time_ms)),
    }
}

/// A user resumes a workload: it gets as much time again, and its rules begin anew.
pub(super) fn restart_limits(record: &mut records::Workload<Spec>, now: Millis) {
    let has_limits = !record.spec.limits().is_empty();
    let status = &mut record.status;
    status.elapsed_at_resume_ms = status.elapsed_ms;
    status.queued_at_resume_ms = status.goodput.queued_ms;
    status.resumed = has_limits.then_some(Resumed { time_ms: now.0, started_ms: None });
    (status.exceeded, status.stopped_by) = (None, None);
    status.rules.clear();
}

impl Workload {
    fn limit(&self, limit: Limit) -> Option<Span> {
        match (&self.spec, limit) {
            (Spec::Job(spec), Limit::Running) => spec.stop.max_time,
            (Spec::Job(spec), Limit::Queued) => spec.stop.max_wait,
            (spec, _) => spec.limits().get(&limit).copied(),
        }
    }

    /// Whether it has this limit, and has used it up.
    pub(super) fn has_reached(&self, limit: Limit, now: Millis) -> bool {
        self.limit(limit).is_some_and(|span| used_ms(limit, &self.status, now) >= span.as_millis())
    }

    /// When it reaches a limit at the latest, if it runs from now on.
    pub(super) fn ends_by(&self, now: Millis) -> Option<Millis> {
        let left = |limit| {
            Some(self.limit(limit)?.as_millis().saturating_sub(used_ms(limit, &self.status, now)))
        };
        let limits = [Limit::Running, Limit::SinceStart, Limit::SinceSubmission];
        limits.into_iter().filter_map(left).min().map(|left| now.plus(left))
    }

    /// The limit because of which it must stop now. The time in the queue only ends one that lacks slots.
    pub(super) fn overdue(&self, now: Millis) -> Option<Limit> {
        let mut limits = self.spec.limits().keys().copied().filter(|limit| *limit != Limit::Queued);
        limits.find(|limit| self.has_reached(*limit, now))
    }

    /// "reached its limit of 1h of running time", if it stops at a limit or by a rule.
    pub(super) fn limit_reached(&self) -> Option<String> {
        let Some(limit) = self.status.exceeded else { return self.broken_rule() };
        let what = match limit {
            Limit::Running => "of running time",
            Limit::Queued => "in the queue",
            Limit::SinceStart => "since its first start",
            Limit::SinceSubmission => "since its submission",
            Limit::UntilStart => "until its first start",
        };
        Some(format!("reached its limit of {} {what}", self.limit(limit)?))
    }
}

impl Leader {
    /// Stops a workload that is overdue.
    pub(super) fn stop_at_limit(&mut self, draft: &mut Draft, workload: &Workload) {
        if self.update_store_wait(draft, workload) || draft.has_writes() {
            return;
        }

        let now = self.now;
        // The clock stands still while ranks connect, and those of a program may never do so.
        let connects = workload.phase() == Phase::Starting
            && workload.job().is_some_and(|job| job.is_program());
        let since =
            self.gangs.get(&workload.id).and_then(|gang| gang.placed_at).filter(|_| connects);
        let late = since.zip(workload.limit(Limit::Running)).filter(|(since, limit)| {
            used_ms(Limit::Running, &workload.status, now).saturating_add(now.since(*since))
                >= limit.as_millis()
        });
        let overdue = workload.overdue(now).or(late.map(|_| Limit::Running));
        if let Some(limit) = overdue.filter(|_| self.options.reconciles) {
            let mut record = workload.to_record();
            record.status.exceeded = Some(limit);
            self.stop(draft, &record.into());
        }
    }

    /// Whether a queued workload has waited for as long as it may. It does not end before the workers had time
    /// to connect to a new leader.
    pub(super) fn has_waited_enough(&self, workload: &Workload, now: Millis) -> bool {
        workload.has_reached(Limit::Queued, now) && self.workers.is_past_grace(now)
    }

    /// Ends a queued workload that has waited for as long as it may. `bar`: why its project has not let it start.
    pub(super) fn give_up(
        &mut self,
        draft: &mut Draft,
        workload: &Workload,
        free: &BTreeMap<Name, u32>,
        bar: Option<String>,
    ) {
        let now = self.now;
        let waited = Span::millis(used_ms(Limit::Queued, &workload.status, now) / 1_000 * 1_000);
        let is_job = matches!(workload.spec, Spec::Job(_));
        let setting = if is_job { "stop.max_wait =" } else { "--max-wait" };
        let limit = workload.limit(Limit::Queued).unwrap_or(waited);
        let there = match free.len() {
            0 => "no worker accepts tasks".to_owned(),
            workers => {
                let free = count(free.values().sum::<u32>() as usize, "slot");
                format!("{free} free on {}", count(workers, "worker"))
            }
        };
        let then = match &workload.status.checkpoint {
            Some(fact) => format!("continues from step {}", fact.step.0),
            None => "queues it again".to_owned(),
        };
        let why = match bar {
            Some(bar) => format!("({setting} {limit}) {}", bar.trim_start_matches("waits ")),
            None => {
                format!("for slots ({setting} {limit}): {}, {there}", self.what_it_needs(workload))
            }
        };
        let reason = format!("waited {waited} {why}; `cluster resume {}` {then}", workload.id);
        self.change(draft, workload, |status| {
            leave_gang(status, Phase::Stopped, reason, now);
            status.exceeded = Some(Limit::Queued);
        });
    }
}
