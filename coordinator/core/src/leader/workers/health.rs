//! Runs health checks on suspect hosts, which get no new tasks until they pass. Their running tasks
//! continue.
//!
//! A single dead rank is no evidence against its host, and is restarted there at once. A host is
//! checked when its worker returns after being lost, when ranks repeatedly die on it of causes such
//! as signals or device errors, or when the worker reports a hardware error or a failed check. This
//! state is not persisted: the worker remembers a failed check and reports it to the next leader.
//!
//! A host also gets no new tasks while it is cordoned (temporarily excluded after repeated setup
//! failures, see `cordon.rs`). It is checked when the cordon expires.

use std::collections::BTreeSet;

use api::ids::{Name, TaskId};
use api::protocol::session::{CoordinatorMessage, ExitCause};
use api::records::WorkerState;

use super::{Worker, WorkerRegistry};
use crate::decision::Millis;
use crate::draft::DecisionBuilder;
use crate::leader::cordon::Cordon;
use crate::text::{format_count, truncate_for_record};

/// Number of rank deaths within `DEATHS_WINDOW_MS` that trigger a check.
///
/// The threshold doubles with each recently passed check: on a healthy host more checks will not
/// find the cause, and each one delays a job's recovery.
const DEATHS_BEFORE_CHECK: usize = 2;
/// Window in which rank deaths are counted.
const DEATHS_WINDOW_MS: u64 = 600_000;
/// Limit on how often the death threshold doubles.
const MAX_THRESHOLD_DOUBLINGS: u32 = 6;
/// How long the leader waits for the result. A check takes at most `api::protocol::health::CHECK_TIMEOUT`, 10 s.
const CHECK_RESPONSE_TIMEOUT_MS: u64 = 15_000;
/// Delay after a failed check, doubled with each further failure.
const INITIAL_BACKOFF_MS: u64 = 2_000;
/// Upper bound on the backoff, so that a repaired host gets tasks again within this time.
const MAX_BACKOFF_MS: u64 = 60_000;
/// Maximum number of jobs that are notified about a check.
const MAX_NOTIFIED_JOBS: usize = 16;
/// Prefixes of the accelerator driver errors that appear in a rank's error message.
const DEVICE_ERROR_PREFIXES: [&str; 3] = ["CUDA_ERROR_", "CUBLAS_STATUS_", "CUDNN_STATUS_"];

/// Whether a host may get new tasks.
#[derive(Clone, Debug, Default)]
pub(in crate::leader) struct HostHealth {
    /// Times of the rank deaths that the host may have caused, oldest first.
    deaths: Vec<Millis>,
    /// The number of recently passed checks, and the time of the last one.
    recent_passes: Option<(u32, Millis)>,
    /// The check that the host must pass.
    check: Option<PendingCheck>,
    pub(in crate::leader) cordon: Cordon,
}

#[derive(Clone, Debug, Default)]
struct PendingCheck {
    /// Why the host is checked.
    reason: String,
    /// The jobs to notify about the check.
    jobs: BTreeSet<Name>,
    /// When the check was requested, or `None` if no request is outstanding in this session.
    requested_at: Option<Millis>,
    /// The error from the last attempt.
    last_error: Option<String>,
    consecutive_failures: u32,
    /// When the next check may begin.
    next_attempt_at: Millis,
}

impl HostHealth {
    /// Returns whether the host may get new tasks.
    pub(in crate::leader) fn is_healthy(&self) -> bool {
        self.check.is_none() && self.cordon.reason().is_none()
    }

    /// Returns whether the host is cordoned or its last check failed.
    pub(in crate::leader) fn has_failed(&self) -> bool {
        self.has_failed_check() || self.cordon.reason().is_some()
    }

    pub(in crate::leader) fn has_failed_check(&self) -> bool {
        self.check.as_ref().is_some_and(|check| check.last_error.is_some())
    }

    /// Requires a health check. A check that is already pending keeps its reason.
    pub(super) fn require_check(
        &mut self,
        reason: &str,
        jobs: impl Iterator<Item = Name>,
        now: Millis,
    ) {
        let new_check = || PendingCheck {
            reason: truncate_for_record(reason),
            next_attempt_at: now,
            ..PendingCheck::default()
        };
        let check = self.check.get_or_insert_with(new_check);
        check.jobs.extend(jobs.take(MAX_NOTIFIED_JOBS));
        while check.jobs.len() > MAX_NOTIFIED_JOBS {
            check.jobs.pop_last();
        }
    }

