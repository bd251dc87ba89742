//! The quotas and budgets of projects, and the checks of a single workload against them.

use std::collections::BTreeMap;

use api::protocol::events::ModelFact;
use api::queue::Quota;
use api::records::{JobStatus, Record};
use api::spec::Spec;
use serde_json::Value;

use super::Scheduler;
use crate::decision::Refusal;
use crate::kinds::Kind;
use crate::kinds::team::Project;
use crate::leader::index::Workload;
use crate::leader::shares::Amount;
use crate::records::Records;
use crate::text::count;

/// What the record of a project means for its workloads.
#[derive(Clone, Debug)]
pub(super) struct Terms {
    quota: Quota,
    /// Why its budget lets no new work start.
    held: Option<String>,
    /// What is said about its budget when work starts.
    warning: Option<String>,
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

impl Scheduler {
    /// The projects that have a quota, or whose budget is nearly or fully spent.
    pub(in crate::leader) fn projects_with_terms(&self) -> impl Iterator<Item = &str> {
        self.terms.keys().map(String::as_str)
    }

    /// Why the project's budget lets no new work start, if that is so.
    pub(in crate::leader) fn budget_hold(&self, project: &str) -> Option<&str> {
        self.terms.get(project)?.held.as_deref()
    }

    /// The warning about the project's budget that users see when work starts.
    pub(in crate::leader) fn budget_warning(&self, project: &str) -> Option<&str> {
        self.terms.get(project)?.warning.as_deref()
    }

    pub(in crate::leader) fn quota(&self, project: &str) -> Quota {
        self.terms.get(project).map(|terms| terms.quota).unwrap_or_default()
    }

    /// Whether an administrator has divided the cluster. Until then nothing overtakes on the same hosts, so that nothing is
    /// preempted unless users set priorities.
    pub(in crate::leader) fn has_quotas(&self) -> bool {
        self.terms.values().any(|terms| !terms.quota.is_empty())
    }

    /// Whether the quota is a limit for a workload that runs, and its project uses more than that.
    pub(in crate::leader) fn exceeds_quota(&self, workload: &Workload) -> bool {
        let quota = self.quota(workload.project());
        let used = || self.usage().limited(workload, quota);
        !quota.is_empty() && used().is_some_and(|used| used.fits(quota, Amount::default()) == 0)
    }

    /// Refuses larger replicas for an endpoint if they would exceed the quota: they replace the others without asking it.
    pub(in crate::leader) fn check_growth(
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
    pub(in crate::leader) fn check_quota(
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
