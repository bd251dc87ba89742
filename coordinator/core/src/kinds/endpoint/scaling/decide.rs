//! Chooses the number of replicas of a variant.
//!
//! Invariants:
//! - if a request is waiting and the variant has no replicas, a replica starts, unless the maximum
//!   is 0;
//! - no policy removes the last replica, which stops only after the idle timeout. A new leader
//!   restarts that timeout.

use api::format_count;
use api::records::ReplicasRecord;
use api::spec::serving::ServerlessConfig;

use super::super::record::{EndpointSpec, EndpointStatus, Variant, VariantState};
use super::tracking::{self, ReplicaRequirement, WINDOW_MS};
use super::{
    ScalingActivity, ScalingConfig, ScalingState, StepPolicy, TargetPolicy, TrackedMetric,
    scheduled,
};
use crate::decision::Millis;
use crate::kinds::alarm::{Alarm, AlarmRecord};
use crate::kinds::demand::DemandTracker;
use crate::kinds::kind::{ChildAction, Kind, ReconcilePlan};
use crate::kinds::view::ReconcileView;
use crate::text::truncate_for_record;

/// How often the policies are evaluated.
const EVALUATION_INTERVAL_MS: u64 = 5_000;
/// Concurrency is measured as the peak within this window.
const CONCURRENCY_WINDOW_MS: u64 = 10_000;

/// Concurrency this far above the target starts no replica, because consecutive requests overlap
/// slightly.
const CONCURRENCY_TOLERANCE: f64 = 0.05;

/// The state of one scaling evaluation of a variant.
struct VariantScaler<'a> {
    variant: &'a Variant,
    workload: &'a ReplicasRecord,
    view: &'a ReconcileView<'a>,
    demands: &'a DemandTracker,
    plan: &'a mut ReconcilePlan,
    state: ScalingState,
    /// Why the replica count changed.
    cause: String,
    /// Whether scaling to zero is blocked even without requests, for example by an alarm or a
    /// custom metric.
    blocks_scale_to_zero: bool,
}

/// Sets the replica count of a serving variant, and marks it for resubmission if the count changes.
pub(in super::super) fn scale(
    spec: &EndpointSpec,
    view: &ReconcileView<'_>,
    variant: &mut Variant,
    workload: &ReplicasRecord,
    plan: &mut ReconcilePlan,
) {
    let scaling = spec.scaling.get(&variant.spec.name);
    let current_replicas = variant.spec.replicas;
    let state = ScalingState { problem: None, ..variant.scaling_state.clone() };
    let demand_tracker = view.demand(&variant.workload);
    let cause = String::new();
    let blocks_scale_to_zero = false;
    let mut scaler = VariantScaler {
        variant,
        workload,
        view,
        demands: demand_tracker,
        plan,
        state,
        cause,
        blocks_scale_to_zero,
    };

    let target_replicas = match (&variant.spec.serving.serverless, scaling) {
        (Some(serverless), _) => scaler.scale_serverless(serverless, scaling),
        (None, Some(scaling)) => scaler.scale_within_limits(scaling),
        (None, None) => {
            scaler.state = ScalingState::default();
            scaler.cause = "it is no longer autoscaled".into();
            current_replicas.max(1)
        }
    };

    let VariantScaler { mut state, cause, .. } = scaler;
    if target_replicas != current_replicas {
        state.record_activity(ScalingActivity {
            time_ms: view.now.0,
            from: current_replicas,
            to: target_replicas,
            cause,
        });
        variant.spec.replicas = target_replicas;
        variant.state = VariantState::Pending;
    }
    variant.scaling_state = state;
}

/// Starts a replica for each scaled-to-zero variant with a waiting request. This is the only
/// scaling while the endpoint is being updated. Skips variants whose workload the update has
/// already submitted.
pub(in super::super) fn wake_idle_variants(
    spec: &EndpointSpec,
    view: &ReconcileView<'_>,
    status: &mut EndpointStatus,
    plan: &mut ReconcilePlan,
) {
    let Some(change) = status.change.as_ref().filter(|_| view.rejection.is_none()) else { return };
    for variant in status.variants.iter_mut().filter(|it| it.spec.replicas == 0) {
        let mut submitted_variants =
            change.variants.iter().filter(|it| it.state != VariantState::Pending);
        if variant.state == VariantState::Submitted
            && !submitted_variants.any(|it| it.workload == variant.workload)
            && !variant.is_disabled(spec)
            && view.demand(&variant.workload).current(view.now).waiting > 0
        {
            variant.spec.replicas = 1;
            let cause = "a request waits".into();
            variant.scaling_state.record_activity(ScalingActivity {
                time_ms: view.now.0,
                from: 0,
                to: 1,
                cause,
            });
            plan.actions.push(ChildAction::Submit(variant.replicas_spec().into()));
        }
    }
}

