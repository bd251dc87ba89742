//! Shifts traffic step by step to new variants, which have their own workloads.
//!
//! A step starts the new replicas that its share of the traffic needs. Once they are ready, it
//! routes that share to them and monitors them for a *bake time*. The current variants stay until
//! the last step is over, so a rollback only has to discard the new ones.

use std::time::Duration;

use api::display::format_duration;
use api::protocol::session::ExitCause;

use super::errors::RequestCounts;
use super::reconcile::EndpointReconciler;
use super::record::{DeploymentChange, EndpointStatus, Rollout, Variant, VariantState};
use super::strategy::{RolloutStrategy, TrafficShift, find_active_alarm};
use crate::decision::Millis;
use crate::text::{format_count, quoted};

/// How often the replicas' reports are evaluated.
const CHECK_INTERVAL_MS: u64 = 1_000;
/// How often the request counts are written to the record.
const PERSIST_INTERVAL_MS: u64 = 10_000;
/// Recent reports are also evaluated on their own, so that a long healthy period cannot hide new
/// errors.
const RECENT_WINDOW_MS: u64 = 30_000;
/// The replicas of a step must be ready within this time, unless the deployment sets its own
/// timeout.
const READY_TIMEOUT_SECONDS: u64 = 30 * 60;

/// The failure message of a rollout that another change has cancelled.
pub const ROLLOUT_ABANDONED: &str = "an update was given up before its end";

impl Rollout {
    pub(super) fn new(strategy: RolloutStrategy, variants: &[Variant], now_ms: u64) -> Self {
        let steps = strategy.step_count(max_variant_replicas(variants));
        Self { strategy, step: 1, steps, since_ms: now_ms, ..Self::default() }
    }

    /// Formats the new variants' traffic share like "12.5 %".
    pub fn format_share(&self) -> String {
        format_percent(self.share)
    }

    fn bake_ms(&self) -> u64 {
        let RolloutStrategy { bake_seconds, final_seconds, .. } = self.strategy;
        1_000 * if self.step < self.steps { bake_seconds } else { final_seconds }
    }
}

/// Formats a fraction like "12.5 %".
pub fn format_percent(share: f64) -> String {
    format!("{} %", (share * 1e3).round() / 10.0)
}

pub(super) fn max_variant_replicas(variants: &[Variant]) -> u32 {
    variants.iter().map(|variant| variant.spec.replicas).max().unwrap_or(1)
}

impl Variant {
    /// Temporarily limits the variant to this fraction of its replicas, rounded up.
    fn resize(&mut self, numerator: u64, denominator: u64) {
        let replica_count =
            Some((u64::from(self.spec.replicas) * numerator).div_ceil(denominator) as u32);
        let replica_count =
            replica_count.filter(|replica_count| *replica_count < self.spec.replicas);
        if replica_count != self.rollout_replicas && self.state != VariantState::Failed {
            self.rollout_replicas = replica_count;
            self.state = VariantState::Pending;
        }
    }
}

impl EndpointStatus {
    /// Returns the rollout in progress.
    pub fn rollout(&self) -> Option<&Rollout> {
        self.change.as_ref()?.rollout.as_ref()
    }

    /// Returns the variants that receive requests, each with its share from 0 to 1. If two have the
    /// same name, requests for that name go to the first.
    pub fn traffic_shares(&self) -> Vec<(&Variant, f64)> {
        let shifted_share = self.rollout().map_or(0.0, |rollout| rollout.share);
        let groups = [
            (self.routed_variants(), 1.0 - shifted_share),
            (self.newest_variants(), shifted_share),
        ];
        let shares =
            groups.into_iter().filter(|(_, share)| *share > 0.0).flat_map(|(variants, share)| {
                let total: f64 = variants.iter().map(|variant| variant.spec.weight).sum();
                variants.iter().map(move |variant| (variant, share * variant.spec.weight / total))
            });
        shares.collect()
    }

