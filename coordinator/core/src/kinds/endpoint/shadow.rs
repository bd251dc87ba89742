//! Shadow variants, which receive copies of requests but whose responses never reach the caller.
//! `serve/gateway/src/shadow.rs` compares the responses.

use api::ids::Name;

use super::record::{Deployment, EndpointSpec, EndpointStatus, Role, Variant, VariantSpec};
use crate::decision::Refusal;

/// The name of a shadow variant created by `cluster deploy`.
const NAME: &str = "Shadow";
/// Maximum length of an endpoint's role history.
const ROLES_MAX: usize = 40;

impl EndpointStatus {
    /// Returns the shadow variant and the fraction of requests copied to it, from 0 to 1.
    pub fn mirrored(&self) -> Option<(&Variant, f64)> {
        let (shadow, weights) =
            (self.shadow.as_ref()?, self.variants.iter().map(|it| it.spec.weight));
        Some((shadow, (shadow.spec.weight / weights.sum::<f64>()).min(1.0)))
    }

    /// Returns the configuration that `workload` served at `time_ms`, and whether it was a shadow.
    pub fn role(&self, workload: &Name, time_ms: u64) -> (Option<&str>, bool) {
        let role = self.roles.iter().rfind(|it| it.workload == *workload && it.from_ms <= time_ms);
        role.map_or((None, false), |role| (role.config.as_deref(), role.is_shadow))
    }

    /// Appends changed roles to the history. A workload that is updated in place keeps its role
    /// until the update completes.
    pub(super) fn note_roles(&mut self, wanted: &Deployment) {
        let mut now: Vec<Role> = Vec::new();
        let present = (&self.variants, &self.shadow, &self.config);
        let next = self.change.iter().map(|it| (&it.variants, &it.shadow, &wanted.config));

        for (variants, shadow, config) in [present].into_iter().chain(next) {
            let all =
                variants.iter().map(|it| (it, false)).chain(shadow.iter().map(|it| (it, true)));
            for (Variant { workload, .. }, is_shadow) in all {
                if now.iter().all(|role| role.workload != *workload) {
                    let (workload, config) = (workload.clone(), config.clone());
                    now.push(Role { workload, from_ms: self.modified_ms, config, is_shadow });
                }
            }
        }

        now.retain(|it| self.role(&it.workload, u64::MAX) != (it.config.as_deref(), it.is_shadow));
        self.roles.extend(now);
        self.roles.drain(..self.roles.len().saturating_sub(ROLES_MAX));
    }
}

/// Checks that a shadow can be added or removed now. Doing so during a rollout would complete that
/// rollout without its guards.
pub(super) fn check_settled(name: &Name, status: &EndpointStatus) -> Result<(), Refusal> {
    let why = match status.change {
        _ if status.variants.is_empty() => "serves no model yet: deploy one first",
        Some(_) => "is being changed: wait until that has ended, or roll it back",
        None => return Ok(()),
    };
    Err(Refusal::Conflict(format!("a shadow needs an endpoint that runs, and `{name}` {why}")))
}

/// Turns the newly deployed first variant into the shadow, and restores the previous first variant
/// and scaling.
pub(super) fn split_off(
    spec: &mut EndpointSpec,
    before: &EndpointSpec,
    status: &EndpointStatus,
    percent: u32,
    has_replicas: bool,
) -> Result<(), Refusal> {
    if !(1..=100).contains(&percent) {
        return Err(Refusal::Invalid(format!(
            "a shadow cannot get {percent} % of the requests: expected 1 to 100"
        )));
    }
    if spec.scaling.iter().any(|(name, scaling)| before.scaling.get(name) != Some(scaling)) {
        return Err(Refusal::Invalid(
            "a shadow is not scaled automatically: give it one number of replicas".into(),
        ));
    }

    spec.scaling.clone_from(&before.scaling);
    let (next, share) = (&mut spec.deployment, f64::from(percent) / 100.0);
    let mut shadow = std::mem::replace(&mut next.variants[0], status.variants[0].spec.clone());
    shadow.name = status.shadow.as_ref().map_or(NAME, |known| &known.spec.name).to_owned();
    shadow.weight = share * next.variants.iter().map(|variant| variant.weight).sum::<f64>();
    if !has_replicas {
        shadow.replicas = shadow.replicas.saturating_mul(percent).div_ceil(100).max(1);
    }

    next.shadow = Some(shadow);
    Ok(())
}

/// Validates the deployment's shadow variant, if any. The error is a message for the user.
pub(super) fn check(Deployment { shadow, variants, .. }: &Deployment) -> Result<(), String> {
    let Some(VariantSpec { name, weight, .. }) = shadow else { return Ok(()) };

    let mut all = variants.iter().chain(shadow);
    if let Some((name, what)) = all.find_map(|it| Some((&it.name, it.obstacle()?))) {
        return Err(format!("variant {name} {what}, so the endpoint cannot have a shadow"));
    }

    let total: f64 = variants.iter().map(|variant| variant.weight).sum();
    if *weight > total {
        return Err(format!(
            "the shadow {name} has the weight {weight}: expected at most {total}, with which it gets all requests"
        ));
    }
    Ok(())
}
