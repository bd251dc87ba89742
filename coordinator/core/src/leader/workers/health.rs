//! Hosts that get no new tasks until they have passed a check.
//!
//! A single dead rank says nothing about its host, and is replaced there at once. A host is checked when its
//! worker was lost and comes back, when ranks died on it repeatedly in a way that programs do not cause
//! themselves, or when the worker says that its last check has not passed. Running tasks go on. Nothing of it
//! is recorded: the worker remembers a failed check and tells the next leader.
//!
//! A host also gets no new tasks while it is cordoned (`cordon.rs`), and is checked when its cordon runs out.

use std::collections::BTreeSet;

use api::ids::Name;
use api::protocol::session::{CoordinatorMessage, ExitCause};
use api::records::WorkerState;

use super::{Worker, WorkerRegistry};
use crate::decision::Millis;
use crate::draft::Draft;
use crate::leader::cordon::Cordon;
use crate::text::{clip, count};

/// A host is checked after so many deaths of ranks …
const DEATHS_MAX: usize = 2;
/// … within this time. After each check that it passes meanwhile, the number doubles: if the host is healthy,
/// more checks do not find the cause, and each one delays the recovery of a gang.
const DEATHS_WINDOW_MS: u64 = 600_000;
/// Most times that the number of deaths is doubled.
const DOUBLINGS_MAX: u32 = 6;
/// How long the leader waits for the result. A check takes at most `api::protocol::health::CHECK_TIMEOUT`, 10 s.
const ANSWER_WAIT_MS: u64 = 15_000;
/// Wait after a failed check. It doubles with each further one.
const BACK_OFF_MS: u64 = 2_000;
/// Longest wait: a repaired host gets tasks again within this time.
const BACK_OFF_MAX_MS: u64 = 60_000;
/// Jobs whose history mentions one check.
const JOBS_TOLD_MAX: usize = 16;
/// How the drivers of accelerators name their errors, which appear in the error message of a rank.
const DEVICE_ERRORS: [&str; 3] = ["CUDA_ERROR_", "CUBLAS_STATUS_", "CUDNN_STATUS_"];

/// Whether a host may get new tasks.
#[derive(Clone, Debug, Default)]
pub(in crate::leader) struct Health {
    /// When ranks died on it for reasons that may be its fault, the newest last.
    deaths: Vec<Millis>,
    /// How many checks it has passed lately, and when the last one.
    passed: Option<(u32, Millis)>,
    /// The check that it has to pass.
    check: Option<Check>,
    pub(in crate::leader) cordon: Cordon,
}

#[derive(Clone, Debug, Default)]
struct Check {
    /// Why the host is checked.
    why: String,
    /// Jobs whose history mentions it.
    jobs: BTreeSet<Name>,
    /// When the worker was asked to check; absent: not in this session.
    asked: Option<Millis>,
    /// What failed last time.
    failed: Option<String>,
    /// Failed checks in a row.
    failures: u32,
    /// When the next check may begin.
    next: Millis,
}

impl Health {
    /// Whether the host gets new tasks.
    pub(in crate::leader) fn is_fit(&self) -> bool {
        self.check.is_none() && self.cordon.reason().is_none()
    }

    /// Whether the host is cordoned, or its last check failed.
    pub(in crate::leader) fn has_failed(&self) -> bool {
        self.has_failed_check() || self.cordon.reason().is_some()
    }

    pub(in crate::leader) fn has_failed_check(&self) -> bool {
        self.check.as_ref().is_some_and(|check| check.failed.is_some())
    }

    /// Demands a check. If one is already demanded, its reason stays.
    pub(super) fn suspect(&mut self, why: &str, jobs: impl Iterator<Item = Name>, now: Millis) {
        let new = || Check { why: clip(why), next: now, ..Check::default() };
        let check = self.check.get_or_insert_with(new);
        check.jobs.extend(jobs.take(JOBS_TOLD_MAX));
        while check.jobs.len() > JOBS_TOLD_MAX {
            check.jobs.pop_last();
        }
    }

    /// When the worker was asked to check, until its answer arrives.
    pub(super) fn asked(&mut self) -> Option<&mut Millis> {
        self.check.as_mut()?.asked.as_mut()
    }

    /// The worker has a new session: what it was asked in the former one may be lost.
    pub(super) fn ask_again(&mut self) {
        if let Some(check) = &mut self.check {
            check.asked = None;
        }
    }

    /// Counts a dead rank. True when there were too many.
    fn has_died(&mut self, now: Millis) -> bool {
        let is_recent = |then: Millis| now.since(then) < DEATHS_WINDOW_MS;
        self.deaths.retain(|death| is_recent(*death));
        self.passed = self.passed.filter(|(_, at)| is_recent(*at) || !self.deaths.is_empty());
        self.deaths.push(now);
        let doublings = self.passed.map_or(0, |(times, _)| times.min(DOUBLINGS_MAX));
        self.deaths.len() >= DEATHS_MAX << doublings
    }

