//! What the projects use, and what their quotas allow.
//!
//! A running workload is *guaranteed* if it fits into the quota of its project, together with those that come before it
//! there. All others *borrow*. Nothing of this is recorded: it follows from the quotas and the gangs.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::Sum;
use std::ops::{Add, Sub};

use api::queue::{Queueing, Quota};
use api::records::{Phase, Placement};
use api::spec::Spec;

use super::Leader;
use super::index::Workload;

/// Processors are counted in thousandths, so that sums are exact.
const CORE: u64 = 1_000;

/// Processors and GPUs, as they count for a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    /// In thousandths of a core.
    pub(super) cpus: u64,
    pub(super) gpus: u64,
}

impl Add for Amount {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        let (cpus, gpus) = (self.cpus, self.gpus);
        Self { cpus: cpus.saturating_add(other.cpus), gpus: gpus.saturating_add(other.gpus) }
    }
}

impl Sub for Amount {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        let (cpus, gpus) = (self.cpus, self.gpus);
        Self { cpus: cpus.saturating_sub(other.cpus), gpus: gpus.saturating_sub(other.gpus) }
    }
}

impl Sum for Amount {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Add::add)
    }
}

impl Amount {
    /// What a quota guarantees.
    pub(super) fn of(quota: Quota) -> Self {
        Self::whole(quota.cpus.unwrap_or(0), quota.gpus.unwrap_or(0))
    }

    pub(super) fn whole(cores: u32, gpus: u32) -> Self {
        Self { cpus: u64::from(cores) * CORE, gpus: gpus.into() }
    }

    pub(super) fn cores(self) -> f64 {
        self.cpus as f64 / CORE as f64
    }

    fn times(self, tasks: u32) -> Self {
        let tasks = u64::from(tasks);
        Self { cpus: self.cpus.saturating_mul(tasks), gpus: self.gpus.saturating_mul(tasks) }
    }

    /// How many times it fits into the quota, beside what is `used`.
    pub(super) fn fits(self, quota: Quota, used: Self) -> u32 {
        let left = Self::of(quota) - used;
        let cpus = quota.cpus.and(left.cpus.checked_div(self.cpus));
        let gpus = quota.gpus.and(left.gpus.checked_div(self.gpus));
        let most = cpus.into_iter().chain(gpus).min();
        most.and_then(|most| u32::try_from(most).ok()).unwrap_or(u32::MAX)
    }

    /// Whether the quota guarantees it beside what is `used`. A quota of processors alone gives no right to GPUs.
    pub(super) fn is_guaranteed(self, quota: Quota, used: Self) -> bool {
        let scarce = if self.gpus > 0 { quota.gpus } else { quota.cpus };
        scarce.is_some() && self.fits(quota, used) > 0
    }
}

impl Workload {
    pub(super) fn queueing(&self) -> Option<&Queueing> {
        match &self.spec {
            Spec::Job(spec) => Some(&spec.queue),
            Spec::Replicas(_) => None,
            Spec::Command(spec) => Some(&spec.queue),
        }
    }

    pub(super) fn priority(&self) -> i32 {
        self.queueing().map_or(0, |queue| queue.priority)
    }

    /// People and programs are connected to apps and endpoints, so these are never preempted.
    pub(super) fn is_preemptible(&self) -> bool {
        self.queueing().is_some_and(|queue| queue.preemptible)
            && !matches!(&self.spec, Spec::Command(spec) if spec.app)
    }

    /// What each of its tasks counts. One that names no processors counts as one.
    pub(super) fn each(&self) -> Amount {
        let threads = match &self.spec {
            Spec::Job(spec) => Some(spec.resources.threads_per_rank.get()),
            Spec::Replicas(spec) => spec.serving.threads,
            Spec::Command(_) => None,
        };
        let asks = self.asks();
        let cores = asks.cpus.or(threads.map(f64::from)).unwrap_or(1.0);
        Amount { cpus: ((cores * CORE as f64).round() as u64).max(1), gpus: asks.gpus.into() }
    }

    /// The least with which it starts.
    pub(super) fn needs(&self) -> Amount {
        self.each().times(self.tasks().0)
    }

    /// Whether it needs more than the whole quota, which must have been lowered since its submission.
    pub(super) fn is_above(&self, quota: Quota) -> bool {
        self.needs().fits(quota, Amount::default()) == 0
    }

