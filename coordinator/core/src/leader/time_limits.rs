//! Enforces the time limits of training jobs and commands (workloads that run a user's command
//! line).
//!
//! All timers are stored in the workload's record, so they survive leader changes. A workload that
//! reaches a limit is stopped. Its checkpoints are retained, and a user may resume it. A job's
//! ranks stop on their own at `stop.max_time`.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::{self, JobStatus, Phase};
use api::spec::WorkloadSpec;
use api::spec::limit::{ResumeTimes, TimeLimit};
use api::units::TimeSpan;

use super::Leader;
use super::engine::finish_generation;
use super::index::Workload;
use crate::decision::Millis;
use crate::draft::DecisionBuilder;
use crate::text::format_count;

/// Returns the time counted against `limit` since the workload was submitted or last resumed.
pub(crate) fn used_ms(limit: TimeLimit, status: &JobStatus, now: Millis) -> u64 {
    let elapsed_since = |time: Option<u64>| time.map_or(0, |time| now.since(Millis(time)));
    let initial_run = ResumeTimes { time_ms: status.submitted_ms, started_ms: status.started_ms };
    let ResumeTimes { time_ms, started_ms } = status.last_resume.unwrap_or(initial_run);

    match limit {
        TimeLimit::Running => {
            let accumulated_ms = status.elapsed_ms.saturating_sub(status.elapsed_at_resume_ms);
            accumulated_ms.saturating_add(elapsed_since(status.running_since_ms))
        }
        TimeLimit::Queued => {
            let accumulated_ms =
                status.goodput.queued_ms.saturating_sub(status.queued_at_resume_ms);
            accumulated_ms.saturating_add(elapsed_since(
                status.accounted_ms.filter(|_| status.phase == Phase::Queued),
            ))
        }
        TimeLimit::SinceStart => elapsed_since(started_ms),
        TimeLimit::SinceSubmission => elapsed_since(Some(time_ms)),
        TimeLimit::UntilStart => elapsed_since(started_ms.is_none().then_some(time_ms)),
    }
}

/// Resets a workload's time limits and monitoring rules when a user resumes it.
pub(super) fn reset_limits(record: &mut records::Workload<WorkloadSpec>, now: Millis) {
    let has_limits = !record.spec.limits().is_empty();
    let status = &mut record.status;
    status.elapsed_at_resume_ms = status.elapsed_ms;
    status.queued_at_resume_ms = status.goodput.queued_ms;
    status.last_resume = has_limits.then_some(ResumeTimes { time_ms: now.0, started_ms: None });
    status.exceeded_limit = None;
    status.stopped_by = None;
    status.rules.clear();
}

impl Workload {
    fn limit(&self, limit: TimeLimit) -> Option<TimeSpan> {
        match (&self.spec, limit) {
            (WorkloadSpec::Job(spec), TimeLimit::Running) => spec.stop.max_time,
            (WorkloadSpec::Job(spec), TimeLimit::Queued) => spec.stop.max_wait,
            (spec, _) => spec.limits().get(&limit).copied(),
        }
    }

    /// Returns whether `limit` is set and has been reached.
    pub(super) fn has_reached(&self, limit: TimeLimit, now: Millis) -> bool {
        self.limit(limit).is_some_and(|span| used_ms(limit, &self.status, now) >= span.as_millis())
    }

    /// Returns when the workload will reach a limit if it runs continuously from `now`.
    pub(super) fn latest_finish_time(&self, now: Millis) -> Option<Millis> {
        let remaining_ms = |limit| {
            Some(self.limit(limit)?.as_millis().saturating_sub(used_ms(limit, &self.status, now)))
        };
        let limits = [TimeLimit::Running, TimeLimit::SinceStart, TimeLimit::SinceSubmission];
        limits.into_iter().filter_map(remaining_ms).min().map(|remaining_ms| now.plus(remaining_ms))
    }

    /// Returns the limit that forces the workload to stop now. The queue limit is excluded, because
    /// it only stops a workload that lacks slots.
    pub(super) fn exceeded_limit(&self, now: Millis) -> Option<TimeLimit> {
        let mut limits =
            self.spec.limits().keys().copied().filter(|limit| *limit != TimeLimit::Queued);
        limits.find(|limit| self.has_reached(*limit, now))
    }