    /// The host has passed its check.
    fn pass(&mut self, now: Millis) {
        let times = self.passed.map_or(0, |(times, _)| times).saturating_add(1);
        let cordon = std::mem::take(&mut self.cordon);
        *self = Self { passed: Some((times, now)), cordon, ..Self::default() };
    }

    /// The state and its reason for `cluster workers`; none for a host that gets tasks.
    pub(super) fn state(&self) -> Option<(WorkerState, String)> {
        if let Some(reason) = self.cordon.reason().filter(|_| !self.has_failed_check()) {
            return Some((WorkerState::Unhealthy, reason.to_owned()));
        }
        let check = self.check.as_ref()?;
        Some(match &check.failed {
            Some(failed) => {
                let times = match check.failures {
                    1 => String::new(),
                    times => format!(" {times} times"),
                };
                let text =
                    format!("failed its health check{times}: {failed}; checked: {}", check.why);
                (WorkerState::Unhealthy, text)
            }
            None => (WorkerState::Checking, check.why.clone()),
        })
    }
}

impl Check {
    fn fail(&mut self, failed: &str, now: Millis) {
        self.asked = None;
        self.failed = Some(clip(failed));
        let wait = (BACK_OFF_MS << self.failures.min(16)).min(BACK_OFF_MAX_MS);
        self.failures = self.failures.saturating_add(1);
        self.next = now.plus(wait);
    }
}

/// Whether the host may have caused this end: a signal that the cluster did not send, a process that could not
/// be started, an error of the device.
fn may_be_the_hosts(cause: &ExitCause) -> bool {
    match cause {
        ExitCause::Signal { .. } | ExitCause::NotStarted { .. } => true,
        ExitCause::Code { message, .. } => DEVICE_ERRORS.iter().any(|mark| message.contains(mark)),
        _ => false,
    }
}

impl Worker {
    /// Whether it gets new tasks.
    pub(in crate::leader) fn takes_tasks(&self) -> bool {
        self.session.is_some() && !self.is_leaving && self.health.is_fit()
    }

    /// Demands a check of its host. The history of the jobs that run there will mention it.
    pub(super) fn suspect(&mut self, why: &str, now: Millis) {
        let jobs: BTreeSet<Name> = self.tasks.keys().map(|task| task.workload.clone()).collect();
        self.health.suspect(why, jobs.into_iter(), now);
    }
}

/// News about a health check, for the jobs that it concerns.
pub(in crate::leader) struct HealthNotice {
    pub(in crate::leader) jobs: BTreeSet<Name>,
    pub(in crate::leader) text: String,
}

impl WorkerRegistry {
    /// A rank ended on a worker without having been asked to.
    pub(in crate::leader) fn rank_died(
        &mut self,
        worker: &Name,
        job: &Name,
        cause: &ExitCause,
        now: Millis,
    ) {
        if may_be_the_hosts(cause) {
            self.rank_failed(worker, job, &cause.to_string(), now);
        }
    }

    /// A rank ended for a reason that may be its host's fault.
    pub(in crate::leader) fn rank_failed(
        &mut self,
        worker: &Name,
        job: &Name,
        how: &str,
        now: Millis,
    ) {
        let Some(host) = self.workers.get_mut(worker).filter(|host| !host.is_leaving) else {
            return;
        };
        if host.health.has_died(now) {
            let minutes = DEATHS_WINDOW_MS / 60_000;
            let deaths = count(host.health.deaths.len(), "rank");
            let why = format!(
                "{deaths} died there within {minutes} minutes, the last one of `{job}`: {how}"
            );
            host.suspect(&why, now);
            host.health.suspect(&why, std::iter::once(job.clone()), now);
        }
    }

    /// Demands a health check of each host whose cordon has run out.
    pub(in crate::leader) fn expire_cordons(&mut self, now: Millis) {
        for Worker { health, .. } in self.workers.values_mut() {
            if health.cordon.probe_if_due(now) {
                health.suspect("its cordon has run out", std::iter::empty(), now);
            }
        }
    }

    /// The workers that are cordoned or have to pass a health check.
    pub(in crate::leader) fn unfit_workers(&self) -> Vec<Name> {
        let unfit = self.workers.iter().filter(|(_, worker)| !worker.health.is_fit());
        unfit.map(|(name, _)| name.clone()).collect()
    }

    /// Requests a worker's health check if it is due, or fails it if the response is overdue.
    pub(in crate::leader) fn advance_check(
        &mut self,
        draft: &mut Draft,
        name: &Name,
        now: Millis,
    ) -> Option<HealthNotice> {
        let worker = self.workers.get_mut(name)?;
        let session = worker.session?;
        let check = worker.health.check.as_mut()?;

        match check.asked {
            Some(asked) if now.since(asked) >= ANSWER_WAIT_MS => {
                let failed = format!("no answer within {} s", ANSWER_WAIT_MS / 1_000);
                self.check_failed(draft, name, &failed, now)
            }
            Some(_) => None,
            None if now < check.next => None,
            None => {
                check.asked = Some(now);
                let reason = check.why.clone();
                draft.send(session, CoordinatorMessage::Check { request: now.0, reason });
                if check.failures > 0 {
                    return None;
                }

                let text = format!("the host of `{name}` is being checked: {}", check.why);
                draft.because(&text);
                Some(HealthNotice { jobs: check.jobs.clone(), text })
            }
        }
    }