    /// Returns when the check was requested, while its response is outstanding.
    pub(super) fn check_requested_at_mut(&mut self) -> Option<&mut Millis> {
        self.check.as_mut()?.requested_at.as_mut()
    }

    /// Marks the request as unsent, because it may have been lost with the worker's previous
    /// session.
    pub(super) fn reset_check_request(&mut self) {
        if let Some(check) = &mut self.check {
            check.requested_at = None;
        }
    }

    /// Records a rank's death. Returns true if the host now needs a check.
    fn record_death(&mut self, now: Millis) -> bool {
        let is_recent = |time: Millis| now.since(time) < DEATHS_WINDOW_MS;
        self.deaths.retain(|death| is_recent(*death));
        // Forget earlier passes after a whole window with neither a pass nor a death.
        self.recent_passes = self
            .recent_passes
            .filter(|(_, passed_at)| is_recent(*passed_at) || !self.deaths.is_empty());
        self.deaths.push(now);

        let doublings =
            self.recent_passes.map_or(0, |(pass_count, _)| pass_count.min(MAX_THRESHOLD_DOUBLINGS));
        self.deaths.len() >= DEATHS_BEFORE_CHECK << doublings
    }

    /// Resets the state after the host has passed its check.
    fn record_pass(&mut self, now: Millis) {
        let pass_count =
            self.recent_passes.map_or(0, |(pass_count, _)| pass_count).saturating_add(1);
        let cordon = std::mem::take(&mut self.cordon);
        *self = Self { recent_passes: Some((pass_count, now)), cordon, ..Self::default() };
    }

    /// Returns the state and reason for `cluster workers`, or `None` for a healthy host.
    pub(super) fn state(&self) -> Option<(WorkerState, String)> {
        if let Some(reason) = self.cordon.reason().filter(|_| !self.has_failed_check()) {
            return Some((WorkerState::Unhealthy, reason.to_owned()));
        }

        let check = self.check.as_ref()?;
        Some(match &check.last_error {
            Some(error) => {
                let repeat_note = match check.consecutive_failures {
                    1 => String::new(),
                    failure_count => format!(" {failure_count} times"),
                };
                let text = format!(
                    "failed its health check{repeat_note}: {error}; checked: {}",
                    check.reason
                );
                (WorkerState::Unhealthy, text)
            }
            None => (WorkerState::Checking, check.reason.clone()),
        })
    }
}

impl PendingCheck {
    fn record_failure(&mut self, error: &str, now: Millis) {
        self.requested_at = None;
        self.last_error = Some(truncate_for_record(error));
        // Cap the exponent so that the shift cannot overflow.
        let backoff_ms =
            (INITIAL_BACKOFF_MS << self.consecutive_failures.min(16)).min(MAX_BACKOFF_MS);
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        self.next_attempt_at = now.plus(backoff_ms);
    }
}

/// Returns whether the host may have caused this exit: a signal that the cluster did not send, a
/// process that could not start, or a device error.
fn may_be_host_error(cause: &ExitCause) -> bool {
    match cause {
        ExitCause::Signal { .. } | ExitCause::NotStarted { .. } => true,
        ExitCause::Code { message, .. } => {
            DEVICE_ERROR_PREFIXES.iter().any(|prefix| message.contains(prefix))
        }
        _ => false,
    }
}

impl Worker {
    /// Returns whether the worker may get new tasks.
    pub(in crate::leader) fn accepts_tasks(&self) -> bool {
        self.session.is_some() && !self.is_leaving && self.health.is_healthy()
    }

    /// Requires a health check of the host, which will appear in the history of the jobs running
    /// there.
    pub(super) fn require_check(&mut self, reason: &str, now: Millis) {
        let jobs: BTreeSet<Name> = self.tasks.keys().map(|task| task.workload.clone()).collect();
        self.health.require_check(reason, jobs.into_iter(), now);
    }
}

/// A health check update for the affected jobs.
pub(in crate::leader) struct HealthNotice {
    pub(in crate::leader) jobs: BTreeSet<Name>,
    pub(in crate::leader) text: String,
}

