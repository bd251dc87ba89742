//! Chooses the number of replicas of a variant.
//!
//! Invariants:
//! - a request that waits for a variant without replicas gets one, unless its maximum is 0;
//! - no policy removes the last replica: it stops when it has been idle. A new leader counts that time anew.

use api::count;
use api::records::ReplicasRecord;
use api::spec::serving::Serverless;

use super::super::record::{EndpointSpec, EndpointStatus, Variant, VariantState};
use super::tracking::{self, Need, WINDOW_MS};
use super::{Activity, Metric, Policy, Scaling, StepPolicy, Trend, scheduled};
use crate::decision::Millis;
use crate::kinds::alarm::{Alarm, AlarmRecord};
use crate::kinds::demand::Demands;
use crate::kinds::kind::{Action, Kind, Plan};
use crate::kinds::view::View;
use crate::text::clip;

/// How often the policies decide.
const INTERVAL_MS: u64 = 5_000;
/// Concurrency is the most within this time.
const CONCURRENCY_MS: u64 = 10_000;

/// So many requests above the target start no replica: they are the overlap of one request with the next.
const SLACK: f64 = 0.05;

/// One look at a variant.
struct Look<'a> {
    variant: &'a Variant,
    child: &'a ReplicasRecord,
    view: &'a View<'a>,
    demands: &'a Demands,
    plan: &'a mut Plan,
    trend: Trend,
    /// Why the number has changed.
    cause: String,
    /// An alarm or a custom metric wants replicas, whether there are requests or not.
    is_held: bool,
}

/// Sets the replicas of a variant that serves, and asks to submit it if they change. `child`: its workload.
pub(in super::super) fn scale(
    spec: &EndpointSpec,
    view: &View<'_>,
    variant: &mut Variant,
    child: &ReplicasRecord,
    plan: &mut Plan,
) {
    let (scaling, from) = (spec.scaling.get(&variant.spec.name), variant.spec.replicas);
    let trend = Trend { problem: None, ..variant.trend.clone() };
    let (demands, cause, is_held) = (view.demand(&variant.workload), String::new(), false);
    let mut look = Look { variant, child, view, demands, plan, trend, cause, is_held };
    let to = match (&variant.spec.serving.serverless, scaling) {
        (Some(serverless), _) => look.serverless(serverless, scaling),
        (None, Some(scaling)) => look.ranged(scaling),
        (None, None) => {
            (look.trend, look.cause) = (Trend::default(), "it is no longer scaled".into());
            from.max(1)
        }
    };
    let Look { mut trend, cause, .. } = look;
    if to != from {
        trend.note(Activity { time_ms: view.now.0, from, to, cause });
        (variant.spec.replicas, variant.state) = (to, VariantState::Wanted);
    }
    variant.trend = trend;
}

/// During a change nothing is scaled, but a request still wakes a variant that the change does not start itself.
pub(in super::super) fn wake(
    spec: &EndpointSpec,
    view: &View<'_>,
    status: &mut EndpointStatus,
    plan: &mut Plan,
) {
    let Some(change) = status.change.as_ref().filter(|_| view.refusal.is_none()) else { return };
    for variant in status.variants.iter_mut().filter(|it| it.spec.replicas == 0) {
        let mut new = change.variants.iter().filter(|it| it.state != VariantState::Wanted);
        if variant.state == VariantState::Submitted
            && !new.any(|it| it.workload == variant.workload)
            && !variant.is_off(spec)
            && view.demand(&variant.workload).at(view.now).waiting > 0
        {
            variant.spec.replicas = 1;
            let cause = "a request waits".into();
            variant.trend.note(Activity { time_ms: view.now.0, from: 0, to: 1, cause });
            plan.actions.push(Action::Submit(variant.replicas().into()));
        }
    }
}

