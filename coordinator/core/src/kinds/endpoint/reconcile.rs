//! Brings an endpoint to the variants that were asked for, and keeps them running. The engine starts, checks and exchanges
//! the replicas of each variant (`leader/replicas.rs`).
//!
//! Invariants:
//! - the variants in the status are replaced only by ones that were ready, so a change that fails returns to them;
//! - a workload is stopped only when no coordinator sends requests to it any more.

use api::ids::Name;
use api::records::{Desired, KIND_MODEL, KIND_REPLICAS, Phase, ReplicasRecord};

use super::record::{
    Change, Earlier, EndpointRecord, EndpointSpec, EndpointStatus, Variant, VariantSpec,
    VariantState,
};
use super::{components, scaling};
use crate::decision::{Millis, Refusal};
use crate::kinds::kind::{Action, Plan, RecordOf};
use crate::kinds::model::{self, Approval, Model, State};
use crate::kinds::view::View;
use crate::text::clip;
use crate::transaction::RecordKey;

/// So many failures of new replicas end a change that has a time limit.
const FAILURES_MAX: u32 = 3;
/// After this time, every coordinator knows the present variants.
const KNOWN_MS: u64 = 2_000;
/// How often a refused workload is submitted again.
const INTERVAL_MS: u64 = 5_000;

/// So many rollbacks can follow each other.
const EARLIER_MAX: usize = 20;

/// One look at an endpoint.
pub(super) struct Step<'a> {
    pub(super) spec: &'a EndpointSpec,
    pub(super) view: &'a View<'a>,
    children: &'a [ReplicasRecord],
    plan: Plan,
}

pub(super) fn reconcile(record: &mut EndpointRecord, view: &View<'_>) -> Plan {
    let children: Vec<ReplicasRecord> = view.children(KIND_REPLICAS);
    let live = || children.iter().filter(|child| !child.status.phase.is_terminal());
    let has_lost_host = components::has_lost_host(record, view);
    let status = &mut record.status;
    if record.desired != Desired::Running {
        // The user who stops it gets the record as the answer, so it is not removed at once.
        let is_over = record.desired == Desired::Stopped
            && status.phase == Phase::Stopping
            && live().next().is_none();
        (status.phase, status.reason) = (Phase::Stopping, "finishing open requests".into());
        return Plan { is_over, ..Plan::default() };
    }
    if has_lost_host {
        // The leader only stops the children of what a user has stopped.
        let running = live().filter(|child| child.status.phase != Phase::Stopping);
        let stop =
            |it: &ReplicasRecord| Action::Stop(RecordKey::new(KIND_REPLICAS, it.id.as_str()));
        let is_over = status.phase == Phase::Stopping && live().next().is_none();
        (status.phase, status.reason) = (Phase::Stopping, "its endpoint is stopping".into());
        (status.variants, status.change, status.shadow) = (Vec::new(), None, None);
        return Plan { actions: running.map(stop).collect(), is_over, ..Plan::default() };
    }
    let mut step = Step { spec: &record.spec, view, children: &children, plan: Plan::default() };
    if let Some(mut change) = status.change.take() {
        match step.check_approval(status, &change).and_then(|()| step.change(status, &mut change)) {
            Ok(Some(reason)) => {
                status.phase =
                    if status.variants.is_empty() { Phase::Starting } else { Phase::Running };
                (status.change, status.reason) = (Some(change), reason);
            }
            Ok(None) => step.switch(status, change),
            Err(failure) => {
                step.plan.actions.clear();
                status.give_up(&change, view.now.0);
                let shadow = status.shadow.iter_mut().filter(|it| it.state != VariantState::Failed);
                shadow.for_each(|former| former.state = VariantState::Wanted);
                status.variants.iter_mut().for_each(|former| former.state = VariantState::Wanted);
                (status.failure, status.modified_ms) = (Some(clip(&failure)), view.now.0);
            }
        }
    }
    if status.change.is_none() {
        step.serve(status);
    }
    scaling::wake(&record.spec, view, status, &mut step.plan);
    status.note_roles(&record.spec.deployment);
    if let Some(switched) = status.switched_ms {
        // Coordinators may have missed the commit until this leader was elected.
        let known = Millis(switched).max(view.since).plus(KNOWN_MS);
        match view.now < known {
            true => step.wake(known),
            false => (status.switched_ms, status.replaced) = (None, Vec::new()),
        }
    }
    for child in live().filter(|child| child.status.phase != Phase::Stopping) {
        let mut needed = status.all_variants().map(|one| &one.workload).chain(&status.replaced);
        if !needed.any(|name| *name == child.name) {
            step.plan.actions.push(Action::Stop(RecordKey::new(KIND_REPLICAS, child.id.as_str())));
        }
    }
    step.plan
}

impl<'a> Step<'a> {
    pub(super) fn wake(&mut self, time: Millis) {
        self.plan.wake = Some(self.plan.wake.map_or(time, |other| other.min(time)));
    }

