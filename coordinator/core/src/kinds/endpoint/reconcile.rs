//! Moves an endpoint to its requested variants, and keeps them running. The workload engine starts,
//! checks and replaces the replicas of each variant (`leader/replicas.rs`). A *change* is an update
//! of the variants that is in progress, and a *shadow* is a variant that only gets copies of
//! requests.
//!
//! Invariants:
//! - the variants in the status are replaced only by ready ones, so a failed change can roll back
//!   to them;
//! - a workload is stopped only when no coordinator sends requests to it any more.

use api::ids::Name;
use api::records::{DesiredState, KIND_MODEL, KIND_REPLICAS, Phase, ReplicasRecord};

use super::record::{
    DeploymentChange, EndpointRecord, EndpointSpec, EndpointStatus, PastDeployment, Variant,
    VariantSpec, VariantState,
};
use super::{components, isolation, scaling};
use crate::decision::{Millis, Rejection};
use crate::kinds::kind::{ChildAction, ReconcilePlan, RecordOf};
use crate::kinds::model::{self, Approval, Model, ModelState};
use crate::kinds::view::ReconcileView;
use crate::text::truncate_for_record;
use crate::transaction::RecordKey;

/// A change with a timeout fails after this many failures of its new replicas.
const MAX_REPLICA_FAILURES: u32 = 3;
/// The time after which every coordinator routes to the current variants.
const ROUTE_PROPAGATION_MS: u64 = 2_000;
/// How often a rejected workload is resubmitted.
const RESUBMIT_INTERVAL_MS: u64 = 5_000;

/// Number of past deployments retained, which limits consecutive rollbacks.
const MAX_HISTORY_LEN: usize = 20;

/// The state of one reconciliation pass over an endpoint.
pub(super) struct EndpointReconciler<'a> {
    pub(super) spec: &'a EndpointSpec,
    pub(super) view: &'a ReconcileView<'a>,
    children: &'a [ReplicasRecord],
    plan: ReconcilePlan,
}

pub(super) fn reconcile(record: &mut EndpointRecord, view: &ReconcileView<'_>) -> ReconcilePlan {
    let children: Vec<ReplicasRecord> = view.children(KIND_REPLICAS);
    let live_children = || children.iter().filter(|child| !child.status.phase.is_terminal());
    let is_host_endpoint_gone = components::is_host_endpoint_gone(record, view);
    let status = &mut record.status;

    if record.desired_state != DesiredState::Running {
        // Pass through `Stopping` first. The response to the stop request contains the record, so
        // the record must not be removed at once.
        let can_remove_record = record.desired_state == DesiredState::Stopped
            && status.phase == Phase::Stopping
            && live_children().next().is_none();
        status.phase = Phase::Stopping;
        status.reason = "finishing open requests".into();
        return ReconcilePlan { remove_record: can_remove_record, ..ReconcilePlan::default() };
    }

    if is_host_endpoint_gone {
        // This endpoint is an inference component, and the endpoint that hosts it is stopping or
        // gone. Stop the replicas explicitly, because the leader does so only when a user stops
        // their parent.
        let running_children =
            live_children().filter(|child| child.status.phase != Phase::Stopping);
        let stop =
            |it: &ReplicasRecord| ChildAction::Stop(RecordKey::new(KIND_REPLICAS, it.id.as_str()));
        let can_remove_record = status.phase == Phase::Stopping && live_children().next().is_none();
        status.phase = Phase::Stopping;
        status.reason = "its endpoint is stopping".into();
        status.variants = Vec::new();
        status.change = None;
        status.shadow = None;
        return ReconcilePlan {
            actions: running_children.map(stop).collect(),
            remove_record: can_remove_record,
            ..ReconcilePlan::default()
        };
    }

    isolation::follow_host(record, view);

    let status = &mut record.status;
    let mut reconciler = EndpointReconciler {
        spec: &record.spec,
        view,
        children: &children,
        plan: ReconcilePlan::default(),
    };
    if let Some(mut change) = status.change.take() {
        match reconciler
            .check_approval(status, &change)
            .and_then(|()| reconciler.advance_change(status, &mut change))
        {
            Ok(Some(reason)) => {
                status.phase =
                    if status.variants.is_empty() { Phase::Starting } else { Phase::Running };
                status.change = Some(change);
                status.reason = reason;
            }
            Ok(None) => reconciler.switch_traffic(status, change),
            Err(failure) => {
                reconciler.plan.actions.clear();
                status.abandon_change(&change, view.now.0);
                // Roll back by submitting the current variants again.
                let shadow = status.shadow.iter_mut().filter(|it| it.state != VariantState::Failed);
                shadow.for_each(|variant| variant.state = VariantState::Pending);
                status
                    .variants
                    .iter_mut()
                    .for_each(|variant| variant.state = VariantState::Pending);
                status.failure = Some(truncate_for_record(&failure));
                status.modified_ms = view.now.0;
            }
        }
        status.warnings = super::warnings::failed_check_warnings(status, view);
    }

    if status.change.is_none() {
        reconciler.maintain_variants(status);
    }
    scaling::wake_idle_variants(&record.spec, view, status, &mut reconciler.plan);
    status.record_roles(&record.spec.deployment);

    if let Some(switched_ms) = status.switched_ms {
        // While there was no leader, coordinators may not have learned of the new routes. Wait from
        // the traffic switch or from this leader's election, whichever is later.
        let propagated_at = Millis(switched_ms).max(view.leader_since).plus(ROUTE_PROPAGATION_MS);
        match view.now < propagated_at {
            true => reconciler.wake_at(propagated_at),
            false => (status.switched_ms, status.replaced_workloads) = (None, Vec::new()),
        }
    }

    for child in live_children().filter(|child| child.status.phase != Phase::Stopping) {
        let mut needed_workloads = status
            .all_variants()
            .map(|variant| &variant.workload)
            .chain(&status.replaced_workloads);
        if !needed_workloads.any(|name| *name == child.name) {
            reconciler
                .plan
                .actions
                .push(ChildAction::Stop(RecordKey::new(KIND_REPLICAS, child.id.as_str())));
        }
    }
    reconciler.plan
}