    /// Routes all requests back to the current variants, if a rollout has shifted some.
    pub(super) fn abandon_change(&mut self, change: &DeploymentChange, now_ms: u64) {
        let Some(rollout) = &change.rollout else { return };
        // Restore the full replica count (the fraction 1/1).
        self.variants.iter_mut().for_each(|variant| variant.resize(1, 1));
        if rollout.share > 0.0 {
            self.switched_ms = Some(now_ms);
            self.replaced_workloads
                .extend(change.variants.iter().map(|variant| variant.workload.clone()));
        }
    }
}

impl EndpointReconciler<'_> {
    /// Advances a rollout. Returns a progress message, `None` if it is complete, or an error if it
    /// failed.
    pub(super) fn advance_rollout(
        &mut self,
        current_variants: &mut [Variant],
        change: &mut DeploymentChange,
        rollout: &mut Rollout,
    ) -> Result<Option<String>, String> {
        let now = self.view.now;
        // Restart the bake time after a leader change, because nobody monitored the step meanwhile.
        let restarted_bake_end = self.view.leader_since.plus(rollout.bake_ms()).0;
        rollout.bake_until_ms =
            rollout.bake_until_ms.map(|bake_end| bake_end.max(restarted_bake_end));

        // No step completes while one of the alarms cannot read its metric.
        let mut alarms =
            rollout.strategy.alarms.iter().filter_map(|it| find_active_alarm(it, self.view));
        let unreadable_alarm = alarms.find(|alarm| alarm.status.read_error.is_some());
        let is_bake_over = unreadable_alarm.is_none()
            && rollout.bake_until_ms.is_some_and(|bake_end| now.0 >= bake_end);

        self.check_guards(current_variants, change, rollout, is_bake_over).map_err(|reason| {
            match rollout.share > 0.0 {
                true => {
                    // Refer to the workload by id, because its name may equal the endpoint's.
                    let id = self
                        .find_child(&change.variants[0].workload)
                        .map(|child| format!("@{}", child.id));
                    let share = rollout.format_share();
                    let workload = id.unwrap_or_default();
                    format!(
                        "{reason}; it was receiving {share} of the requests: see `cluster logs {workload}`"
                    )
                }
                false => reason,
            }
        })?;

        // The next step may retire old replicas, so the new ones must still be there.
        let is_serving = |variant: &Variant| {
            self.find_child(&variant.workload).is_some_and(|child| {
                child.status.ready_replicas().count() >= variant.target_replicas() as usize
            })
        };
        if is_bake_over && rollout.step < rollout.steps && change.variants.iter().all(is_serving) {
            rollout.step += 1;
            rollout.since_ms = now.0;
            rollout.bake_until_ms = None;
        }

        let strategy = &rollout.strategy;
        let replicas = max_variant_replicas(&change.variants);
        let (numerator, denominator) = strategy.share_after_step(rollout.step, replicas);
        change.variants.iter_mut().for_each(|variant| variant.resize(numerator, denominator));
        for variant in current_variants {
            // A rolling update shrinks the old variants by the share that earlier steps have moved.
            if matches!(strategy.shift, TrafficShift::Rolling(_)) {
                variant.resize(
                    denominator - strategy.share_after_step(rollout.step - 1, replicas).0,
                    denominator,
                );
            }
            if variant.state == VariantState::Pending {
                self.submit(variant);
            }
        }

        let seconds = self.spec.deployment.limit_seconds.unwrap_or(READY_TIMEOUT_SECONDS);
        let since =
            Millis(rollout.bake_until_ms.unwrap_or(rollout.since_ms)).max(self.view.leader_since);
        // `true`: all of the step's replicas must be ready.
        let is_ready = self.start_replicas(change, Some((since, seconds)), true)?.is_none();

        let models = change.variants.iter().map(|variant| format!("`{}`", variant.spec.model));
        let models = Vec::from_iter(models).join(" and ");
        let share = numerator as f64 / denominator as f64;
        let step_label = format!("step {} of {}", rollout.step, rollout.steps);
        if !is_ready {
            let replicas: u32 = change.variants.iter().map(Variant::target_replicas).sum();
            let replicas = format_count(replicas, "replica");
            let share = format_percent(share);
            return Ok(Some(format!(
                "{step_label}: starting {models} with {replicas} for {share} of the requests"
            )));
        }

        let bake_ms = rollout.bake_ms();
        let bake_end = Millis(*rollout.bake_until_ms.get_or_insert(now.plus(bake_ms).0));
        rollout.share = share;
        if let Some(alarm) = unreadable_alarm.filter(|_| now >= bake_end) {
            return Ok(Some(format!(
                "{step_label}: waiting until alarm `{}` can read its metric",
                alarm.id
            )));
        }

        self.wake_at(bake_end);
        let bake_time = format_duration(Duration::from_millis(bake_ms)).replace(" 0 s", "");
        let is_complete = now >= bake_end && rollout.step == rollout.steps;
        Ok((!is_complete).then(|| {
            format!(
                "{step_label}: watching {models} with {} of the requests for {bake_time}",
                format_percent(share)
            )
        }))
    }

    /// Checks the alarms, the timeout and the error rates. An error is the reason to roll back.
    fn check_guards(
        &mut self,
        current_variants: &[Variant],
        change: &DeploymentChange,
        rollout: &mut Rollout,
        is_bake_over: bool,
    ) -> Result<(), String> {
        let now = self.view.now;
        let started_at = Millis(change.started_ms.unwrap_or_default());
        for title in &rollout.strategy.alarms {
            let name = quoted(title);
            let alarm = find_active_alarm(title, self.view)
                .ok_or_else(|| format!("alarm {name} was stopped or deleted"))?;
            if let Some(reason) = alarm.status.raised_since(started_at.0 + 1) {
                return Err(format!("alarm {name} was raised: {reason}"));
            }
        }

        if let Some(seconds) = rollout.strategy.limit_seconds {
            let deadline = started_at.plus(seconds.saturating_mul(1_000));
            if now >= deadline {
                return Err(format!("the update did not finish within {seconds} s"));
            }
            self.wake_at(deadline);
        }

        if rollout.share <= 0.0 {
            return Ok(());
        }

        self.wake_at(now.plus(CHECK_INTERVAL_MS));
        let count_requests = |mut sum: RequestCounts, variants: &[Variant], from_ms: u64| {
            let children: Vec<_> =
                variants.iter().filter_map(|it| self.find_child(&it.workload)).collect();
            self.view
                .observations()
                .filter(|observation| (from_ms..now.0).contains(&observation.time.0))
                .filter(|observation| {
                    children.iter().any(|child| child.id.as_str() == observation.child)
                })
                .for_each(|observation| sum.add_report(&observation.values));
            sum
        };

        let old_counts =
            count_requests(rollout.old_counts, current_variants, rollout.counted_until_ms);
        let new_counts =
            count_requests(rollout.new_counts, &change.variants, rollout.counted_until_ms);
        let recent_counts = count_requests(
            RequestCounts::default(),
            &change.variants,
            now.0.saturating_sub(RECENT_WINDOW_MS),
        );

        let should_persist =
            is_bake_over || now.since(Millis(rollout.counted_until_ms)) >= PERSIST_INTERVAL_MS;
        if should_persist && (old_counts, new_counts) != (rollout.old_counts, rollout.new_counts) {
            rollout.old_counts = old_counts;
            rollout.new_counts = new_counts;
            rollout.counted_until_ms = now.0;
        }

        if !rollout.strategy.watches_errors {
            return Ok(());
        }

        // A replica that crashes on a request reports no error for it, so check for crashes too.
        // Losing a worker is not the model's fault.
        let children =
            change.variants.iter().filter_map(|variant| self.find_child(&variant.workload));
        let mut failures = children.filter_map(|child| child.status.first_cause.as_ref());
        if let Some(failure) =
            failures.find(|failure| !matches!(failure.cause, ExitCause::WorkerLost { .. }))
        {
            return Err(format!("a replica has exited: {}", failure.cause));
        }

        new_counts
            .regression_reason(&old_counts, is_bake_over)
            // `false`: the recent counts are never the step's final ones.
            .or_else(|| recent_counts.regression_reason(&old_counts, false))
            .map_or(Ok(()), Err)
    }
}