    /// The places whose tasks have not completed.
    pub(super) fn places(&self) -> impl Iterator<Item = &Placement> {
        self.gang().iter().filter(|place| !self.status.completed.contains(&place.rank))
    }

    /// What these count.
    pub(super) fn uses(&self) -> Amount {
        let cpus = self.each().cpus;
        self.places().map(|place| Amount { cpus, gpus: place.gpus.len() as u64 }).sum()
    }

    /// Whether its tasks are about to end.
    pub(super) fn is_ending(&self) -> bool {
        let status = &self.status;
        !matches!(status.phase, Phase::Starting | Phase::Running)
            || status.preempted.is_some()
            || status.stop_asked
            || self.job().is_some_and(|job| job.has_finished())
    }

    /// Whether it has started while the other one was before it in the queue.
    pub(super) fn has_overtaken(&self, other: &Self) -> bool {
        self.status.overtook.contains(&other.digest())
    }

    /// Whether it makes room for the other one, as far as their places in the queue matter.
    pub(super) fn yields_to(&self, other: &Self) -> bool {
        let (own, theirs) = (self.priority(), other.priority());
        (own < theirs || own == theirs && self.has_overtaken(other)) && self.is_preemptible()
    }
}

/// A workload that runs, and is not about to end.
#[derive(Debug)]
pub(super) struct Holder<'a> {
    pub(super) workload: &'a Workload,
    pub(super) uses: Amount,
    pub(super) is_guaranteed: bool,
}

/// Why a workload waits for which the quota is a limit. It has no numbers that change, because it is recorded.
pub(super) fn over_quota(workload: &Workload, quota: Quota) -> String {
    let quota = Quota { cpus: quota.cpus, gpus: quota.gpus, ..Quota::default() };
    let why = match workload.is_preemptible() {
        _ if workload.is_above(quota) => {
            "it needs more than all of it, and cannot start unless an administrator raises it"
        }
        true => "the project does not borrow",
        false => "it cannot be preempted, so it does not borrow",
    };
    format!("waits for the quota of project `{}` ({quota}): {why}", workload.project())
}

impl Leader {
    /// Whether a workload of this priority can neither preempt nor exceed a quota, whatever runs.
    pub(super) fn is_equal_to_all(&self, priority: i32) -> bool {
        priority <= 0 && !self.index.has_yielding() && !self.scheduler.has_quotas()
    }

    /// All that run, project by project.
    pub(super) fn holders(&self) -> Vec<Holder<'_>> {
        let mut projects: BTreeMap<&str, Vec<Holder<'_>>> = BTreeMap::new();
        for workload in self.index.placed().filter(|workload| workload.holds()) {
            let holder = Holder { workload, uses: workload.uses(), is_guaranteed: false };
            projects.entry(workload.project()).or_default().push(holder);
        }
        for (project, holders) in &mut projects {
            let (quota, mut used) = (self.scheduler.quota(project), Amount::default());
            if quota.cpus.or(quota.gpus).is_none() {
                continue;
            }
            holders.sort_by_cached_key(|Holder { workload: it, .. }| {
                (it.is_preemptible(), Reverse(it.priority()), it.status.submitted_ms)
            });
            for holder in holders {
                holder.is_guaranteed = holder.uses.is_guaranteed(quota, used);
                if holder.is_guaranteed {
                    used = used + holder.uses;
                }
            }
        }
        projects.into_values().flatten().collect()
    }

    /// How many more tasks the quota allows a workload that runs. The spares of others count: they may become ranks.
    pub(super) fn allowance(&self, workload: &Workload) -> u32 {
        let quota = self.scheduler.quota(workload.project());
        if quota.is_empty() || quota.borrows() && workload.is_preemptible() {
            return u32::MAX;
        }
        let others = self.index.placed().filter(|other| {
            other.project() == workload.project() && other.id != workload.id && other.holds()
        });
        let spares = others.filter_map(|other| {
            Some(other.each().times(self.gangs.get(&other.id)?.spares.len() as u32))
        });
        let used = self.scheduler.usage().limited(workload, quota).unwrap_or_default();
        workload.each().fits(quota, spares.fold(used, Add::add))
    }
}
