//! Loads the projects' quotas and budgets, and checks individual workloads against them.

use std::collections::BTreeMap;

use api::protocol::events::ModelArtifact;
use api::queue::Quota;
use api::spec::WorkloadSpec;
use serde_json::Value;

use super::Scheduler;
use crate::decision::Rejection;
use crate::kinds::Kind;
use crate::kinds::team::Project;
use crate::leader::index::Workload;
use crate::leader::shares::ResourceAmount;
use crate::records::Records;
use crate::text::format_count;

/// A project's quota and budget status.
#[derive(Clone, Debug)]
pub(super) struct ProjectQuota {
    quota: Quota,
    /// Why the budget blocks new work, if it does.
    budget_hold: Option<String>,
    /// The budget warning shown when work starts.
    budget_warning: Option<String>,
}

/// Reads every project that has a quota, a budget hold or a budget warning.
pub(super) fn load_project_quotas(records: &Records) -> BTreeMap<String, ProjectQuota> {
    let projects = records.list_live(Project::NAME, "").filter_map(|(key, entry)| {
        let record: Value = serde_json::from_slice(&entry.json).ok()?;
        let quota = serde_json::from_value(record["spec"]["queue"].clone()).unwrap_or_default();
        let budget_hold = record["status"]["held"].as_str().map(str::to_owned);
        let budget_warning = record["status"]["warning"].as_str().map(str::to_owned);
        Some((key.id.clone(), ProjectQuota { quota, budget_hold, budget_warning }))
    });

    let has_limits = |it: &ProjectQuota| {
        !it.quota.is_empty() || it.budget_hold.is_some() || it.budget_warning.is_some()
    };
    projects.filter(|(_, limits)| has_limits(limits)).collect()
}

impl Scheduler {
    /// Returns the projects that have a quota, or whose budget is nearly or fully spent.
    pub(in crate::leader) fn projects_with_limits(&self) -> impl Iterator<Item = &str> {
        self.project_quotas.keys().map(String::as_str)
    }

    /// Returns why the project's budget blocks new work, if it does.
    pub(in crate::leader) fn budget_hold(&self, project: &str) -> Option<&str> {
        self.project_quotas.get(project)?.budget_hold.as_deref()
    }

    /// Returns the budget warning that users see when work starts.
    pub(in crate::leader) fn budget_warning(&self, project: &str) -> Option<&str> {
        self.project_quotas.get(project)?.budget_warning.as_deref()
    }

    pub(in crate::leader) fn quota(&self, project: &str) -> Quota {
        self.project_quotas.get(project).map(|limits| limits.quota).unwrap_or_default()
    }

    /// Returns whether any project has a quota. Without quotas no workload overtakes another on the
    /// same hosts, so nothing is preempted unless users set priorities.
    pub(in crate::leader) fn has_quotas(&self) -> bool {
        self.project_quotas.values().any(|limits| !limits.quota.is_empty())
    }

    /// Returns whether the workload's project is over its quota, and the workload may not borrow
    /// beyond it.
    pub(in crate::leader) fn exceeds_quota(&self, workload: &Workload) -> bool {
        let quota = self.quota(workload.project());
        let limited_usage = || self.usage().usage_against_quota(workload, quota);
        !quota.is_empty()
            && limited_usage()
                .is_some_and(|used| used.count_fitting(quota, ResourceAmount::default()) == 0)
    }

    /// Rejects larger replicas for an endpoint if they would exceed the quota. The rollout itself
    /// does not check the quota.
    pub(in crate::leader) fn check_replica_growth(
        &self,
        endpoint: &Workload,
        spec: &WorkloadSpec,
        model: Option<&ModelArtifact>,
    ) -> Result<(), Rejection> {
        let project = endpoint.project();
        let updated_endpoint = Workload::from_spec(spec, model);
        let quota = self.quota(project);
        let growth_per_replica = updated_endpoint.demand_per_task() - endpoint.demand_per_task();

        // A failed update may always be rolled back.
        let is_rollback = matches!(spec, WorkloadSpec::Replicas(it) if endpoint.gang().iter().any(|placement| it.matches_placement(placement)));
        let Some(used) = self.usage().usage_against_quota(endpoint, quota).filter(|_| !is_rollback)
        else {
            return Ok(());
        };

        let replicas = updated_endpoint.task_count_range().1.min(endpoint.gang().len() as u32);
        let fitting_replicas = updated_endpoint
            .demand_per_task()
            .count_fitting(quota, used - endpoint.resource_usage());
        // Also allow replicas that do not grow in any resource that the quota limits.
        if fitting_replicas >= replicas
            || growth_per_replica.count_fitting(quota, ResourceAmount::from_quota(quota)) > 0
        {
            return Ok(());
        }

        Err(Rejection::Invalid(format!(
            "`{}` has {}, but the quota of project `{project}` has room for {fitting_replicas} of \
             the new size: request fewer or smaller replicas, or ask an administrator for a \
             larger quota",
            endpoint.name,
            format_count(replicas, "replica")
        )))
    }

    /// Rejects a workload that the quota could never guarantee, because it might wait forever.
    /// `model` is the model that it serves, if any.
    pub(in crate::leader) fn check_quota(
        &self,
        project: &str,
        spec: &WorkloadSpec,
        model: Option<&ModelArtifact>,
    ) -> Result<(), Rejection> {
        let quota = self.quota(project);
        let name = spec.name();
        if quota.is_empty() {
            return Ok(());
        }

        let workload = Workload::from_spec(spec, model);
        let demand = workload.min_demand();
        let priority = workload.priority();
        let has_priority = workload.queue_options().is_some();
        let (violation, limit, flag) = match quota {
            Quota { gpus: Some(gpus), .. } if demand.gpus > u64::from(gpus) => {
                let violation = format!("needs {}", format_count(demand.gpus, "GPU"));
                (violation, format!("a quota of {gpus}"), "gpus")
            }
            Quota { cpus: Some(cpus), .. }
                if demand.cpus > ResourceAmount::from_quota(quota).cpus =>
            {
                let violation = format!("needs {}", format_count(demand.cores(), "CPU"));
                (violation, format!("a quota of {cpus}"), "cpus")
            }
            Quota { priority_max: Some(max_priority), .. }
                if has_priority && priority > max_priority =>
            {
                let violation = format!("has priority {priority}");
                (violation, format!("a maximum priority of {max_priority}"), "priority-max")
            }
            _ => return Ok(()),
        };

        Err(Rejection::Invalid(format!(
            "`{name}` {violation}, but project `{project}` has {limit}: request less, or ask an \
             administrator to run `cluster project set {project} --{flag} N`"
        )))
    }
}
