//! Validates the autoscaling settings of an endpoint's variants.

use std::collections::BTreeSet;

use api::spec::serving::ServerlessConfig;
use api::units::{ByteSize, TimeSpan};

use super::super::record::{EndpointSpec, Variant, VariantSpec};
use super::{ReplicaCount, ScalingConfig, TargetPolicy, TrackedMetric};

/// The limit for each of these lists: a variant's target policies, its step policies, its scheduled
/// actions, and the steps of one policy.
const MAX_RULES: usize = 50;
const MAX_NAME_CHARS: usize = 256;
const MAX_CONCURRENCY: u32 = 10_000;
/// No replica can start with less.
const MIN_MEMORY: ByteSize = ByteSize(32 << 20);
/// Gateways report their requests once a second, so a shorter idle time cannot be measured.
const MIN_IDLE_TIMEOUT: TimeSpan = TimeSpan::seconds(1);

/// Validates the scaling rules, and fills in their timestamps.
pub(in super::super) fn admit(spec: &mut EndpointSpec, now_ms: u64) -> Result<(), String> {
    let mut limits = std::mem::take(&mut spec.deployment.limits);
    for variant in &mut spec.deployment.variants {
        if let Some((min, max)) = limits.remove(&variant.name) {
            let scaling = spec.scaling.entry(variant.name.clone()).or_default();
            scaling.set_limits(min, max);
            scaling.ensure_default_policy(&variant.serving);
        }
        // Even a variant that can scale to zero starts with a replica, to check that the model
        // works.
        if variant.serving.serverless.is_some() || spec.scaling.contains_key(&variant.name) {
            variant.replicas = variant.replicas.max(1);
        }
    }

    for (name, scaling) in &mut spec.scaling {
        validate_and_timestamp_rules(scaling, now_ms)
            .map_err(|error| format!("variant {name}: {error}"))?;
    }
    Ok(())
}

fn validate_and_timestamp_rules(scaling: &mut ScalingConfig, now_ms: u64) -> Result<(), String> {
    let ScalingConfig { policies, steps, schedule, created_ms, limits_set_ms, .. } = scaling;
    let step_counts = steps.iter().map(|policy| policy.steps.len());
    let largest_count =
        step_counts.chain([policies.len(), steps.len(), schedule.len()]).max().unwrap_or(0);
    if largest_count > MAX_RULES {
        return Err(format!(
            "found {largest_count} policies, steps or actions, expected at most {MAX_RULES}"
        ));
    }

    check_names(policies.iter().map(|it| &it.name).chain(steps.iter().map(|it| &it.name)))?;
    check_names(schedule.iter().map(|it| &it.name))?;

    for policy in policies {
        if policy.target <= 0.0 {
            return Err(format!("the target is {}: it must be above 0", policy.target));
        }
        if let TrackedMetric::Custom(custom) = &policy.metric {
            custom.metric.validate()?;
        }
        policy.created_ms.get_or_insert(now_ms);
    }

    for policy in steps {
        policy.validate()?;
        policy.created_ms.get_or_insert(now_ms);
    }
    for action in schedule {
        action.validate(action.created_ms.is_none(), now_ms)?;
        action.created_ms.get_or_insert(now_ms);
    }

    created_ms.get_or_insert(now_ms);
    limits_set_ms.get_or_insert(now_ms);
    Ok(())
}

fn check_names<'a>(names: impl Iterator<Item = &'a String>) -> Result<(), String> {
    let mut seen_names = BTreeSet::new();
    for name in names {
        if !(1..=MAX_NAME_CHARS).contains(&name.chars().count()) || name.contains(char::is_control)
        {
            let name = crate::text::quoted(name);
            return Err(format!(
                "{name} is not a valid rule name: expected 1 to {MAX_NAME_CHARS} characters"
            ));
        }
        if !seen_names.insert(name) {
            return Err(format!("two rules have the name `{name}`"));
        }
    }
    Ok(())
}