    /// The newest workload with this name. One that has ended may be gone.
    pub(super) fn child(&self, name: &Name) -> Option<&'a ReplicasRecord> {
        let named = self.children.iter().filter(|child| child.name == *name);
        named.max_by_key(|child| (!child.status.phase.is_terminal(), child.status.submitted_ms))
    }

    /// The workload of a variant that was submitted, or why it has ended.
    fn running(&self, variant: &Variant) -> Result<&'a ReplicasRecord, String> {
        match self.child(&variant.workload) {
            Some(child) if child.status.phase.is_terminal() => Err(child.status.reason.clone()),
            Some(child) => Ok(child),
            None => {
                Err(format!("its replicas have ended: see `cluster logs {}`", variant.workload))
            }
        }
    }

    pub(super) fn submit(&mut self, variant: &mut Variant) {
        // A workload that is stopping cannot be changed, and still has the name.
        let child = self.child(&variant.workload);
        if child.is_none_or(|child| child.status.phase != Phase::Stopping) {
            self.plan.actions.push(Action::Submit(variant.replicas().into()));
            variant.state = VariantState::Submitted;
        }
    }

    fn model(&self, variant: &VariantSpec) -> Option<RecordOf<Model>> {
        self.view.get(KIND_MODEL, &variant.model.to_string())
    }

    /// A change fails if a new model loses its approval before it gets requests.
    fn check_approval(&self, status: &EndpointStatus, change: &Change) -> Result<(), String> {
        let shadow = change.shadow.as_ref().map(|it| &it.spec);
        let new = status.newcomers(change.variants.iter().map(|it| &it.spec), shadow);
        // With faults of its own: the change does not wait for the archive.
        let check = |model| match model::check_approved(&self.view.records().clone(), &model) {
            Err(Refusal::Invalid(why)) => Err(why),
            _ => Ok(()),
        };
        new.into_iter().filter_map(|it| self.model(it)).try_for_each(check)
    }

    /// One step of a change. Returns what it waits for, or nothing if it is complete, or why it has failed.
    fn change(
        &mut self,
        status: &mut EndpointStatus,
        change: &mut Change,
    ) -> Result<Option<String>, String> {
        self.view.refusal.clone().map_or(Ok(()), Err)?;
        let begun = Millis(*change.begun_ms.get_or_insert(self.view.now.0));
        let Some(mut rollout) = change.rollout.take() else {
            let limit = self.spec.deployment.limit_seconds.map(|seconds| (begun, seconds));
            return self.advance(change, limit, false);
        };
        let outcome = self.roll(&mut status.variants, change, &mut rollout);
        change.rollout = Some(rollout);
        outcome
    }

    /// Starts the replicas of a change, with the same result. `limit`: from when they have how many seconds. `needs_all`: also
    /// those that the autoscaler has asked for.
    pub(super) fn advance(
        &mut self,
        change: &mut Change,
        limit: Option<(Millis, u64)>,
        needs_all: bool,
    ) -> Result<Option<String>, String> {
        let begun = Millis(change.begun_ms.unwrap_or_default());
        let mut all: Vec<&mut Variant> =
            change.variants.iter_mut().chain(&mut change.shadow).collect();
        let mut importing = None;
        for variant in all.iter().filter(|one| one.state == VariantState::Wanted) {
            importing = importing.or(self.import(variant)?);
        }
        let mut obstacle = importing.clone();
        for variant in all.iter_mut().filter(|_| importing.is_none()) {
            if variant.state == VariantState::Wanted {
                self.submit(variant);
                obstacle = Some("its replicas have not started".to_owned());
            } else if change.is_checked {
                obstacle = obstacle.or(self.check(variant, begun, limit.is_some(), needs_all)?);
            }
        }
        let Some(obstacle) = obstacle else { return Ok(None) };
        if let Some((since, seconds)) = limit {
            let deadline = since.plus(seconds.saturating_mul(1000));
            if self.view.now >= deadline {
                return Err(format!("not ready after {} minutes: {obstacle}", seconds / 60));
            }
            self.wake(deadline);
        }
        let shadow = shadow(change.shadow.as_ref());
        Ok(importing.or_else(|| Some(format!("starting {}{shadow}", models(&change.variants)))))
    }

    /// Returns a text while the model of a variant is being imported.
    fn import(&self, variant: &Variant) -> Result<Option<String>, String> {
        let model = &variant.spec.model;
        match self.model(&variant.spec).as_ref().map(model::state) {
            Some(State::Failed(reason)) => Err(format!("model `{model}` has no files: {reason}")),
            Some(State::Importing) => Ok(Some(format!("waiting for the import of `{model}`"))),
            // Submitting a missing one is refused.
            Some(State::Ready(_)) | None => Ok(None),
        }
    }

    /// Why a new variant is not ready, if it is not.
    fn check(
        &self,
        variant: &Variant,
        begun: Millis,
        is_limited: bool,
        needs_all: bool,
    ) -> Result<Option<String>, String> {
        let ReplicasRecord { spec, status, .. } = self.running(variant)?;
        if let Some(last) = &status.first_cause
            && status.failures > 0
            && last.time_ms >= begun.0
            && (!last.cause.is_retryable() || (is_limited && status.failures >= FAILURES_MAX))
        {
            return Err(last.cause.to_string());
        }
        // The autoscaler may have asked for more replicas than there are slots.
        let needs_all = needs_all
            || is_limited
                && !self.spec.scaling.contains_key(&variant.spec.name)
                && variant.spec.serving.serverless.is_none();
        let (placed, wanted) = (status.gang.len(), spec.replicas() as usize);
        let is_ready = (if needs_all { wanted } else { 1 }..=wanted).contains(&placed)
            && status.gang.iter().all(|place| spec.is_for(place))
            && status.ready_replicas().count() == placed;
        Ok((!is_ready).then(|| status.reason.clone()))
    }

    /// Sends the requests to the variants of a change that is complete.
    fn switch(&self, status: &mut EndpointStatus, change: Change) {
        let former = std::mem::replace(&mut status.variants, change.variants);
        let specs = |all: &[Variant]| all.iter().map(|one| one.spec.clone()).collect::<Vec<_>>();
        let variants = specs(&former);
        if let Some(place) = change.returns_to {
            status.earlier.truncate(place);
        } else if !(former.is_empty()
            || VariantSpec::have_same_models(&variants, &specs(&status.variants)))
        {
            let (config, until_ms) = (status.config.clone(), self.view.now.0);
            status.earlier.push(Earlier { variants, config, until_ms });
            status.earlier.drain(..status.earlier.len().saturating_sub(EARLIER_MAX));
        }
        let workload = |shadow: &Option<Variant>| shadow.as_ref().map(|it| it.workload.clone());
        if workload(&change.shadow) != workload(&status.shadow)
            || !VariantSpec::have_same_models(&specs(&former), &specs(&status.variants))
        {
            status.compared_ms = change.shadow.as_ref().map(|_| self.view.now.0);
        }
        status.shadow = change.shadow;
        let is_same =
            former.iter().map(Variant::route).eq(status.variants.iter().map(Variant::route));
        if !former.is_empty() && !is_same {
            status.switched_ms = Some(self.view.now.0);
            status.replaced.extend(former.into_iter().map(|variant| variant.workload));
        }
        status.config.clone_from(&self.spec.deployment.config);
        status.modified_ms = self.view.now.0;
    }

    /// Keeps the present variants running, and scales them.
    fn serve(&mut self, status: &mut EndpointStatus) {
        for variant in &mut status.variants {
            if variant.state == VariantState::Submitted {
                match self.running(variant) {
                    Ok(child) => {
                        scaling::scale(self.spec, self.view, variant, child, &mut self.plan)
                    }
                    Err(failure) => {
                        (variant.state, status.failure) = (VariantState::Failed, Some(failure));
                    }
                }
            }
            if variant.state == VariantState::Wanted {
                match self.view.refusal {
                    Some(_) => self.wake(self.view.now.plus(INTERVAL_MS)),
                    None => self.submit(variant),
                }
            }
        }
        if let Some(shadow) = status.shadow.as_mut().filter(|it| it.state != VariantState::Failed) {
            if shadow.state == VariantState::Wanted {
                match self.view.refusal {
                    Some(_) => self.wake(self.view.now.plus(INTERVAL_MS)),
                    None => self.submit(shadow),
                }
            } else if let Err(why) = self.running(shadow) {
                shadow.state = VariantState::Failed;
                status.failure = Some(format!("the shadow has ended: {why}"));
            }
        }
        let problem = self.view.refusal.as_ref().or(status.failure.as_ref());
        if status.variants.iter().all(|variant| variant.state == VariantState::Failed) {
            status.reason = status.failure.clone().unwrap_or_default();
            (status.phase, status.variants, status.shadow) = (Phase::Failed, Vec::new(), None);
        } else {
            let problem =
                problem.map(|text| format!(" after a failure: {text}")).unwrap_or_default();
            let running = status.variants.iter().filter(|it| it.state == VariantState::Submitted);
            let mut served = running.filter_map(|variant| self.model(&variant.spec));
            let rejected = served.find(|model| model::approval(model) == Approval::Rejected);
            let rejected =
                rejected.map(|it| format!("; `{}` was rejected", it.id)).unwrap_or_default();
            let (models, shadow) = (models(&status.variants), shadow(status.shadow.as_ref()));
            status.reason = format!("serving {models}{shadow}{problem}{rejected}");
            status.phase = Phase::Running;
        }
    }
}

/// "`digits:1` with 2 replicas and `digits:2` with 1 replica".
fn models(variants: &[Variant]) -> String {
    let each = variants.iter().map(|Variant { spec, .. }| {
        format!("`{}` with {}", spec.model, crate::text::count(spec.replicas as usize, "replica"))
    });
    each.collect::<Vec<_>>().join(" and ")
}

fn shadow(shadow: Option<&Variant>) -> String {
    let running = shadow.filter(|shadow| shadow.state != VariantState::Failed);
    running.map(|shadow| format!(", and `{}` as a shadow", shadow.spec.model)).unwrap_or_default()
}
