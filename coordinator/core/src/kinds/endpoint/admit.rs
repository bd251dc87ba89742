//! Checks what a user asks of an endpoint, and begins a change.

use std::collections::BTreeSet;

use api::ids::{ModelId, Name};
use api::records::{Desired, KIND_ENDPOINT, KIND_REPLICAS, ReplicasRecord};

use super::record::{Change, Edit, EndpointRecord, Rollout, Variant, VariantSpec, VariantState};
use super::rollout::{GIVEN_UP, most_replicas};
use super::{components, scaling, settings, shadow};
use crate::decision::Refusal;
use crate::kinds::model;
use crate::kinds::view::View;
use crate::records::Records;
use crate::{full_name, names};

/// SageMaker allows 10.
const VARIANTS_MAX: usize = 20;
/// The length of a name, as in SageMaker.
const NAME_CHARS_MAX: usize = 63;

pub(super) fn admit(
    record: &mut EndpointRecord,
    former: Option<&EndpointRecord>,
    view: &View<'_>,
) -> Result<(), Refusal> {
    let name = record.name.clone();
    if former.is_some_and(|former| former.desired != Desired::Running) {
        let text = format!("endpoint `{name}` is still stopping: try again when it is stopped");
        return Err(Refusal::Conflict(text));
    }
    let mut returns_to = None;
    let is_rollback = record.spec.edit == Some(Edit::Rollback);
    if let Some(edit) = record.spec.edit.take() {
        match former {
            Some(former) => record.spec.clone_from(&former.spec),
            None if matches!(edit, Edit::Rollback | Edit::EndShadow) => {
                return names::find(view.records(), KIND_ENDPOINT, name.as_str()).map(drop);
            }
            None => {}
        }
        returns_to = edit.make(record, view.records())?;
    }
    if record.spec.title.as_ref().is_some_and(|title| !full_name::same(title.to_lowercase(), &name))
    {
        return Err(Refusal::Invalid(format!("the title of endpoint `{name}` must be its name")));
    }
    if components::admit(record, former, view)? {
        return Ok(());
    }
    scaling::admit(&mut record.spec, view.now.0).map_err(Refusal::Invalid)?;
    let find = |model: &ModelId| model::find(view.records(), &model.to_string());
    let title = record.spec.title.as_deref().unwrap_or(name.as_str());
    let wanted = &mut record.spec.deployment;
    for variant in wanted.variants.iter_mut().chain(&mut wanted.shadow) {
        if variant.model.version.is_none() {
            variant.model = model::id(&find(&variant.model)?);
        } else if let Ok(found) = find(&variant.model) {
            // It may have a full name.
            variant.model = model::id(&found);
        }
        settings::admit(title, variant).map_err(Refusal::Invalid)?;
    }
    if former.is_none_or(|former| former.spec.deployment != record.spec.deployment) {
        let wanted = &record.spec.deployment;
        let all = Vec::from_iter(wanted.variants.iter().chain(&wanted.shadow).cloned());
        check_variants(&wanted.variants)
            .and_then(|()| check_variants(&all))
            .map_err(Refusal::Invalid)?;
        shadow::check(wanted).map_err(Refusal::Invalid)?;
        all.iter().try_for_each(|variant| find(&variant.model).map(drop))?;
        for variant in record.status.newcomers(wanted.variants.iter(), wanted.shadow.as_ref()) {
            model::check_approved(view.records(), &find(&variant.model)?)?;
        }
        // Whoever waits for a rollout must not take its end, or that of another one, for a success.
        let gives_up = former.is_some_and(|former| {
            let is_reached =
                VariantSpec::have_same_models(&former.spec.deployment.variants, &wanted.variants);
            former.status.rollout().is_some() && (is_rollback || !is_reached)
        });
        if gives_up && wanted.strategy.is_some() {
            return Err(Refusal::Conflict(format!(
                "endpoint `{name}` is trying another model: wait until that has ended, or run `cluster rollback {name}`"
            )));
        }
        begin(record, view.records(), returns_to, view.now.0);
        let (wanted, status) = (&record.spec.deployment, &mut record.status);
        if let Some(rollout) = status.rollout() {
            let both = status.variants.iter().map(|it| &it.spec).chain(&wanted.variants);
            let replicas = most_replicas(status.newest_variants());
            rollout.strategy.check(both, replicas, view).map_err(Refusal::Invalid)?;
        }
        status.strategy = wanted.strategy.clone().or(status.strategy.take());
        status.failure = gives_up.then(|| GIVEN_UP.to_owned()).or(status.failure.take());
    }
    let mut variants = record.status.newest_variants().iter();
    variants.try_for_each(|one| scaling::check(&record.spec, &one.spec)).map_err(Refusal::Invalid)
}