    /// Whether `request` identifies the health check that the worker still has to answer.
    pub(in crate::leader) fn awaits_check(&self, name: &Name, request: u64) -> bool {
        let check = self.workers.get(name).and_then(|worker| worker.health.check.as_ref());
        check.is_some_and(|check| check.asked == Some(Millis(request)))
    }

    /// Applies the result of a health check. The host has passed if there are no failures.
    pub(in crate::leader) fn finish_check(
        &mut self,
        draft: &mut Draft,
        name: &Name,
        failures: &[String],
        now: Millis,
    ) -> Option<HealthNotice> {
        if !failures.is_empty() {
            return self.check_failed(draft, name, &failures.join("; "), now);
        }

        let health = &mut self.workers.get_mut(name)?.health;
        let jobs = health.check.take()?.jobs;
        health.pass(now);

        let text = format!("the host of `{name}` passed its check");
        draft.because(&text);
        Some(HealthNotice { jobs, text })
    }

    fn check_failed(
        &mut self,
        draft: &mut Draft,
        name: &Name,
        failed: &str,
        now: Millis,
    ) -> Option<HealthNotice> {
        let check = self.workers.get_mut(name)?.health.check.as_mut()?;
        let former = check.failed.take();
        check.fail(failed, now);
        let wait = check.next.since(now) / 1_000;
        // The histories mention the same result only once.
        let is_new = check.failed != former;
        let text = format!("the host of `{name}` failed its check: {}", clip(failed));
        draft.because(format!("{text}; next check in {wait} s"));
        is_new.then(|| HealthNotice { jobs: check.jobs.clone(), text })
    }

    /// Why the slots of an attached worker are not used: its host is being checked, or is unhealthy. An unhealthy
    /// one comes with a phrase such as "failed its health check: …".
    pub(in crate::leader) fn kept_back(&self) -> Option<(&Name, Option<String>)> {
        let is_here = |worker: &Worker| worker.session.is_some() && !worker.is_leaving;
        let unfit =
            self.workers.iter().filter(|(_, worker)| is_here(worker) && !worker.health.is_fit());
        let (name, Worker { health, .. }) =
            unfit.min_by_key(|(_, worker)| worker.health.has_failed())?;
        let failed = health.check.as_ref().and_then(|check| check.failed.as_ref());
        let failed = failed.map(|why| format!("failed its health check: {why}"));
        Some((name, failed.or_else(|| health.cordon.reason().map(|reason| format!("is {reason}")))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_that_fails_again_waits_longer_and_passes_at_once() {
        let mut health = Health::default();
        health.suspect("it was lost", std::iter::empty(), Millis(0));
        let check = health.check.as_mut().expect("suspected");
        let waits: Vec<u64> = (0..7)
            .map(|_| {
                check.fail("disk", Millis(0));
                check.next.0 / 1_000
            })
            .collect();
        assert_eq!(waits, [2, 4, 8, 16, 32, 60, 60]);
        assert!(!health.is_fit() && health.has_failed());
    }

    #[test]
    fn only_deaths_close_together_lead_to_a_check() {
        let mut health = Health::default();
        assert!(!health.has_died(Millis(0)));
        assert!(!health.has_died(Millis(DEATHS_WINDOW_MS)));
        assert!(health.has_died(Millis(DEATHS_WINDOW_MS + 1)));
        // After a passed check it takes four, for a while.
        let now = Millis(DEATHS_WINDOW_MS + 2);
        health.pass(now);
        let died: Vec<bool> = (0..4).map(|_| health.has_died(now)).collect();
        assert_eq!(died, [false, false, false, true]);
        health.pass(now);
        let later = now.plus(DEATHS_WINDOW_MS);
        assert!(!health.has_died(later) && health.has_died(later));
    }

    #[test]
    fn errors_of_the_program_do_not_count_against_its_host() {
        let code = |message: &str| ExitCause::Code {
            code: 1,
            message: message.into(),
            retryable: true,
            damaged: None,
        };
        assert!(may_be_the_hosts(&ExitCause::Signal { signal: 9, message: String::new() }));
        assert!(may_be_the_hosts(&code("CUDA_ERROR_ILLEGAL_ADDRESS: an illegal access")));
        assert!(!may_be_the_hosts(&code("the loss is not a number")));
        assert!(!may_be_the_hosts(&ExitCause::Killed { reason: "told to".into() }));
    }
}
