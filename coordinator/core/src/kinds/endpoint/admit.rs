//! Validates a request to create or update an endpoint, and starts the resulting deployment change.
//!
//! A *variant* is a model with its replicas and share of the traffic. A *shadow* variant gets
//! copies of requests for comparison. A *rollout* shifts traffic to new variants gradually.

use std::collections::BTreeSet;

use api::ids::{ModelId, Name};
use api::records::{DesiredState, KIND_ENDPOINT, KIND_REPLICAS, ReplicasRecord};

use super::record::{
    DeploymentChange, EndpointEdit, EndpointRecord, Rollout, Variant, VariantSpec, VariantState,
};
use super::rollout::{ROLLOUT_ABANDONED, max_variant_replicas};
use super::{components, scaling, settings, shadow, warnings};
use crate::decision::Rejection;
use crate::kinds::model;
use crate::kinds::view::ReconcileView;
use crate::records::Records;
use crate::{full_name, names};

/// Maximum number of variants per endpoint. SageMaker allows 10.
const MAX_VARIANTS: usize = 20;
/// Maximum length of a name, as in SageMaker.
const MAX_NAME_CHARS: usize = 63;

pub(super) fn admit(
    record: &mut EndpointRecord,
    previous: Option<&EndpointRecord>,
    view: &ReconcileView<'_>,
) -> Result<(), Rejection> {
    let name = record.name.clone();
    if previous.is_some_and(|previous| previous.desired_state != DesiredState::Running) {
        let message = format!("endpoint `{name}` is still stopping: try again when it is stopped");
        return Err(Rejection::Conflict(message));
    }

    let mut rollback_index = None;
    let is_rollback = record.spec.edit == Some(EndpointEdit::Rollback);
    // A rollback returns to a model that was allowed before.
    let allows_failed_check = std::mem::take(&mut record.spec.allow_failed_check) || is_rollback;
    if let Some(edit) = record.spec.edit.take() {
        match previous {
            Some(previous) => record.spec.clone_from(&previous.spec),
            None if matches!(edit, EndpointEdit::Rollback | EndpointEdit::EndShadow) => {
                // These edits need an existing endpoint. The lookup produces the "not found" error.
                return names::find_record(view.records(), KIND_ENDPOINT, name.as_str()).map(drop);
            }
            None => {}
        }
        rollback_index = edit.apply(record, view.records())?;
    }

    if record
        .spec
        .title
        .as_ref()
        .is_some_and(|title| !full_name::is_same_name(title.to_lowercase(), &name))
    {
        return Err(Rejection::Invalid(format!("the title of endpoint `{name}` must be its name")));
    }
    // `true` means that the endpoint only hosts inference components, so nothing is deployed.
    if components::admit(record, previous, view)? {
        return Ok(());
    }
    scaling::admit(&mut record.spec, view.now.0).map_err(Rejection::Invalid)?;

    let find_model = |model: &ModelId| model::find(view.records(), &model.to_string());
    let title = record.spec.title.as_deref().unwrap_or(name.as_str());
    let deployment = &mut record.spec.deployment;
    for variant in deployment.variants.iter_mut().chain(&mut deployment.shadow) {
        if variant.model.version.is_none() {
            variant.model = model::id(&find_model(&variant.model)?);
        } else if let Ok(model_record) = find_model(&variant.model) {
            // The model's id may have a project suffix that the user omitted.
            variant.model = model::id(&model_record);
        }
        settings::admit(title, variant).map_err(Rejection::Invalid)?;
    }

    if previous.is_none_or(|previous| previous.spec.deployment != record.spec.deployment) {
        let deployment = &record.spec.deployment;
        let all_variants =
            Vec::from_iter(deployment.variants.iter().chain(&deployment.shadow).cloned());
        check_variants(&deployment.variants)
            .and_then(|()| check_variants(&all_variants))
            .map_err(Rejection::Invalid)?;
        shadow::validate(deployment).map_err(Rejection::Invalid)?;

        all_variants.iter().try_for_each(|variant| find_model(&variant.model).map(drop))?;
        for variant in record
            .status
            .variants_needing_approval(deployment.variants.iter(), deployment.shadow.as_ref())
        {
            model::check_approved(view.records(), &find_model(&variant.model)?)?;
        }
        if !allows_failed_check {
            warnings::refuse_failed_models(record, view)?;
        }

        // If this request abandons a rollout, that is recorded as a failure below, and starting
        // another rollout is rejected. A client waiting for the first rollout could otherwise
        // conclude that it succeeded.
        let abandons_rollout = previous.is_some_and(|previous| {
            let has_same_models = VariantSpec::have_same_models(
                &previous.spec.deployment.variants,
                &deployment.variants,
            );
            previous.status.rollout().is_some() && (is_rollback || !has_same_models)
        });
        if abandons_rollout && deployment.strategy.is_some() {
            return Err(Rejection::Conflict(format!(
                "endpoint `{name}` is trying another model: wait for that to finish, or run `cluster rollback {name}`"
            )));
        }

        start_change(record, view.records(), rollback_index, view.now.0);
        let deployment = &record.spec.deployment;
        let status = &mut record.status;
        if let Some(rollout) = status.rollout() {
            let old_and_new_variants =
                status.variants.iter().map(|it| &it.spec).chain(&deployment.variants);
            let replicas = max_variant_replicas(status.newest_variants());
            rollout
                .strategy
                .validate(old_and_new_variants, replicas, view)
                .map_err(Rejection::Invalid)?;
        }

        status.strategy = deployment.strategy.clone().or(status.strategy.take());
        status.failure =
            abandons_rollout.then(|| ROLLOUT_ABANDONED.to_owned()).or(status.failure.take());
    }

    let mut variants = record.status.newest_variants().iter();
    variants
        .try_for_each(|variant| scaling::validate_variant(&record.spec, &variant.spec))
        .map_err(Rejection::Invalid)
}

