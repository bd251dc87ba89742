//! What the projects use, and what their quotas allow.
//!
//! A running workload is *guaranteed* if it fits into the quota of its project, together with those that come before it
//! there. All others *borrow*. Nothing of this is recorded: it follows from the quotas and the gangs.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::Sum;
use std::ops::{Add, Sub};

use api::protocol::events::ModelFact;
use api::queue::{Queueing, Quota};
use api::records::{JobStatus, Phase, Placement, Record};
use api::spec::Spec;
use serde_json::Value;

use super::Leader;
use super::index::Workload;
use super::usage::Usage;
use crate::decision::Refusal;
use crate::kinds::Kind;
use crate::kinds::team::Project;
use crate::records::Records;
use crate::text::count;

/// Processors are counted in thousandths, so that sums are exact.
const CORE: u64 = 1_000;

/// What the record of a project means for its workloads.
#[derive(Clone, Debug)]
pub(super) struct Terms {
    pub(super) quota: Quota,
    /// Why its budget lets no new work start.
    pub(super) held: Option<String>,
    /// What is said about its budget when work starts.
    pub(super) warning: Option<String>,
}

/// The terms of the projects that have some.
pub(super) fn terms(records: &Records) -> BTreeMap<String, Terms> {
    let all = records.live(Project::NAME, "").filter_map(|(key, found)| {
        let record: Value = serde_json::from_slice(&found.json).ok()?;
        let quota = serde_json::from_value(record["spec"]["queue"].clone()).unwrap_or_default();
        let held = record["status"]["held"].as_str().map(str::to_owned);
        let warning = record["status"]["warning"].as_str().map(str::to_owned);
        Some((key.id.clone(), Terms { quota, held, warning }))
    });
    let says = |it: &Terms| !it.quota.is_empty() || it.held.is_some() || it.warning.is_some();
    all.filter(|(_, terms)| says(terms)).collect()
}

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
    fn queueing(&self) -> Option<&Queueing> {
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
    pub(super) fn quota(&self, project: &str) -> Quota {
        self.terms.get(project).map(|terms| terms.quota).unwrap_or_default()
    }

    /// Whether a workload of this priority can neither preempt nor exceed a quota, whatever runs.
    pub(super) fn is_equal_to_all(&self, priority: i32) -> bool {
        priority <= 0 && !self.index.has_yielding() && !self.has_quotas()
    }

    /// Whether an administrator has divided the cluster. Until then nothing overtakes on the same hosts, so that nothing is
    /// preempted unless users set priorities.
    pub(super) fn has_quotas(&self) -> bool {
        self.terms.values().any(|terms| !terms.quota.is_empty())
    }

    pub(super) fn usage(&self) -> &Usage {
        &self.usage
    }

    /// All that run, project by project.
    pub(super) fn holders(&self) -> Vec<Holder<'_>> {
        let mut projects: BTreeMap<&str, Vec<Holder<'_>>> = BTreeMap::new();
        for workload in self.index.placed().filter(|workload| workload.holds()) {
            let holder = Holder { workload, uses: workload.uses(), is_guaranteed: false };
            projects.entry(workload.project()).or_default().push(holder);
        }
        for (project, holders) in &mut projects {
            let (quota, mut used) = (self.quota(project), Amount::default());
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
        let quota = self.quota(workload.project());
        if quota.is_empty() || quota.borrows() && workload.is_preemptible() {
            return u32::MAX;
        }
        let others = self.index.placed().filter(|other| {
            other.project() == workload.project() && other.id != workload.id && other.holds()
        });
        let spares = others.filter_map(|other| {
            Some(other.each().times(self.gangs.get(&other.id)?.spares.len() as u32))
        });
        let used = self.usage().limited(workload, quota).unwrap_or_default();
        workload.each().fits(quota, spares.fold(used, Add::add))
    }

    /// Whether the quota is a limit for a workload that runs, and its project uses more than that.
    pub(super) fn exceeds_quota(&self, workload: &Workload) -> bool {
        let quota = self.quota(workload.project());
        let used = || self.usage().limited(workload, quota);
        !quota.is_empty() && used().is_some_and(|used| used.fits(quota, Amount::default()) == 0)
    }

    /// Refuses larger replicas for an endpoint if they would exceed the quota: they replace the others without asking it.
    pub(super) fn check_growth(
        &self,
        live: &Workload,
        spec: &Spec,
        model: Option<&ModelFact>,
    ) -> Result<(), Refusal> {
        let (project, new) = (live.project(), planned(spec, model));
        let (quota, more) = (self.quota(project), new.each() - live.each());
        // A failed update may always return.
        let returns =
            matches!(spec, Spec::Replicas(it) if live.gang().iter().any(|place| it.is_for(place)));
        let Some(used) = self.usage().limited(live, quota).filter(|_| !returns) else {
            return Ok(());
        };
        let replicas = new.tasks().1.min(live.gang().len() as u32);
        let fit = new.each().fits(quota, used - live.uses());
        if fit >= replicas || more.fits(quota, Amount::of(quota)) > 0 {
            return Ok(());
        }
        Err(Refusal::Invalid(format!(
            "`{}` has {}, but the quota of project `{project}` has room for {fit} of the new size: ask for fewer or smaller \
             ones, or ask an administrator for a larger quota",
            live.name,
            count(replicas, "replica")
        )))
    }

    /// Refuses a workload that the quota could never guarantee: it might wait for ever. `model`: what it serves.
    pub(super) fn check_quota(
        &self,
        project: &str,
        spec: &Spec,
        model: Option<&ModelFact>,
    ) -> Result<(), Refusal> {
        let (quota, name) = (self.quota(project), spec.name());
        if quota.is_empty() {
            return Ok(());
        }
        let workload = planned(spec, model);
        let (needs, priority) = (workload.needs(), workload.priority());
        let has_priority = workload.queueing().is_some();
        let (found, limit, flag) = match quota {
            Quota { gpus: Some(gpus), .. } if needs.gpus > u64::from(gpus) => {
                let found = format!("needs {}", count(needs.gpus, "GPU"));
                (found, format!("a quota of {gpus}"), "gpus")
            }
            Quota { cpus: Some(cpus), .. } if needs.cpus > Amount::of(quota).cpus => {
                let found = format!("needs {}", count(needs.cores(), "processor"));
                (found, format!("a quota of {cpus}"), "cpus")
            }
            Quota { priority_max: Some(most), .. } if has_priority && priority > most => {
                let found = format!("has priority {priority}");
                (found, format!("a highest priority of {most}"), "priority-max")
            }
            _ => return Ok(()),
        };
        Err(Refusal::Invalid(format!(
            "`{name}` {found}, but project `{project}` has {limit}: ask for less, or ask an administrator for \
             `cluster project set {project} --{flag} N`"
        )))
    }
}

/// The workload that a specification would give.
fn planned(spec: &Spec, model: Option<&ModelFact>) -> Workload {
    let (name, status) = (spec.name(), JobStatus { model: model.cloned(), ..JobStatus::default() });
    Workload::from(Record::of(name.clone(), name.clone(), spec.clone(), status))
}