impl WorkerRegistry {
    /// Notes that a task is ending because of a hardware error, and requires a check of its host.
    pub(in crate::leader) fn record_hardware_error(
        &mut self,
        worker: &Name,
        task: &TaskId,
        message: &str,
        now: Millis,
    ) {
        let Some(host) = self.workers.get_mut(worker) else { return };
        let Some(state) = host.tasks.get_mut(task) else { return };

        state.hardware_error = Some(truncate_for_record(message));
        // The reason reaches the other jobs on the host, so it omits the program's output.
        host.require_check("a process had a hardware error there", now);
    }

    /// Counts an unrequested rank exit against the host, if the host may have caused it.
    pub(in crate::leader) fn record_unexpected_exit(
        &mut self,
        worker: &Name,
        job: &Name,
        cause: &ExitCause,
        now: Millis,
    ) {
        if may_be_host_error(cause) {
            self.record_suspicious_exit(worker, job, &cause.to_string(), now);
        }
    }

    /// Records a rank exit that the host may have caused, and requires a check after too many.
    pub(in crate::leader) fn record_suspicious_exit(
        &mut self,
        worker: &Name,
        job: &Name,
        exit_description: &str,
        now: Millis,
    ) {
        let Some(host) = self.workers.get_mut(worker).filter(|host| !host.is_leaving) else {
            return;
        };

        if host.health.record_death(now) {
            let minutes = DEATHS_WINDOW_MS / 60_000;
            let deaths = format_count(host.health.deaths.len(), "rank");
            let reason = format!(
                "{deaths} died there within {minutes} minutes, the last one of `{job}`: {exit_description}"
            );
            host.require_check(&reason, now);
            // The dead rank may no longer be among the worker's tasks, so add its job explicitly.
            host.health.require_check(&reason, std::iter::once(job.clone()), now);
        }
    }

    /// Requires a health check of each host whose cordon has expired.
    pub(in crate::leader) fn expire_cordons(&mut self, now: Millis) {
        for Worker { health, .. } in self.workers.values_mut() {
            if health.cordon.start_probation_if_due(now) {
                health.require_check("its cordon has expired", std::iter::empty(), now);
            }
        }
    }

    /// Returns the workers that are cordoned or must pass a health check.
    pub(in crate::leader) fn unhealthy_workers(&self) -> Vec<Name> {
        let unhealthy = self.workers.iter().filter(|(_, worker)| !worker.health.is_healthy());
        unhealthy.map(|(name, _)| name.clone()).collect()
    }

    /// Requests a worker's health check if it is due, or fails it if the response is overdue.
    pub(in crate::leader) fn advance_check(
        &mut self,
        draft: &mut DecisionBuilder,
        name: &Name,
        now: Millis,
    ) -> Option<HealthNotice> {
        let worker = self.workers.get_mut(name)?;
        let session = worker.session?;
        let check = worker.health.check.as_mut()?;

        match check.requested_at {
            Some(requested_at) if now.since(requested_at) >= CHECK_RESPONSE_TIMEOUT_MS => {
                let error = format!("no response within {} s", CHECK_RESPONSE_TIMEOUT_MS / 1_000);
                self.handle_failed_check(draft, name, &error, now)
            }
            Some(_) => None,
            None if now < check.next_attempt_at => None,
            None => {
                check.requested_at = Some(now);
                let reason = check.reason.clone();
                // The request time doubles as the request id.
                draft.send(session, CoordinatorMessage::Check { request: now.0, reason });
                // Notify jobs only about the first attempt.
                if check.consecutive_failures > 0 {
                    return None;
                }

                let text = format!("the host of `{name}` is being checked: {}", check.reason);
                draft.explain_inaction(&text);
                Some(HealthNotice { jobs: check.jobs.clone(), text })
            }
        }
    }

    /// Returns whether `request_id` identifies the worker's outstanding health check.
    pub(in crate::leader) fn awaits_check(&self, name: &Name, request_id: u64) -> bool {
        let check = self.workers.get(name).and_then(|worker| worker.health.check.as_ref());
        check.is_some_and(|check| check.requested_at == Some(Millis(request_id)))
    }