fn check_variants(variants: &[VariantSpec]) -> Result<(), String> {
    if !(1..=MAX_VARIANTS).contains(&variants.len()) {
        return Err(format!("found {} variants, expected 1 to {MAX_VARIANTS}", variants.len()));
    }

    let mut names = BTreeSet::new();
    for VariantSpec { name, replicas, weight, .. } in variants {
        let has_valid_chars = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if !has_valid_chars || !(1..=MAX_NAME_CHARS).contains(&name.len()) {
            return Err(format!(
                "`{name:.80}` is not a valid variant name: expected 1 to {MAX_NAME_CHARS} letters, digits and `-`"
            ));
        }
        if !names.insert(name) {
            return Err(format!("two variants have the name {name}"));
        }
        if *replicas == 0 {
            return Err(format!("variant {name} has 0 replicas: expected at least 1"));
        }
        if !(0.0..=f64::from(f32::MAX)).contains(weight) {
            return Err(format!("variant {name} has the weight {weight:?}: expected 0 to 3e38"));
        }
    }

    match variants.iter().any(|variant| variant.weight > 0.0) {
        true => Ok(()),
        false => Err("at least one variant must have a weight above 0".into()),
    }
}

/// Starts the change to the deployment in the spec, replacing any change in progress.
fn start_change(
    record: &mut EndpointRecord,
    records: &Records,
    rollback_index: Option<usize>,
    now_ms: u64,
) {
    let desired_variants = &record.spec.deployment.variants;
    let status = &record.status;
    // A new endpoint has no traffic to shift gradually.
    let strategy = record.spec.deployment.strategy.clone().filter(|_| !status.variants.is_empty());

    let mut variants: Vec<Variant> = Vec::new();
    for spec in desired_variants {
        let is_taken = |name: &Name| variants.iter().any(|new| new.workload == *name);
        let existing_variants = || status.variants.iter().chain(status.newest_variants());
        let unclaimed = || existing_variants().filter(|variant| !is_taken(&variant.workload));
        let same_name = unclaimed().find(|existing| existing.spec.name == spec.name);

        // A variant with a new name takes over the replicas of a removed variant, so that its model
        // is also tested with the requests that those replicas received.
        let is_desired = |existing: &Variant| {
            desired_variants.iter().any(|variant| variant.name == existing.spec.name)
        };
        let workload =
            match same_name.or_else(|| unclaimed().find(|existing| !is_desired(existing))) {
                Some(existing) if strategy.is_none() => existing.workload.clone(),
                _ => unused_workload_name(record, records, is_taken),
            };

        let mut variant = Variant::new(spec.clone(), workload, VariantState::Pending);
        scaling::prepare_variant(&mut variant, same_name, &record.spec);
        variants.push(variant);
    }

    let mut shadow = record.spec.deployment.shadow.clone().map(|spec| {
        // A different model gets a new workload, so that the two models' comparison results are not
        // mixed.
        let is_same = |existing: &&Variant| {
            (&existing.spec.name, &existing.spec.model) == (&spec.name, &spec.model)
                && existing.state != VariantState::Failed
        };
        let is_taken =
            |name: &Name| *name == record.name || variants.iter().any(|new| new.workload == *name);
        let existing_workload =
            status.shadow.as_ref().filter(is_same).map(|variant| variant.workload.clone());
        Variant::new(
            spec,
            existing_workload.unwrap_or_else(|| unused_workload_name(record, records, is_taken)),
            VariantState::Pending,
        )
    });

    let pairs = || variants.iter().zip(&status.variants);
    let only_weights_changed = status.change.is_none()
        && shadow.as_ref().map(Variant::replicas_spec)
            == status.shadow.as_ref().map(Variant::replicas_spec)
        && variants.len() == status.variants.len()
        && pairs().any(|(new, old)| new.spec.weight != old.spec.weight)
        && pairs().all(|(new, old)| {
            old.state == VariantState::Submitted && new.replicas_spec() == old.replicas_spec()
        });

    let status = &mut record.status;
    match only_weights_changed {
        true => {
            variants.iter_mut().chain(&mut shadow).for_each(|it| it.state = VariantState::Submitted)
        }
        false => status.failure = None,
    }

    // The autoscaler ignores the variants during the change, so reset their low-load tracking.
    status.variants.iter_mut().for_each(|variant| variant.scaling_state.low_load = None);
    status.modified_ms = now_ms;
    if let Some(superseded_change) = status.change.take() {
        status.abandon_change(&superseded_change, now_ms);
        // The superseded change may already have modified the running variants' workloads. Before a
        // rollout, mark them pending so that they are submitted again.
        let running = status.variants.iter_mut().filter(|it| it.state == VariantState::Submitted);
        running.filter(|_| strategy.is_some()).for_each(|it| it.state = VariantState::Pending);
    }

    status.change = Some(DeploymentChange {
        rollout: strategy.map(|strategy| Rollout::new(strategy, &variants, now_ms)),
        shadow,
        variants,
        started_ms: Some(now_ms),
        waits_for_replicas: !only_weights_changed,
        rollback_index,
    });
}