impl Look<'_> {
    fn look_again(&mut self, time: Millis) {
        self.plan.wake = Some(self.plan.wake.map_or(time, |other| other.min(time)));
    }

    /// `new`, for a cause that counts if it differs from `old`.
    fn choose(&mut self, old: u32, new: u32, cause: impl FnOnce() -> String) -> u32 {
        if new != old {
            self.cause = cause();
        }
        new
    }

    /// The provisioned replicas, and as many more as the requests need.
    fn serverless(&mut self, serverless: &Serverless, scaling: Option<&Scaling>) -> u32 {
        let (from, now) = (self.variant.spec.replicas, self.view.now);
        let provisioned = self.trend.provisioned.unwrap_or(serverless.provisioned);
        self.trend.provisioned = scaling.map(|scaling| self.by_rules(scaling, provisioned, 0));
        let provisioned = self.trend.provisioned.unwrap_or(serverless.provisioned);
        let window = self.variant.spec.serving.idle().as_millis().min(WINDOW_MS);
        let peak = self.demands.peak(now, window);
        let mut needed = ((peak - SLACK) / f64::from(serverless.per_replica)).ceil() as u32;
        if now.since(self.view.since) < window {
            needed = needed.max(from);
        }
        // Requests that wait for the first replica do not say how many are needed.
        let needed = if from == 0 { 0 } else { needed.clamp(1, serverless.replicas_max().max(1)) };
        if from > provisioned.max(1) {
            self.look_again(now.plus(INTERVAL_MS.min(window)));
        }
        let to = self.choose(from, needed.max(provisioned), || match needed > provisioned {
            true => format!("{} at a time", count(peak.ceil() as usize, "request")),
            false => format!("{} provisioned", count(provisioned as usize, "replica")),
        });
        if provisioned == 0 { self.sleep_or_wake(to) } else { to }
    }

    /// As many replicas as the limits and policies say.
    fn ranged(&mut self, scaling: &Scaling) -> u32 {
        self.trend.provisioned = None;
        let from = self.variant.spec.replicas;
        let to = self.by_rules(scaling, from, from.min(1));
        let may_shrink = !scaling.in_suspended
            && (scaling.policies.is_empty() || scaling.policies.iter().any(|it| !it.only_grows));
        self.is_held |= !may_shrink;
        match scaling.limits(&self.trend) {
            (0, 1..) => self.sleep_or_wake(to),
            _ => to,
        }
    }

    /// For a variant that may have no replica.
    fn sleep_or_wake(&mut self, replicas: u32) -> u32 {
        let (now, status) = (self.view.now, &self.child.status);
        let demand = self.demands.at(now);
        if replicas == 0 {
            return self.choose(0, u32::from(demand.waiting > 0), || "a request waits".into());
        }
        let idle = self.variant.spec.serving.idle();
        let changed =
            self.trend.activities.last().filter(|it| it.to > it.from).map(|it| it.time_ms);
        let since = [changed, status.running_since_ms].into_iter().flatten().map(Millis);
        let until =
            since.fold(self.demands.used.max(self.view.since), Millis::max).plus(idle.as_millis());
        // If a start takes longer than callers wait, the next ones find the replica ready.
        let is_starting =
            !status.gang.is_empty() && status.replicas.is_empty() && status.failures == 0;
        let is_busy =
            demand.waiting > 0 || demand.running > 0.0 || replicas > self.variant.spec.replicas;
        if now < until || is_starting || is_busy || self.is_held {
            self.look_again(if now < until { until } else { now.plus(INTERVAL_MS) });
            return replicas;
        }
        (self.trend.low, self.trend.grown_ms) = (None, None);
        self.choose(replicas, 0, || format!("no request for {idle}"))
    }

    /// The scheduled actions, the limits, the alarms and the targets. `fewest`: the policies leave at least so many.
    fn by_rules(&mut self, scaling: &Scaling, before: u32, fewest: u32) -> u32 {
        let now = self.view.now;
        let (action, next) = scheduled::run(scaling, &mut self.trend, now.0);
        let has_policies = !(scaling.policies.is_empty() && scaling.steps.is_empty());
        for time in next.map(Millis).into_iter().chain(has_policies.then(|| now.plus(INTERVAL_MS)))
        {
            self.look_again(time);
        }
        let (min, max) = scaling.limits(&self.trend);
        let replicas = self.choose(before, before.min(max).max(min), || match action {
            Some(action) => format!("action `{}` has set the limits {min} to {max}", action.name),
            None => format!("the limits are {min} to {max}"),
        });
        let limit = |replicas: u32| replicas.max(fewest).min(max).max(min);
        let needs = scaling.policies.iter().enumerate();
        let needs = needs.map(|(place, policy)| Need {
            policy,
            replicas: limit(self.needed(policy, place, replicas)),
        });
        let need = needs.max_by_key(|need| need.replicas);
        let wishes = self.wishes(scaling, replicas).into_iter();
        let wish = wishes.map(|(wanted, policy, alarm)| (limit(wanted), policy, alarm));
        let wish = wish.max_by_key(|(wanted, ..)| *wanted);
        let needed = need.map_or(0, |need| need.replicas);
        if let Some((wanted, policy, alarm)) = &wish {
            let wanted =
                if *wanted < replicas { needed.min(replicas).max(*wanted) } else { *wanted };
            let is_suspended =
                if wanted > replicas { scaling.out_suspended } else { scaling.in_suspended };
            if wanted != replicas && !is_suspended && needed <= wanted {
                let (earlier, cooldown) = (self.trend.stepped, u64::from(policy.cooldown) * 1000);
                // A larger step within the cooldown continues the last one.
                let continued = earlier.filter(|(time, first)| {
                    *first < replicas
                        && now.since(Millis(*time)) < cooldown.max(WINDOW_MS)
                        && wanted > replicas
                });
                self.trend.stepped = Some((now.0, continued.map_or(replicas, |(_, first)| first)));
                self.trend.low = None;
                self.cause = format!("alarm `{alarm}` has started policy `{}`", policy.name);
                return wanted;
            }
        }
        let Some(mut need) = need else { return replicas };
        if let Some((wanted, ..)) = wish {
            need.replicas = need.replicas.max(wanted.min(replicas));
        }
        // Without a replica, nobody counts the requests.
        let counted = self.child.status.running_since_ms.unwrap_or(now.0).max(self.view.since.0);
        let to = limit(tracking::follow(scaling, &mut self.trend, replicas, need, counted, now.0));
        self.choose(replicas, to, || format!("policy `{}` keeps {}", need.policy.name, need.policy))
    }

    /// The replicas that step policies want now, with each policy and its alarm.
    fn wishes<'s>(
        &mut self,
        scaling: &'s Scaling,
        replicas: u32,
    ) -> Vec<(u32, &'s StepPolicy, String)> {
        let mut wishes = Vec::new();
        if scaling.steps.is_empty() {
            return wishes;
        }
        let alarms: Vec<AlarmRecord> = self.view.live(Alarm::NAME);
        let endpoint = self.child.parent.as_ref().map_or("", |parent| parent.id.as_str());
        let of = (endpoint, self.variant.spec.name.as_str());
        for policy in &scaling.steps {
            if let Some(name) = &policy.alarm
                && alarms.iter().all(|alarm| !crate::full_name::same(&alarm.id, name))
            {
                self.trend.problem =
                    Some(format!("policy `{}` has no alarm `{name}`", policy.name));
            }
            for breach in alarms.iter().filter_map(|alarm| policy.breach(alarm, of)) {
                self.is_held |= policy.apply(0, breach.by).is_some_and(|wanted| wanted > 0);
                let wanted = policy.decide(replicas, &breach, self.trend.stepped, self.view.now.0);
                wishes.extend(wanted.map(|wanted| (wanted, policy, breach.alarm)));
            }
        }
        wishes
    }

    /// The replicas with which a policy would meet its target. `place`: among the policies.
    fn needed(&mut self, policy: &Policy, place: usize, replicas: u32) -> u32 {
        let (view, now) = (self.view, self.view.now);
        let running = self.demands.peak(now, CONCURRENCY_MS);
        let load = match &policy.metric {
            Metric::Custom(custom) => {
                let created = policy.created_ms.unwrap_or_default();
                let prefix = format!("scale {} {place} {created} ", self.variant.workload);
                let value = custom.value(view, &prefix, self.plan).unwrap_or_else(|why| {
                    self.trend.problem = Some(clip(&format!("cannot read {custom}: {why}")));
                    None
                });
                // Without a value it keeps what there is.
                let Some(value) = value else { return replicas };
                self.is_held |= value > policy.target;
                match replicas {
                    0 => return u32::from(value > policy.target),
                    _ => value * f64::from(replicas),
                }
            }
            Metric::Backlog => self.demands.at(now).waiting as f64,
            // Requests that were answered must not wake it.
            _ if self.variant.spec.replicas == 0 => 0.0,
            Metric::Concurrency => running,
            Metric::Utilization => {
                let each = self.variant.spec.serving.serverless.as_ref().map(|it| it.per_replica);
                running / f64::from(each.unwrap_or(1))
            }
            Metric::Requests => {
                let recent = view.observations().filter(|seen| now.since(seen.time) < WINDOW_MS);
                let own = recent.filter(|seen| seen.child == self.child.id.as_str());
                own.filter_map(|seen| seen.values.get("requests")).sum()
            }
        };
        (load / policy.target).ceil() as u32
    }
}