    /// Applies the result of a health check. The host has passed if there are no failures.
    pub(in crate::leader) fn finish_check(
        &mut self,
        draft: &mut DecisionBuilder,
        name: &Name,
        failures: &[String],
        now: Millis,
    ) -> Option<HealthNotice> {
        if !failures.is_empty() {
            return self.handle_failed_check(draft, name, &failures.join("; "), now);
        }

        let health = &mut self.workers.get_mut(name)?.health;
        let jobs = health.check.take()?.jobs;
        health.record_pass(now);

        let text = format!("the host of `{name}` passed its check");
        draft.explain_inaction(&text);
        Some(HealthNotice { jobs, text })
    }

    fn handle_failed_check(
        &mut self,
        draft: &mut DecisionBuilder,
        name: &Name,
        error: &str,
        now: Millis,
    ) -> Option<HealthNotice> {
        let check = self.workers.get_mut(name)?.health.check.as_mut()?;
        let previous_error = check.last_error.take();
        check.record_failure(error, now);
        let backoff_seconds = check.next_attempt_at.since(now) / 1_000;

        // A repeated result is not added to the job histories again.
        let is_new_error = check.last_error != previous_error;
        let text = format!("the host of `{name}` failed its check: {}", truncate_for_record(error));
        draft.explain_inaction(format!("{text}; next check in {backoff_seconds} s"));
        is_new_error.then(|| HealthNotice { jobs: check.jobs.clone(), text })
    }

    /// Finds an attached worker whose slots are unused because its host is being checked or is
    /// unhealthy. For an unhealthy host, also returns a phrase such as "failed its health check:
    /// …".
    pub(in crate::leader) fn find_health_blocked_worker(&self) -> Option<(&Name, Option<String>)> {
        let is_attached = |worker: &Worker| worker.session.is_some() && !worker.is_leaving;
        let unhealthy = self
            .workers
            .iter()
            .filter(|(_, worker)| is_attached(worker) && !worker.health.is_healthy());
        // Prefer a host that is only being checked to one that has failed.
        let (name, Worker { health, .. }) =
            unhealthy.min_by_key(|(_, worker)| worker.health.has_failed())?;

        let error = health.check.as_ref().and_then(|check| check.last_error.as_ref());
        let description = error.map(|reason| format!("failed its health check: {reason}"));
        Some((
            name,
            description.or_else(|| health.cordon.reason().map(|reason| format!("is {reason}"))),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_check_failures_back_off_exponentially() {
        let mut health = HostHealth::default();
        health.require_check("it was lost", std::iter::empty(), Millis(0));
        let check = health.check.as_mut().expect("suspected");
        let backoff_seconds: Vec<u64> = (0..7)
            .map(|_| {
                check.record_failure("disk", Millis(0));
                check.next_attempt_at.0 / 1_000
            })
            .collect();

        assert_eq!(backoff_seconds, [2, 4, 8, 16, 32, 60, 60]);
        assert!(!health.is_healthy() && health.has_failed());
    }

    #[test]
    fn only_deaths_close_together_lead_to_a_check() {
        let mut health = HostHealth::default();
        assert!(!health.record_death(Millis(0)));
        assert!(!health.record_death(Millis(DEATHS_WINDOW_MS)));
        assert!(health.record_death(Millis(DEATHS_WINDOW_MS + 1)));

        // A passed check temporarily raises the threshold to four deaths.
        let now = Millis(DEATHS_WINDOW_MS + 2);
        health.record_pass(now);
        let triggers_check: Vec<bool> = (0..4).map(|_| health.record_death(now)).collect();
        assert_eq!(triggers_check, [false, false, false, true]);

        health.record_pass(now);
        let later = now.plus(DEATHS_WINDOW_MS);
        assert!(!health.record_death(later) && health.record_death(later));
    }

    #[test]
    fn program_errors_do_not_count_against_the_host() {
        let exit_with_message = |message: &str| ExitCause::Code {
            code: 1,
            message: message.into(),
            retryable: true,
            damaged_checkpoint: None,
        };

        assert!(may_be_host_error(&ExitCause::Signal { signal: 9, message: String::new() }));
        assert!(may_be_host_error(&exit_with_message(
            "CUDA_ERROR_ILLEGAL_ADDRESS: an illegal access"
        )));
        assert!(!may_be_host_error(&exit_with_message("the loss is not a number")));
        assert!(!may_be_host_error(&ExitCause::Killed { reason: "told to".into() }));
    }
}
