//! Matches what a workload's programs need from the kernel with what each worker's host allows.
//!
//! A workload is placed only on capable workers, and otherwise waits, as it does for a GPU. Only a
//! client's own request is refused, and only if no capable worker can be expected. The later
//! children of pipelines, searches and schedules always wait, so that their parents lose no work.

use api::protocol::capabilities::{Capability, CapabilitySet, MissingCapability, Requirement};
use api::protocol::command::ApplyRequest;
use api::spec::WorkloadSpec;

use super::Leader;
use super::client::RecordOrigin;
use super::index::Workload;
use super::policy::validate_and_resolve_spec;
use super::resource_request::ResourceRequest;
use super::workers::Worker;
use crate::capacity::CapabilityReport;
use crate::decision::Rejection;
use crate::kinds::ChildAction;
use crate::records::Records;
use crate::transaction::RecordKey;

impl Workload {
    /// Returns the requirements of all programs that one of the workload's tasks runs.
    fn requirements(&self) -> impl Iterator<Item = Requirement> {
        let (command, served_model) = match &self.spec {
            WorkloadSpec::Job(_) => (None, None),
            WorkloadSpec::Replicas(_) => (None, self.status.model.as_ref()),
            WorkloadSpec::Command(spec) => match &spec.transform {
                Some(work) => (None, Some(&work.model)),
                None => (Some(spec), None),
            },
        };

        let model_programs = served_model.into_iter().flat_map(|model| model.programs());
        model_programs.chain(command).flat_map(Requirement::of)
    }

    pub(super) fn required_capabilities(&self) -> impl Iterator<Item = Capability> {
        self.requirements().flat_map(|requirement| requirement.capabilities).copied()
    }
}

impl Leader {
    /// Returns what the worker lacks. Without roles, a program has the worker's privileges, so it
    /// needs no user namespace beyond what [`Capability::Mounts`] stands for.
    fn obstacles<'a>(&self, worker: &'a Worker) -> impl Iterator<Item = &'a MissingCapability> {
        let are_roles_on = self.scheduler.are_roles_on();
        let applies = move |missing: &&MissingCapability| {
            are_roles_on || missing.capability != Capability::UserNamespaces
        };
        worker.missing_capabilities.iter().filter(applies)
    }

    pub(super) fn missing_capabilities(&self, worker: &Worker) -> CapabilitySet {
        self.obstacles(worker).map(|missing| missing.capability).collect()
    }

    pub(super) fn has_capabilities(&self, worker: &Worker, request: &ResourceRequest) -> bool {
        !request.capabilities.intersects(self.missing_capabilities(worker))
    }

    /// Returns what an autoscaler needs to tell which free workers are of no use to waiting work.
    pub fn capability_report(&self) -> CapabilityReport {
        let mut report = CapabilityReport::default();
        for workload in self.index.live() {
            let required = Vec::from_iter(workload.required_capabilities());
            if !required.is_empty() {
                report.required.insert(workload.id.clone(), required);
            }
        }

        for (name, worker) in self.workers.iter() {
            let missing = Vec::from_iter(self.obstacles(worker).map(|it| it.capability));
            if !missing.is_empty() {
                report.missing.insert(name.clone(), missing);
            }
        }
        report
    }

    /// Returns a message suffix that names a worker on which only a capability is missing for the
    /// workload, with the remedy. Returns an empty string if there is none.
    pub(super) fn describe_missing_capability(&self, workload: &Workload) -> String {
        let request = workload.resource_request();
        let without_capabilities =
            ResourceRequest { capabilities: CapabilitySet::default(), ..request.clone() };
        let mut candidates = self.workers.iter().filter(|(_, worker)| {
            !worker.is_lost
                && !self.has_capabilities(worker, request)
                && self.worker_capacity(worker).task_capacity(&without_capabilities) > 0
        });
        let Some((name, worker)) = candidates.next() else { return String::new() };

        let describe = |requirement: Requirement| {
            let mut obstacles = self.obstacles(worker);
            let missing = obstacles.find(|it| requirement.capabilities.contains(&it.capability))?;
            Some(format!(
                "; `{name}` cannot {} ({}), which {} needs: {}, then restart that worker",
                missing.capability.action(),
                missing.error,
                requirement.feature,
                missing.remedy,
            ))
        };
        workload.requirements().find_map(describe).unwrap_or_default()
    }

    /// Returns whether a missing capability is a reason to refuse work now.
    fn may_refuse_for_capabilities(&self) -> bool {
        let mut live_workers = self.workers.values().filter(|worker| !worker.is_lost).peekable();
        live_workers.peek().is_some()
            && live_workers.all(|worker| self.obstacles(worker).next().is_some())
            && !self.workers.may_gain_workers(self.now)
    }

    /// Rejects a client's workload if every worker lacks a capability that it needs.
    pub(super) fn check_capabilities(
        &self,
        records: &Records,
        origin: &RecordOrigin,
        spec: &WorkloadSpec,
    ) -> Result<(), Rejection> {
        if !self.may_refuse_for_capabilities() {
            return Ok(());
        }

        let mut spec = spec.clone();
        let project_records = records.scoped_to_project(origin.project());
        // The submission itself reports an invalid spec.
        let Ok(model) = validate_and_resolve_spec(&project_records, &mut spec) else {
            return Ok(());
        };
        let mut record = Workload::from_spec(&spec, model.as_ref()).to_record();
        record.project.clone_from(&origin.project);
        let workload = Workload::from(record);

        let is_capable = |worker: &Worker| {
            !worker.is_lost && self.has_capabilities(worker, workload.resource_request())
        };
        if self.workers.values().any(is_capable) {
            return Ok(());
        }

        match self.describe_missing_capability(&workload) {
            // It asks for another kind of host than the cluster has, and waits for one.
            note if note.is_empty() => Ok(()),
            note => Err(Rejection::Invalid(format!("no worker can run it{note}"))),
        }
    }

    /// Rejects a client's new record, such as an endpoint, if no worker can run a workload that the
    /// record would start at once.
    pub(super) fn check_capabilities_of_children(
        &self,
        records: &Records,
        origin: &RecordOrigin,
        apply: &ApplyRequest,
    ) -> Result<(), Rejection> {
        if !self.may_refuse_for_capabilities() {
            return Ok(());
        }

        // Applying the request reports these errors, and plans again.
        let Ok((kind, record)) = self.admit_within_limits(records, origin, apply.clone()) else {
            return Ok(());
        };
        let key = RecordKey::new(kind.name(), &record.id);
        if records.get_live(&key.kind, &key.id).is_some() {
            return Ok(());
        }

        for template in (kind.hooks().workload_templates)(&record) {
            self.check_capabilities(records, origin, &template)?;
        }

        let project_records = records.scoped_to_project(origin.project());
        let Ok((_, plan)) = kind.reconcile(&record, &self.view(&project_records, &key)) else {
            return Ok(());
        };

        plan.actions.iter().try_for_each(|action| match action {
            ChildAction::Submit(spec) => self.check_capabilities(records, origin, spec),
            _ => Ok(()),
        })
    }
}