/// Returns an unused workload name for a new variant: the endpoint's name, or `NAME--2` and so on.
fn unused_workload_name(
    record: &EndpointRecord,
    records: &Records,
    is_taken: impl Fn(&Name) -> bool,
) -> Name {
    let is_used_by_endpoint = |name: &Name| {
        let mut workloads = record.status.all_variants().map(|variant| &variant.workload);
        workloads.any(|workload| workload == name)
            || record.status.replaced_workloads.contains(name)
    };
    let is_used_elsewhere = |name: &Name| {
        let parent = |replicas: ReplicasRecord| replicas.parent.map(|parent| parent.id);
        live_replicas(records, name)
            .is_some_and(|replicas| parent(replicas).as_ref() != Some(&record.id))
            || (*name != record.name && records.get_live(KIND_ENDPOINT, name.as_str()).is_some())
    };

    let mut name = record.name.clone();
    let mut number = 1;
    while is_taken(&name) || is_used_by_endpoint(&name) || is_used_elsewhere(&name) {
        number += 1;
        let endpoint_name = record.name.as_str();
        let suffix = format!("--{number}");
        let prefix = &endpoint_name[..endpoint_name.len().min(MAX_NAME_CHARS - suffix.len())];
        name = format!("{prefix}{suffix}").parse().expect("a name with a short number is a name");
    }
    name
}

/// Returns the replicas workload with this name, unless it has ended.
pub(super) fn live_replicas(records: &Records, name: &Name) -> Option<ReplicasRecord> {
    let key = names::locate_record(records, KIND_REPLICAS, name.as_str())?;
    let (_, workload) = records.read::<ReplicasRecord>(KIND_REPLICAS, &key.id).ok()??;
    (workload.name == *name && !workload.status.phase.is_terminal()).then_some(workload)
}