fn check_variants(variants: &[VariantSpec]) -> Result<(), String> {
    if !(1..=VARIANTS_MAX).contains(&variants.len()) {
        return Err(format!("found {} variants, expected 1 to {VARIANTS_MAX}", variants.len()));
    }
    let mut names = BTreeSet::new();
    for VariantSpec { name, replicas, weight, .. } in variants {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if !is_plain || !(1..=NAME_CHARS_MAX).contains(&name.len()) {
            return Err(format!(
                "`{name:.80}` is not a name of a variant: expected 1 to {NAME_CHARS_MAX} letters, digits and `-`"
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

/// Begins the change to the deployment in the specification. It takes the place of a change that is under way.
fn begin(record: &mut EndpointRecord, records: &Records, returns_to: Option<usize>, now_ms: u64) {
    let (wanted, status) = (&record.spec.deployment.variants, &record.status);
    // A new endpoint has no requests that could move.
    let strategy = record.spec.deployment.strategy.clone().filter(|_| !status.variants.is_empty());
    let mut variants: Vec<Variant> = Vec::new();
    for spec in wanted {
        let is_taken = |name: &Name| variants.iter().any(|new| new.workload == *name);
        let serving = || status.variants.iter().chain(status.newest_variants());
        let known = || serving().filter(|known| !is_taken(&known.workload));
        let same = known().find(|known| known.spec.name == spec.name);
        // A variant with a new name takes over replicas, so that its model is checked with their requests, too.
        let is_wanted = |known: &Variant| wanted.iter().any(|one| one.name == known.spec.name);
        let workload = match same.or_else(|| known().find(|known| !is_wanted(known))) {
            Some(known) if strategy.is_none() => known.workload.clone(),
            _ => free_name(record, records, is_taken),
        };
        let mut variant = Variant::new(spec.clone(), workload, VariantState::Wanted);
        scaling::begin(&mut variant, same, &record.spec);
        variants.push(variant);
    }
    let mut shadow = record.spec.deployment.shadow.clone().map(|spec| {
        // Another model gets another workload, so that their comparisons are not mixed.
        let is_same = |known: &&Variant| {
            (&known.spec.name, &known.spec.model) == (&spec.name, &spec.model)
                && known.state != VariantState::Failed
        };
        let is_taken =
            |name: &Name| *name == record.name || variants.iter().any(|new| new.workload == *name);
        let known = status.shadow.as_ref().filter(is_same).map(|known| known.workload.clone());
        Variant::new(
            spec,
            known.unwrap_or_else(|| free_name(record, records, is_taken)),
            VariantState::Wanted,
        )
    });
    let pairs = || variants.iter().zip(&status.variants);
    let is_only_weighted = status.change.is_none()
        && shadow.as_ref().map(Variant::replicas) == status.shadow.as_ref().map(Variant::replicas)
        && variants.len() == status.variants.len()
        && pairs().any(|(new, old)| new.spec.weight != old.spec.weight)
        && pairs().all(|(new, old)| {
            old.state == VariantState::Submitted && new.replicas() == old.replicas()
        });
    let status = &mut record.status;
    match is_only_weighted {
        true => {
            variants.iter_mut().chain(&mut shadow).for_each(|it| it.state = VariantState::Submitted)
        }
        false => status.failure = None,
    }
    // The autoscaler does not look at them during the change.
    status.variants.iter_mut().for_each(|variant| variant.trend.low = None);
    status.modified_ms = now_ms;
    if let Some(former) = status.change.take() {
        status.give_up(&former, now_ms);
        // It may have begun to change their workloads.
        let running = status.variants.iter_mut().filter(|it| it.state == VariantState::Submitted);
        running.filter(|_| strategy.is_some()).for_each(|it| it.state = VariantState::Wanted);
    }
    status.change = Some(Change {
        rollout: strategy.map(|strategy| Rollout::new(strategy, &variants, now_ms)),
        shadow,
        variants,
        begun_ms: Some(now_ms),
        is_checked: !is_only_weighted,
        returns_to,
    });
}

/// A name for the workload of another variant: that of the endpoint, or `NAME--2` and so on.
fn free_name(record: &EndpointRecord, records: &Records, is_taken: impl Fn(&Name) -> bool) -> Name {
    let is_own = |name: &Name| {
        let mut own = record.status.all_variants().map(|variant| &variant.workload);
        own.any(|own| own == name) || record.status.replaced.contains(name)
    };
    let is_foreign = |name: &Name| {
        let parent = |live: ReplicasRecord| live.parent.map(|parent| parent.id);
        live_replicas(records, name).is_some_and(|live| parent(live).as_ref() != Some(&record.id))
            || (*name != record.name && records.get_live(KIND_ENDPOINT, name.as_str()).is_some())
    };
    let (mut name, mut number) = (record.name.clone(), 1);
    while is_taken(&name) || is_own(&name) || is_foreign(&name) {
        number += 1;
        let (whole, tail) = (record.name.as_str(), format!("--{number}"));
        let head = &whole[..whole.len().min(NAME_CHARS_MAX - tail.len())];
        name = format!("{head}{tail}").parse().expect("a name with a short number is a name");
    }
    name
}

/// The workload with this name that has not ended.
pub(super) fn live_replicas(records: &Records, name: &Name) -> Option<ReplicasRecord> {
    let key = names::locate(records, KIND_REPLICAS, name.as_str())?;
    let (_, found) = records.read::<ReplicasRecord>(KIND_REPLICAS, &key.id).ok()??;
    (found.name == *name && !found.status.phase.is_terminal()).then_some(found)
}