impl VariantScaler<'_> {
    fn recheck_at(&mut self, time: Millis) {
        self.plan.wake_at = Some(self.plan.wake_at.map_or(time, |other| other.min(time)));
    }

    /// Returns `new`, and records the cause if it differs from `old`.
    fn record_cause(&mut self, old: u32, new: u32, cause: impl FnOnce() -> String) -> u32 {
        if new != old {
            self.cause = cause();
        }
        new
    }

    /// Returns the provisioned replica count, or more if the requests need them.
    fn scale_serverless(
        &mut self,
        serverless: &ServerlessConfig,
        scaling: Option<&ScalingConfig>,
    ) -> u32 {
        let current_replicas = self.variant.spec.replicas;
        let now = self.view.now;
        let provisioned = self.state.provisioned.unwrap_or(serverless.provisioned);
        // The 0 lets the policies remove every provisioned replica.
        self.state.provisioned = scaling.map(|scaling| self.apply_rules(scaling, provisioned, 0));
        let provisioned = self.state.provisioned.unwrap_or(serverless.provisioned);

        let window = self.variant.spec.serving.idle_timeout().as_millis().min(WINDOW_MS);
        let peak = self.demands.peak(now, window);
        let mut needed_replicas =
            ((peak - CONCURRENCY_TOLERANCE) / f64::from(serverless.per_replica)).ceil() as u32;
        // A new leader has not yet observed a full window, so it must not scale in.
        if now.since(self.view.leader_since) < window {
            needed_replicas = needed_replicas.max(current_replicas);
        }
        // Requests that wait for the first replica do not say how many are needed.
        let needed_replicas = if current_replicas == 0 {
            0
        } else {
            needed_replicas.clamp(1, serverless.max_replicas().max(1))
        };

        if current_replicas > provisioned.max(1) {
            self.recheck_at(now.plus(EVALUATION_INTERVAL_MS.min(window)));
        }

        let target_replicas =
            self.record_cause(current_replicas, needed_replicas.max(provisioned), || {
                match needed_replicas > provisioned {
                    true => format!("{} at a time", format_count(peak.ceil() as usize, "request")),
                    false => {
                        format!("{} provisioned", format_count(provisioned as usize, "replica"))
                    }
                }
            });
        if provisioned == 0 { self.scale_to_or_from_zero(target_replicas) } else { target_replicas }
    }

    /// Returns the replica count that the limits and policies call for.
    fn scale_within_limits(&mut self, scaling: &ScalingConfig) -> u32 {
        self.state.provisioned = None;
        let current_replicas = self.variant.spec.replicas;
        let target_replicas = self.apply_rules(scaling, current_replicas, current_replicas.min(1));

        let may_shrink = !scaling.scale_in_suspended
            && (scaling.policies.is_empty()
                || scaling.policies.iter().any(|it| !it.disable_scale_in));
        self.blocks_scale_to_zero |= !may_shrink;
        match scaling.limits(&self.state) {
            // The minimum is 0, and the maximum allows a replica.
            (0, 1..) => self.scale_to_or_from_zero(target_replicas),
            _ => target_replicas,
        }
    }

    /// Scales a variant to zero when it is idle, and back to one replica when a request is waiting.
    fn scale_to_or_from_zero(&mut self, replicas: u32) -> u32 {
        let now = self.view.now;
        let status = &self.workload.status;
        let demand = self.demands.current(now);
        if replicas == 0 {
            return self
                .record_cause(0, u32::from(demand.waiting > 0), || "a request waits".into());
        }

        let idle_timeout = self.variant.spec.serving.idle_timeout();
        let scaled_out_ms =
            self.state.activities.last().filter(|it| it.to > it.from).map(|it| it.time_ms);
        let activity_times =
            [scaled_out_ms, status.running_since_ms].into_iter().flatten().map(Millis);
        let idle_deadline = activity_times
            .fold(self.demands.last_used.max(self.view.leader_since), Millis::max)
            .plus(idle_timeout.as_millis());

        // Let a slow start finish even if its callers have given up, so that the next callers find
        // the replica ready.
        let is_starting =
            !status.gang.is_empty() && status.replicas.is_empty() && status.failures == 0;
        let is_busy =
            demand.waiting > 0 || demand.running > 0.0 || replicas > self.variant.spec.replicas;
        if now < idle_deadline || is_starting || is_busy || self.blocks_scale_to_zero {
            self.recheck_at(if now < idle_deadline {
                idle_deadline
            } else {
                now.plus(EVALUATION_INTERVAL_MS)
            });
            return replicas;
        }

        self.state.low_load = None;
        self.state.scaled_out_ms = None;
        self.record_cause(replicas, 0, || format!("no request for {idle_timeout}"))
    }

    /// Applies the scheduled actions, limits, step policies and targets. The policies leave at
    /// least `policy_floor` replicas.
    fn apply_rules(
        &mut self,
        scaling: &ScalingConfig,
        current_replicas: u32,
        policy_floor: u32,
    ) -> u32 {
        let now = self.view.now;
        let (action, next_action_ms) =
            scheduled::apply_due_actions(scaling, &mut self.state, now.0);
        let has_policies = !(scaling.policies.is_empty() && scaling.steps.is_empty());
        for time in next_action_ms
            .map(Millis)
            .into_iter()
            .chain(has_policies.then(|| now.plus(EVALUATION_INTERVAL_MS)))
        {
            self.recheck_at(time);
        }

        let (min, max) = scaling.limits(&self.state);
        let replicas = self.record_cause(
            current_replicas,
            current_replicas.min(max).max(min),
            || match action {
                Some(action) => {
                    format!("action `{}` has set the limits {min} to {max}", action.name)
                }
                None => format!("the limits are {min} to {max}"),
            },
        );

        let clamp = |replicas: u32| replicas.max(policy_floor).min(max).max(min);
        let requirements = scaling.policies.iter().enumerate();
        let requirements = requirements.map(|(policy_index, policy)| ReplicaRequirement {
            policy,
            replicas: clamp(self.replicas_for_policy(policy, policy_index, replicas)),
        });
        let requirement = requirements.max_by_key(|requirement| requirement.replicas);

        let proposals = self.step_proposals(scaling, replicas).into_iter();
        let clamped_proposals = proposals
            .map(|(proposed_replicas, policy, alarm)| (clamp(proposed_replicas), policy, alarm));
        let largest_proposal =
            clamped_proposals.max_by_key(|(proposed_replicas, ..)| *proposed_replicas);

        let needed_replicas = requirement.map_or(0, |requirement| requirement.replicas);
        if let Some((proposed_replicas, policy, alarm)) = &largest_proposal {
            // A step policy may not scale in below what target tracking needs.
            let proposed_replicas = if *proposed_replicas < replicas {
                needed_replicas.min(replicas).max(*proposed_replicas)
            } else {
                *proposed_replicas
            };
            let is_suspended = if proposed_replicas > replicas {
                scaling.scale_out_suspended
            } else {
                scaling.scale_in_suspended
            };
            if proposed_replicas != replicas
                && !is_suspended
                && needed_replicas <= proposed_replicas
            {
                let last_step = self.state.last_alarm_step;
                let cooldown = u64::from(policy.cooldown) * 1000;
                // A further scale-out within the cooldown counts as part of the last step, and
                // keeps that step's base replica count.
                let continued_step = last_step.filter(|(time, base_replicas)| {
                    *base_replicas < replicas
                        && now.since(Millis(*time)) < cooldown.max(WINDOW_MS)
                        && proposed_replicas > replicas
                });
                self.state.last_alarm_step = Some((
                    now.0,
                    continued_step.map_or(replicas, |(_, base_replicas)| base_replicas),
                ));
                self.state.low_load = None;
                self.cause = format!("alarm `{alarm}` triggered policy `{}`", policy.name);
                return proposed_replicas;
            }
        }

        let Some(mut requirement) = requirement else { return replicas };
        if let Some((proposed_replicas, ..)) = largest_proposal {
            requirement.replicas = requirement.replicas.max(proposed_replicas.min(replicas));
        }

        // Requests are counted only while a replica is running.
        let counted_since_ms =
            self.workload.status.running_since_ms.unwrap_or(now.0).max(self.view.leader_since.0);
        let target_replicas = clamp(tracking::track_target(
            scaling,
            &mut self.state,
            replicas,
            requirement,
            counted_since_ms,
            now.0,
        ));
        self.record_cause(replicas, target_replicas, || {
            format!("policy `{}` targets {}", requirement.policy.name, requirement.policy)
        })
    }

    /// Returns the replica count that each triggered step policy proposes, with the policy and its
    /// alarm.
    fn step_proposals<'s>(
        &mut self,
        scaling: &'s ScalingConfig,
        replicas: u32,
    ) -> Vec<(u32, &'s StepPolicy, String)> {
        let mut proposals = Vec::new();
        if scaling.steps.is_empty() {
            return proposals;
        }

        let alarms: Vec<AlarmRecord> = self.view.list_live(Alarm::NAME);
        let endpoint = self.workload.parent.as_ref().map_or("", |parent| parent.id.as_str());
        let variant = self.variant.spec.name.as_str();

        for policy in &scaling.steps {
            if let Some(name) = &policy.alarm
                && alarms.iter().all(|alarm| !crate::full_name::is_same_name(&alarm.id, name))
            {
                self.state.problem =
                    Some(format!("policy `{}` has no alarm `{name}`", policy.name));
            }

            for breach in
                alarms.iter().filter_map(|alarm| policy.find_breach(alarm, endpoint, variant))
            {
                // Do not scale to zero if this alarm would immediately add replicas again.
                self.blocks_scale_to_zero |= policy
                    .adjusted_replicas(0, breach.threshold_offset)
                    .is_some_and(|proposed_replicas| proposed_replicas > 0);
                let proposed_replicas = policy.replicas_with_cooldown(
                    replicas,
                    &breach,
                    self.state.last_alarm_step,
                    self.view.now.0,
                );
                proposals.extend(
                    proposed_replicas
                        .map(|proposed_replicas| (proposed_replicas, policy, breach.alarm)),
                );
            }
        }
        proposals
    }

    /// Returns the replica count at which a policy would meet its target.
    fn replicas_for_policy(
        &mut self,
        policy: &TargetPolicy,
        policy_index: usize,
        replicas: u32,
    ) -> u32 {
        let view = self.view;
        let now = self.view.now;
        let peak_concurrency = self.demands.peak(now, CONCURRENCY_WINDOW_MS);

        let load = match &policy.metric {
            TrackedMetric::Custom(custom) => {
                let created_ms = policy.created_ms.unwrap_or_default();
                let prefix =
                    format!("scale {} {policy_index} {created_ms} ", self.variant.workload);
                let value = custom.latest_value(view, &prefix, self.plan).unwrap_or_else(|error| {
                    self.state.problem =
                        Some(truncate_for_record(&format!("cannot read {custom}: {error}")));
                    None
                });
                // Without a value, keep the current count.
                let Some(value) = value else { return replicas };
                self.blocks_scale_to_zero |= value > policy.target;
                match replicas {
                    0 => return u32::from(value > policy.target),
                    _ => value * f64::from(replicas),
                }
            }
            TrackedMetric::Backlog => self.demands.current(now).waiting as f64,
            // Requests that were already served must not wake a variant that has scaled to zero.
            _ if self.variant.spec.replicas == 0 => 0.0,
            TrackedMetric::Concurrency => peak_concurrency,
            TrackedMetric::Utilization => {
                let per_replica =
                    self.variant.spec.serving.serverless.as_ref().map(|it| it.per_replica);
                peak_concurrency / f64::from(per_replica.unwrap_or(1))
            }
            TrackedMetric::Requests => {
                let recent = view
                    .observations()
                    .filter(|observation| now.since(observation.time) < WINDOW_MS);
                let workload_observations =
                    recent.filter(|observation| observation.child == self.workload.id.as_str());
                workload_observations
                    .filter_map(|observation| observation.values.get("requests"))
                    .sum()
            }
        };

        (load / policy.target).ceil() as u32
    }
}
