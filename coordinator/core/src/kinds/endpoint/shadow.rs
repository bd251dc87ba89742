//! Shadow variants, which receive copies of requests but whose responses never reach the caller.
//! `serve/gateway/src/shadow.rs` compares the responses.

use api::ids::Name;

use super::record::{Deployment, EndpointSpec, EndpointStatus, Variant, VariantSpec, WorkloadRole};
use crate::decision::Rejection;

/// The name of a shadow variant created by `cluster deploy`.
const DEFAULT_SHADOW_NAME: &str = "Shadow";
/// How many changes of a variant's role (production or shadow) an endpoint remembers.
const MAX_ROLE_HISTORY: usize = 40;

impl EndpointStatus {
    /// Returns the shadow variant and the fraction of requests copied to it, from 0 to 1.
    pub fn shadow_share(&self) -> Option<(&Variant, f64)> {
        let shadow = self.shadow.as_ref()?;
        let weights = self.variants.iter().map(|it| it.spec.weight);
        Some((shadow, (shadow.spec.weight / weights.sum::<f64>()).min(1.0)))
    }

    /// Returns a variant's endpoint configuration at `time_ms`, and whether it was a shadow.
    /// `workload` is the id of the variant's replicas.
    pub fn role_at(&self, workload: &Name, time_ms: u64) -> (Option<&str>, bool) {
        let role = self.roles.iter().rfind(|it| it.workload == *workload && it.from_ms <= time_ms);
        role.map_or((None, false), |role| (role.config.as_deref(), role.is_shadow))
    }

    /// Appends changed roles to the history. A role is the configuration that a workload serves,
    /// and whether it is a shadow. A workload that is updated in place keeps its role until the
    /// update completes.
    pub(super) fn record_roles(&mut self, deployment: &Deployment) {
        let mut new_roles: Vec<WorkloadRole> = Vec::new();
        let current = (&self.variants, &self.shadow, &self.config);
        let next = self.change.iter().map(|it| (&it.variants, &it.shadow, &deployment.config));

        for (variants, shadow, config) in [current].into_iter().chain(next) {
            let all_variants =
                variants.iter().map(|it| (it, false)).chain(shadow.iter().map(|it| (it, true)));
            for (Variant { workload, .. }, is_shadow) in all_variants {
                if new_roles.iter().all(|role| role.workload != *workload) {
                    let workload = workload.clone();
                    let config = config.clone();
                    new_roles.push(WorkloadRole {
                        workload,
                        from_ms: self.modified_ms,
                        config,
                        is_shadow,
                    });
                }
            }
        }

        // Skip roles that equal the workload's latest recorded role.
        new_roles.retain(|it| {
            self.role_at(&it.workload, u64::MAX) != (it.config.as_deref(), it.is_shadow)
        });
        self.roles.extend(new_roles);
        self.roles.drain(..self.roles.len().saturating_sub(MAX_ROLE_HISTORY));
    }
}

/// Checks that a shadow can be added or removed now. Doing so during a rollout would complete that
/// rollout without its safety checks.
pub(super) fn check_no_change_in_progress(
    name: &Name,
    status: &EndpointStatus,
) -> Result<(), Rejection> {
    let reason = match status.change {
        _ if status.variants.is_empty() => "serves no model yet: deploy one first",
        Some(_) => "is being updated: wait for the update to finish, or roll it back",
        None => return Ok(()),
    };
    Err(Rejection::Conflict(format!("a shadow needs a running endpoint, and `{name}` {reason}")))
}

/// Turns the newly deployed first variant into the shadow, and restores the previous first variant
/// and scaling.
pub(super) fn convert_to_shadow(
    spec: &mut EndpointSpec,
    previous_spec: &EndpointSpec,
    status: &EndpointStatus,
    percent: u32,
    has_explicit_replicas: bool,
) -> Result<(), Rejection> {
    if !(1..=100).contains(&percent) {
        return Err(Rejection::Invalid(format!(
            "a shadow cannot get {percent} % of the requests: expected 1 to 100"
        )));
    }
    if spec.scaling.iter().any(|(name, scaling)| previous_spec.scaling.get(name) != Some(scaling)) {
        return Err(Rejection::Invalid(
            "a shadow cannot be autoscaled: set a fixed number of replicas".into(),
        ));
    }

    spec.scaling.clone_from(&previous_spec.scaling);
    let deployment = &mut spec.deployment;
    let share = f64::from(percent) / 100.0;
    let mut shadow =
        std::mem::replace(&mut deployment.variants[0], status.variants[0].spec.clone());
    shadow.name = status
        .shadow
        .as_ref()
        .map_or(DEFAULT_SHADOW_NAME, |existing| &existing.spec.name)
        .to_owned();
    shadow.weight = share * deployment.variants.iter().map(|variant| variant.weight).sum::<f64>();
    if !has_explicit_replicas {
        shadow.replicas = shadow.replicas.saturating_mul(percent).div_ceil(100).max(1);
    }

    deployment.shadow = Some(shadow);
    Ok(())
}

/// Validates the deployment's shadow variant, if any. The error is a message for the user.
pub(super) fn validate(Deployment { shadow, variants, .. }: &Deployment) -> Result<(), String> {
    let Some(VariantSpec { name, weight, .. }) = shadow else { return Ok(()) };

    let mut all_variants = variants.iter().chain(shadow);
    if let Some((name, reason)) =
        all_variants.find_map(|it| Some((&it.name, it.side_by_side_blocker()?)))
    {
        return Err(format!("variant {name} {reason}, so the endpoint cannot have a shadow"));
    }

    let total: f64 = variants.iter().map(|variant| variant.weight).sum();
    if *weight > total {
        return Err(format!(
            "the shadow {name} has the weight {weight}: expected at most {total}, which mirrors all requests"
        ));
    }
    Ok(())
}