/// Checks that a variant's settings are valid for every replica count that it may reach.
pub(in super::super) fn validate_variant(
    spec: &EndpointSpec,
    variant: &VariantSpec,
) -> Result<(), String> {
    let name = &variant.name;
    let scaling = spec.scaling.get(&variant.name);
    let serving = &variant.serving;
    let mut max_replicas = variant.replicas;

    if let Some(scaling @ ScalingConfig { min, max, .. }) = scaling {
        if min > max {
            return Err(format!(
                "variant {name} cannot have {min} to {max} replicas: the minimum must be at most the maximum"
            ));
        }
        let scheduled_maximums =
            scaling.schedule.iter().filter_map(|action| action.max.or(action.min));
        max_replicas = scheduled_maximums.fold(*max, u32::max);
        let tracks_utilization =
            |policy: &TargetPolicy| policy.metric == TrackedMetric::Utilization;
        if serving.serverless.is_none() && scaling.policies.iter().any(tracks_utilization) {
            return Err(format!(
                "variant {name} is not serverless, so it has no utilization: track another metric"
            ));
        }
    }

    if let Some(serverless) = &serving.serverless {
        if serving.asynchronous.is_some() {
            return Err(format!(
                "variant {name} cannot be both serverless and asynchronous: use --replicas 0..4 for a queue without idle replicas"
            ));
        }
        check_serverless(serverless, scaling.map_or(serverless.provisioned, |_| max_replicas))
            .map_err(|error| format!("variant {name} {error}"))?;
        max_replicas = max_replicas.max(serverless.max_replicas());
    }

    if let Some(idle) = serving.idle_timeout.filter(|idle| *idle < MIN_IDLE_TIMEOUT) {
        return Err(format!(
            "variant {name} has an idle timeout of {idle}: expected at least {MIN_IDLE_TIMEOUT}"
        ));
    }

    match (max_replicas, variant.listen.port()) {
        // Port 0 means any free port.
        (0 | 1, _) | (_, 0) => Ok(()),
        (max_replicas, port) => Err(format!(
            "{max_replicas} replicas cannot all use port {port}, because several may run on one host: do not set a port"
        )),
    }
}

/// Validates serverless settings. `provisioned` is the most provisioned replicas that the variant
/// may get.
fn check_serverless(serverless: &ServerlessConfig, provisioned: u32) -> Result<(), String> {
    let ServerlessConfig { max_concurrency, per_replica, memory, .. } = *serverless;
    for (scope, count) in [("in total", max_concurrency), ("per replica", per_replica)] {
        if !(1..=MAX_CONCURRENCY).contains(&count) {
            return Err(format!(
                "has {count} concurrent requests {scope}: expected 1 to {MAX_CONCURRENCY}"
            ));
        }
    }

    if let Some(memory) = memory.filter(|memory| *memory < MIN_MEMORY) {
        return Err(format!("has {memory} of memory: expected at least {MIN_MEMORY}"));
    }

    let provisioned = provisioned.max(serverless.provisioned);
    match provisioned > max_concurrency {
        true => Err(format!(
            "would have {provisioned} provisioned replicas for at most {max_concurrency} concurrent requests: raise the concurrency limit"
        )),
        false => Ok(()),
    }
}

/// Initializes the scaling state and replica count of a variant that is being deployed. `previous`
/// is the existing variant with the same name.
pub(in super::super) fn prepare_variant(
    variant: &mut Variant,
    previous: Option<&Variant>,
    spec: &EndpointSpec,
) {
    if let Some(previous) = previous {
        variant.scaling_state =
            super::ScalingState { low_load: None, ..previous.scaling_state.clone() };
    }

    let variant_spec = &mut variant.spec;
    match (&variant_spec.serving.serverless, spec.scaling.get(&variant_spec.name)) {
        (Some(serverless), _) => {
            variant_spec.replicas = variant_spec.replicas.min(serverless.max_replicas());
            variant_spec.replicas = variant_spec.replicas.max(serverless.provisioned);
        }
        (None, Some(scaling)) => {
            let (min, max) = scaling.limits(&variant.scaling_state);
            variant_spec.replicas = variant_spec.replicas.min(max).max(min).max(1);
        }
        (None, None) => {}
    }
}

/// Applies the scaling options of `cluster deploy` to the first variant, whose settings were just
/// changed. `was_serverless` is its state before that change.
pub(in super::super) fn apply_deploy_options(
    spec: &mut EndpointSpec,
    was_serverless: bool,
    replicas: Option<ReplicaCount>,
    targets: Vec<TargetPolicy>,
    sets_idle_timeout: bool,
) -> Result<(), String> {
    let primary = &mut spec.deployment.variants[0];
    primary.replicas = primary.replicas.max(1);
    let is_serverless = primary.serving.serverless.is_some();

    // The rules of a serverless variant control only its provisioned replicas, so rules cannot
    // carry over from one mode to the other.
    if is_serverless != was_serverless {
        spec.scaling.remove(&primary.name);
    }

    if let Some(ReplicaCount::Range { min, max }) = replicas {
        if max == 0 {
            return Err(
                "--replicas 0..0 would never answer: expected a maximum of at least 1".into()
            );
        }
        let scaling = spec.scaling.entry(primary.name.clone()).or_default();
        scaling.set_limits(min, max);
        if targets.is_empty() {
            scaling.ensure_default_policy(&primary.serving);
        }
    }

    let mut scaling = spec.scaling.get_mut(&primary.name).filter(|_| !is_serverless);
    if sets_idle_timeout && !is_serverless && scaling.is_none() {
        return Err("--idle needs --serverless, or a range such as --replicas 0..4".into());
    }

    for target in targets {
        let name = target.metric.name();
        let message = format!("--target-{name} needs a range of replicas, such as --replicas 1..4");
        let policies = &mut scaling.as_mut().ok_or(message)?.policies;
        match policies.iter_mut().find(|existing| existing.metric == target.metric) {
            Some(existing) => existing.target = target.target,
            None => policies.push(target),
        }
    }
    Ok(())
}
