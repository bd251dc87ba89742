//! Moves the requests step by step to new variants, which have workloads of their own.
//!
//! A step starts as many new replicas as its share needs, gives them this share when they are ready, and watches them for a
//! while. The present variants stay until the last step is over, so a rollback only has to drop the change.

use std::time::Duration;

use api::protocol::session::ExitCause;
use api::shown::span;

use super::errors::Tally;
use super::reconcile::Step;
use super::record::{Change, EndpointStatus, Rollout, Variant, VariantState};
use super::strategy::{Fraction, Shift, Strategy, watched};
use crate::decision::Millis;
use crate::text::{count, quoted};

/// How often the reports of the replicas are judged, and how often their sums are recorded.
const LOOK_MS: u64 = 1_000;
const RECORD_MS: u64 = 10_000;
/// The last reports are also judged alone, so that a long good time does not hide a bad one.
const RECENT_MS: u64 = 30_000;
/// The replicas of a step must be ready within this time, unless the deployment names another one.
const READY_SECONDS: u64 = 30 * 60;

/// The failure of a rollout that another change has ended.
pub const GIVEN_UP: &str = "an update was given up before its end";

impl Rollout {
    pub(super) fn new(strategy: Strategy, variants: &[Variant], now_ms: u64) -> Self {
        let steps = strategy.steps(most_replicas(variants));
        Self { strategy, step: 1, steps, since_ms: now_ms, ..Self::default() }
    }

    /// "12.5 %".
    pub fn percent(&self) -> String {
        percent(self.share)
    }

    fn bake_ms(&self) -> u64 {
        let Strategy { bake_seconds, final_seconds, .. } = self.strategy;
        1_000 * if self.step < self.steps { bake_seconds } else { final_seconds }
    }
}

/// A share as "12.5 %".
pub fn percent(share: f64) -> String {
    format!("{} %", (share * 1e3).round() / 10.0)
}

pub(super) fn most_replicas(variants: &[Variant]) -> u32 {
    variants.iter().map(|variant| variant.spec.replicas).max().unwrap_or(1)
}

impl Variant {
    /// Gives it this part of its replicas for now, rounded up.
    fn resize(&mut self, (part, whole): Fraction) {
        let part = Some((u64::from(self.spec.replicas) * part).div_ceil(whole) as u32);
        let part = part.filter(|part| *part < self.spec.replicas);
        if part != self.part && self.state != VariantState::Failed {
            (self.part, self.state) = (part, VariantState::Wanted);
        }
    }
}

impl EndpointStatus {
    /// The rollout that is under way.
    pub fn rollout(&self) -> Option<&Rollout> {
        self.change.as_ref()?.rollout.as_ref()
    }

    /// The variants that requests go to, each with its share from 0 to 1. Of two with one name, callers who name it get
    /// the first.
    pub fn shares(&self) -> Vec<(&Variant, f64)> {
        let moved = self.rollout().map_or(0.0, |rollout| rollout.share);
        let groups = [(self.routes(), 1.0 - moved), (self.newest_variants(), moved)];
        let each = groups.into_iter().filter(|(_, share)| *share > 0.0).flat_map(|(all, share)| {
            let total: f64 = all.iter().map(|variant| variant.spec.weight).sum();
            all.iter().map(move |variant| (variant, share * variant.spec.weight / total))
        });
        each.collect()
    }

    /// Sends all requests to the present variants again, if a rollout has moved some.
    pub(super) fn give_up(&mut self, change: &Change, now_ms: u64) {
        let Some(rollout) = &change.rollout else { return };
        self.variants.iter_mut().for_each(|variant| variant.resize((1, 1)));
        if rollout.share > 0.0 {
            self.switched_ms = Some(now_ms);
            self.replaced.extend(change.variants.iter().map(|variant| variant.workload.clone()));
        }
    }
}