    /// Returns a reason such as "reached its limit of 1h of running time" if a limit or a rule
    /// stopped the workload.
    pub(super) fn describe_limit_reached(&self) -> Option<String> {
        let Some(limit) = self.status.exceeded_limit else { return self.describe_broken_rule() };
        let limit_description = match limit {
            TimeLimit::Running => "of running time",
            TimeLimit::Queued => "in the queue",
            TimeLimit::SinceStart => "since its first start",
            TimeLimit::SinceSubmission => "since its submission",
            TimeLimit::UntilStart => "until its first start",
        };
        Some(format!("reached its limit of {} {limit_description}", self.limit(limit)?))
    }
}

impl Leader {
    /// Stops the workload if it has exceeded a time limit.
    pub(super) fn stop_at_limit(&mut self, draft: &mut DecisionBuilder, workload: &Workload) {
        if self.update_store_wait(draft, workload) || draft.has_writes() {
            return;
        }

        let now = self.now;
        // Time spent connecting ranks does not normally count as running time. The ranks of a
        // user's program may never connect, so count it here to make sure that the limit is
        // reached.
        let is_connecting = workload.phase() == Phase::Starting
            && workload.as_job().is_some_and(|job| job.is_user_program());
        let connecting_since =
            self.gangs.get(&workload.id).and_then(|gang| gang.placed_at).filter(|_| is_connecting);
        let connect_overrun = connecting_since.zip(workload.limit(TimeLimit::Running)).filter(
            |(connecting_since, limit)| {
                used_ms(TimeLimit::Running, &workload.status, now)
                    .saturating_add(now.since(*connecting_since))
                    >= limit.as_millis()
            },
        );

        let exceeded_limit =
            workload.exceeded_limit(now).or(connect_overrun.map(|_| TimeLimit::Running));
        if let Some(limit) = exceeded_limit.filter(|_| self.options.should_reconcile) {
            let mut record = workload.to_record();
            record.status.exceeded_limit = Some(limit);
            self.stop_workload(draft, &record.into());
        }
    }

    /// Returns whether a queued workload has exceeded its maximum wait. Always false until the
    /// workers have had time to connect to a new leader.
    pub(super) fn has_exceeded_queue_limit(&self, workload: &Workload, now: Millis) -> bool {
        workload.has_reached(TimeLimit::Queued, now) && self.workers.is_past_grace(now)
    }

    /// Stops a queued workload that has exceeded its maximum wait. `blocking_reason` is set if its
    /// project's quota or budget blocked it.
    pub(super) fn stop_at_queue_limit(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
        free_slots: &BTreeMap<Name, u32>,
        blocking_reason: Option<String>,
    ) {
        let now = self.now;
        // Round down to whole seconds.
        let wait_time =
            TimeSpan::millis(used_ms(TimeLimit::Queued, &workload.status, now) / 1_000 * 1_000);
        let is_job = matches!(workload.spec, WorkloadSpec::Job(_));
        let setting = if is_job { "stop.max_wait =" } else { "--max-wait" };
        let limit = workload.limit(TimeLimit::Queued).unwrap_or(wait_time);

        let availability = match free_slots.len() {
            0 => "no worker is accepting tasks".to_owned(),
            worker_count => {
                let free_slots_text =
                    format_count(free_slots.values().sum::<u32>() as usize, "slot");
                format!("{free_slots_text} free on {}", format_count(worker_count, "worker"))
            }
        };
        let resume_description = match &workload.status.checkpoint {
            Some(checkpoint) => format!("continues from step {}", checkpoint.step.0),
            None => "queues it again".to_owned(),
        };
        let wait_description = match blocking_reason {
            Some(blocking_reason) => {
                format!("({setting} {limit}) {}", blocking_reason.trim_start_matches("waiting "))
            }
            None => {
                format!(
                    "for slots ({setting} {limit}): {}, {availability}",
                    self.describe_requirements(workload)
                )
            }
        };

        let reason = format!(
            "waited {wait_time} {wait_description}; `cluster resume {}` {resume_description}",
            workload.id
        );
        self.update_status(draft, workload, |status| {
            finish_generation(status, Phase::Stopped, reason, now);
            status.exceeded_limit = Some(TimeLimit::Queued);
        });
    }
}