impl<'a> EndpointReconciler<'a> {
    pub(super) fn wake_at(&mut self, time: Millis) {
        self.plan.wake_at = Some(self.plan.wake_at.map_or(time, |other| other.min(time)));
    }

    /// Returns the newest child workload with this name. An ended workload may already be gone.
    pub(super) fn find_child(&self, name: &Name) -> Option<&'a ReplicasRecord> {
        let same_name = self.children.iter().filter(|child| child.name == *name);
        same_name.max_by_key(|child| (!child.status.phase.is_terminal(), child.status.submitted_ms))
    }

    /// Returns the workload of a submitted variant, or the reason why it ended.
    fn live_workload(&self, variant: &Variant) -> Result<&'a ReplicasRecord, String> {
        match self.find_child(&variant.workload) {
            Some(child) if child.status.phase.is_terminal() => Err(child.status.reason.clone()),
            Some(child) => Ok(child),
            None => {
                Err(format!("its replicas have exited: see `cluster logs {}`", variant.workload))
            }
        }
    }

    pub(super) fn submit(&mut self, variant: &mut Variant) {
        // A workload that is stopping cannot be changed, and still has the name.
        let child = self.find_child(&variant.workload);
        if child.is_none_or(|child| child.status.phase != Phase::Stopping) {
            self.plan.actions.push(ChildAction::Submit(variant.replicas_spec().into()));
            variant.state = VariantState::Submitted;
        }
    }

    fn find_model(&self, variant: &VariantSpec) -> Option<RecordOf<Model>> {
        self.view.get(KIND_MODEL, &variant.model.to_string())
    }

    /// A change fails if a new model loses its approval before it gets requests.
    fn check_approval(
        &self,
        status: &EndpointStatus,
        change: &DeploymentChange,
    ) -> Result<(), String> {
        let shadow = change.shadow.as_ref().map(|it| &it.spec);
        let new_variants =
            status.variants_needing_approval(change.variants.iter().map(|it| &it.spec), shadow);
        // The check may read archived records from the object store. `Records` remembers a failed
        // read, which would hold up the change until the archive is readable. Checking on a clone
        // confines such a failure to the clone.
        let check = |model| match model::check_approved(&self.view.records().clone(), &model) {
            Err(Rejection::Invalid(reason)) => Err(reason),
            _ => Ok(()),
        };
        new_variants.into_iter().filter_map(|it| self.find_model(it)).try_for_each(check)
    }

    /// Advances a change. Returns what it is waiting for, `None` if it is complete, or an error if
    /// it failed.
    fn advance_change(
        &mut self,
        status: &mut EndpointStatus,
        change: &mut DeploymentChange,
    ) -> Result<Option<String>, String> {
        // Fail if the leader rejected an action from the previous pass.
        self.view.rejection.clone().map_or(Ok(()), Err)?;
        let started_at = Millis(*change.started_ms.get_or_insert(self.view.now.0));
        let Some(mut rollout) = change.rollout.take() else {
            let timeout = self.spec.deployment.limit_seconds.map(|seconds| (started_at, seconds));
            // `false`: do not insist on the replicas that the autoscaler requested.
            return self.start_replicas(change, timeout, false);
        };

        let outcome = self.advance_rollout(&mut status.variants, change, &mut rollout);
        change.rollout = Some(rollout);
        outcome
    }

    /// Starts the replicas of a change, and returns the same as `advance_change`. `timeout` is a
    /// start time and a number of seconds. With `needs_all_replicas`, the replicas that the
    /// autoscaler requested must be ready too.
    pub(super) fn start_replicas(
        &mut self,
        change: &mut DeploymentChange,
        timeout: Option<(Millis, u64)>,
        needs_all_replicas: bool,
    ) -> Result<Option<String>, String> {
        let started_at = Millis(change.started_ms.unwrap_or_default());
        let mut variants: Vec<&mut Variant> =
            change.variants.iter_mut().chain(&mut change.shadow).collect();

        let mut import_wait = None;
        for variant in variants.iter().filter(|variant| variant.state == VariantState::Pending) {
            import_wait = import_wait.or(self.import_wait_reason(variant)?);
        }

        let mut wait_reason = import_wait.clone();
        for variant in variants.iter_mut().filter(|_| import_wait.is_none()) {
            if variant.state == VariantState::Pending {
                self.submit(variant);
                wait_reason = Some("its replicas have not started".to_owned());
            } else if change.waits_for_replicas {
                wait_reason = wait_reason.or(self.not_ready_reason(
                    variant,
                    started_at,
                    timeout.is_some(),
                    needs_all_replicas,
                )?);
            }
        }

        let Some(wait_reason) = wait_reason else { return Ok(None) };
        if let Some((since, seconds)) = timeout {
            let deadline = since.plus(seconds.saturating_mul(1000));
            if self.view.now >= deadline {
                return Err(format!("not ready after {} minutes: {wait_reason}", seconds / 60));
            }
            self.wake_at(deadline);
        }

        let shadow = describe_shadow(change.shadow.as_ref());
        Ok(import_wait
            .or_else(|| Some(format!("starting {}{shadow}", describe_variants(&change.variants)))))
    }

    /// Returns a status message while a variant's model is being imported.
    fn import_wait_reason(&self, variant: &Variant) -> Result<Option<String>, String> {
        let model = &variant.spec.model;
        match self.find_model(&variant.spec).as_ref().map(model::state) {
            Some(ModelState::Failed(reason)) => {
                Err(format!("model `{model}` has no files: {reason}"))
            }
            Some(ModelState::Importing) => Ok(Some(format!("waiting for the import of `{model}`"))),
            // A missing model is reported when the workload is submitted.
            Some(ModelState::Ready(_)) | None => Ok(None),
        }
    }

    /// Returns why a new variant is not ready, or `None` if it is ready.
    fn not_ready_reason(
        &self,
        variant: &Variant,
        started_at: Millis,
        has_timeout: bool,
        needs_all_replicas: bool,
    ) -> Result<Option<String>, String> {
        let ReplicasRecord { spec, status, .. } = self.live_workload(variant)?;
        if let Some(failure) = &status.first_cause
            && status.failures > 0
            && failure.time_ms >= started_at.0
            && (!failure.cause.is_retryable()
                || (has_timeout && status.failures >= MAX_REPLICA_FAILURES))
        {
            return Err(failure.cause.to_string());
        }

        // With a timeout, all replicas must be ready. Autoscaled and serverless variants are
        // exempt, because the autoscaler may have asked for more replicas than the workers have
        // room for.
        let needs_all_replicas = needs_all_replicas
            || has_timeout
                && !self.spec.scaling.contains_key(&variant.spec.name)
                && variant.spec.serving.serverless.is_none();

        // `gang` lists the replicas that are placed on a worker.
        let placed_count = status.gang.len();
        let desired_count = spec.replicas() as usize;
        let is_ready = (if needs_all_replicas { desired_count } else { 1 }..=desired_count)
            .contains(&placed_count)
            && status.gang.iter().all(|placement| spec.matches_placement(placement))
            && status.ready_replicas().count() == placed_count;
        Ok((!is_ready).then(|| status.reason.clone()))
    }

    /// Routes requests to the variants of a completed change.
    fn switch_traffic(&self, status: &mut EndpointStatus, change: DeploymentChange) {
        let previous_variants = std::mem::replace(&mut status.variants, change.variants);
        let specs = |variants: &[Variant]| {
            variants.iter().map(|variant| variant.spec.clone()).collect::<Vec<_>>()
        };
        let previous_specs = specs(&previous_variants);
        if let Some(history_index) = change.rollback_index {
            status.history.truncate(history_index);
        } else if !(previous_variants.is_empty()
            || VariantSpec::have_same_models(&previous_specs, &specs(&status.variants)))
        {
            let config = status.config.clone();
            let until_ms = self.view.now.0;
            status.history.push(PastDeployment { variants: previous_specs, config, until_ms });
            status.history.drain(..status.history.len().saturating_sub(MAX_HISTORY_LEN));
        }

        let workload = |shadow: &Option<Variant>| shadow.as_ref().map(|it| it.workload.clone());
        if workload(&change.shadow) != workload(&status.shadow)
            || !VariantSpec::have_same_models(&specs(&previous_variants), &specs(&status.variants))
        {
            status.shadow_since_ms = change.shadow.as_ref().map(|_| self.view.now.0);
        }
        status.shadow = change.shadow;

        let routes_unchanged = previous_variants
            .iter()
            .map(Variant::route)
            .eq(status.variants.iter().map(Variant::route));
        if !previous_variants.is_empty() && !routes_unchanged {
            status.switched_ms = Some(self.view.now.0);
            status
                .replaced_workloads
                .extend(previous_variants.into_iter().map(|variant| variant.workload));
        }

        status.config.clone_from(&self.spec.deployment.config);
        status.modified_ms = self.view.now.0;
    }

    /// Keeps the current variants running, and scales them.
    fn maintain_variants(&mut self, status: &mut EndpointStatus) {
        for variant in &mut status.variants {
            if variant.state == VariantState::Submitted {
                match self.live_workload(variant) {
                    Ok(child) => {
                        scaling::scale(self.spec, self.view, variant, child, &mut self.plan)
                    }
                    Err(failure) => {
                        variant.state = VariantState::Failed;
                        status.failure = Some(failure);
                    }
                }
            }
            if variant.state == VariantState::Pending {
                match self.view.rejection {
                    Some(_) => self.wake_at(self.view.now.plus(RESUBMIT_INTERVAL_MS)),
                    None => self.submit(variant),
                }
            }
        }

        if let Some(shadow) = status.shadow.as_mut().filter(|it| it.state != VariantState::Failed) {
            if shadow.state == VariantState::Pending {
                match self.view.rejection {
                    Some(_) => self.wake_at(self.view.now.plus(RESUBMIT_INTERVAL_MS)),
                    None => self.submit(shadow),
                }
            } else if let Err(reason) = self.live_workload(shadow) {
                shadow.state = VariantState::Failed;
                status.failure = Some(format!("the shadow has stopped: {reason}"));
            }
        }

        let problem = self.view.rejection.as_ref().or(status.failure.as_ref());
        if status.variants.iter().all(|variant| variant.state == VariantState::Failed) {
            status.reason = status.failure.clone().unwrap_or_default();
            status.phase = Phase::Failed;
            status.variants = Vec::new();
            status.shadow = None;
        } else {
            let problem =
                problem.map(|text| format!(" after a failure: {text}")).unwrap_or_default();
            let running_variants =
                status.variants.iter().filter(|it| it.state == VariantState::Submitted);
            let mut served_models =
                running_variants.filter_map(|variant| self.find_model(&variant.spec));
            let rejected_model =
                served_models.find(|model| model::approval(model) == Approval::Rejected);
            let rejection_note =
                rejected_model.map(|it| format!("; `{}` was rejected", it.id)).unwrap_or_default();
            let models = describe_variants(&status.variants);
            let shadow = describe_shadow(status.shadow.as_ref());
            status.reason = format!("serving {models}{shadow}{problem}{rejection_note}");
            status.phase = Phase::Running;
        }
    }
}

/// Formats variants like "`digits:1` with 2 replicas and `digits:2` with 1 replica".
fn describe_variants(variants: &[Variant]) -> String {
    let descriptions = variants.iter().map(|Variant { spec, .. }| {
        format!(
            "`{}` with {}",
            spec.model,
            crate::text::format_count(spec.replicas as usize, "replica")
        )
    });
    descriptions.collect::<Vec<_>>().join(" and ")
}

fn describe_shadow(shadow: Option<&Variant>) -> String {
    let live_shadow = shadow.filter(|shadow| shadow.state != VariantState::Failed);
    live_shadow
        .map(|shadow| format!(", and `{}` as a shadow", shadow.spec.model))
        .unwrap_or_default()
}