impl Step<'_> {
    /// One look at a rollout. Returns what it does, or nothing if it is complete, or why it has failed.
    pub(super) fn roll(
        &mut self,
        present: &mut [Variant],
        change: &mut Change,
        rollout: &mut Rollout,
    ) -> Result<Option<String>, String> {
        let now = self.view.now;
        // Nobody has watched the step while there was no leader.
        let restarted = self.view.since.plus(rollout.bake_ms()).0;
        rollout.baked_ms = rollout.baked_ms.map(|until| until.max(restarted));
        // No step passes while an alarm cannot see it.
        let mut alarms = rollout.strategy.alarms.iter().filter_map(|it| watched(it, self.view));
        let blind = alarms.find(|alarm| alarm.status.problem.is_some());
        let is_baked = blind.is_none() && rollout.baked_ms.is_some_and(|until| now.0 >= until);
        self.guard(present, change, rollout, is_baked).map_err(|why| {
            match rollout.share > 0.0 {
                true => {
                    // Its name may be that of the endpoint.
                    let id = self
                        .child(&change.variants[0].workload)
                        .map(|child| format!("@{}", child.id));
                    let (share, workload) = (rollout.percent(), id.unwrap_or_default());
                    format!("{why}; it had {share} of the requests: see `cluster logs {workload}`")
                }
                false => why,
            }
        })?;
        // The next step may retire old replicas, so the new ones must still be there.
        let is_serving = |variant: &Variant| {
            self.child(&variant.workload).is_some_and(|child| {
                child.status.ready_replicas().count() >= variant.count() as usize
            })
        };
        if is_baked && rollout.step < rollout.steps && change.variants.iter().all(is_serving) {
            (rollout.step, rollout.since_ms, rollout.baked_ms) = (rollout.step + 1, now.0, None);
        }
        let (strategy, replicas) = (&rollout.strategy, most_replicas(&change.variants));
        let (part, whole) = strategy.share(rollout.step, replicas);
        change.variants.iter_mut().for_each(|variant| variant.resize((part, whole)));
        for variant in present {
            if matches!(strategy.shift, Shift::Rolling(_)) {
                variant.resize((whole - strategy.share(rollout.step - 1, replicas).0, whole));
            }
            if variant.state == VariantState::Wanted {
                self.submit(variant);
            }
        }
        let seconds = self.spec.deployment.limit_seconds.unwrap_or(READY_SECONDS);
        let since = Millis(rollout.baked_ms.unwrap_or(rollout.since_ms)).max(self.view.since);
        let is_ready = self.advance(change, Some((since, seconds)), true)?.is_none();
        let models = change.variants.iter().map(|variant| format!("`{}`", variant.spec.model));
        let (models, share) = (Vec::from_iter(models).join(" and "), part as f64 / whole as f64);
        let step = format!("step {} of {}", rollout.step, rollout.steps);
        if !is_ready {
            let replicas: u32 = change.variants.iter().map(Variant::count).sum();
            let (replicas, share) = (count(replicas, "replica"), percent(share));
            return Ok(Some(format!(
                "{step}: starting {models} with {replicas} for {share} of the requests"
            )));
        }
        let bake_ms = rollout.bake_ms();
        let until = Millis(*rollout.baked_ms.get_or_insert(now.plus(bake_ms).0));
        rollout.share = share;
        if let Some(alarm) = blind.filter(|_| now >= until) {
            return Ok(Some(format!(
                "{step}: waiting until alarm `{}` can read its metric",
                alarm.id
            )));
        }
        self.wake(until);
        let time = span(Duration::from_millis(bake_ms)).replace(" 0 s", "");
        let is_over = now >= until && rollout.step == rollout.steps;
        Ok((!is_over).then(|| {
            format!("{step}: watching {models} with {} of the requests for {time}", percent(share))
        }))
    }

    /// Why the requests must return to the present variants, if they must.
    fn guard(
        &mut self,
        present: &[Variant],
        change: &Change,
        rollout: &mut Rollout,
        is_baked: bool,
    ) -> Result<(), String> {
        let (now, begun) = (self.view.now, Millis(change.begun_ms.unwrap_or_default()));
        for title in &rollout.strategy.alarms {
            let name = quoted(title);
            let alarm = watched(title, self.view)
                .ok_or_else(|| format!("alarm {name} was stopped or deleted"))?;
            if let Some(reason) = alarm.status.raised_since(begun.0 + 1) {
                return Err(format!("alarm {name} was raised: {reason}"));
            }
        }
        if let Some(seconds) = rollout.strategy.limit_seconds {
            let deadline = begun.plus(seconds.saturating_mul(1_000));
            if now >= deadline {
                return Err(format!("the update was not complete after {seconds} s"));
            }
            self.wake(deadline);
        }
        if rollout.share <= 0.0 {
            return Ok(());
        }
        self.wake(now.plus(LOOK_MS));
        let add = |mut sum: Tally, variants: &[Variant], from_ms: u64| {
            let children: Vec<_> =
                variants.iter().filter_map(|it| self.child(&it.workload)).collect();
            let seen =
                self.view.observations().filter(|seen| (from_ms..now.0).contains(&seen.time.0));
            let own =
                seen.filter(|seen| children.iter().any(|child| child.id.as_str() == seen.child));
            own.for_each(|seen| sum.add(&seen.values));
            sum
        };
        let old = add(rollout.old, present, rollout.counted_ms);
        let new = add(rollout.new, &change.variants, rollout.counted_ms);
        let recent = add(Tally::default(), &change.variants, now.0.saturating_sub(RECENT_MS));
        let is_due = is_baked || now.since(Millis(rollout.counted_ms)) >= RECORD_MS;
        if is_due && (old, new) != (rollout.old, rollout.new) {
            (rollout.old, rollout.new, rollout.counted_ms) = (old, new, now.0);
        }
        if !rollout.strategy.watches_errors {
            return Ok(());
        }
        // A replica that a request brings down reports no error.
        let children = change.variants.iter().filter_map(|variant| self.child(&variant.workload));
        let mut ends = children.filter_map(|child| child.status.first_cause.as_ref());
        if let Some(end) = ends.find(|end| !matches!(end.cause, ExitCause::WorkerLost { .. })) {
            return Err(format!("a replica has ended: {}", end.cause));
        }
        new.objection(&old, is_baked).or_else(|| recent.objection(&old, false)).map_or(Ok(()), Err)
    }
}
