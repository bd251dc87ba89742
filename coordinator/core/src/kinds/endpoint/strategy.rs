//! Rollout strategies: how traffic shifts from an endpoint's old replicas to its new ones, and what
//! triggers a rollback. After each step the rollout *bakes*: it waits and watches for problems.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::record::VariantSpec;
use crate::kinds::Kind;
use crate::kinds::alarm::{self, Alarm, AlarmRecord};
use crate::kinds::view::ReconcileView;
use crate::text::quoted;

/// Maximum number of alarms per rollout, as in SageMaker.
const MAX_ALARMS: usize = 10;
const MAX_BAKE_SECONDS: u64 = 7 * 86_400;

/// The steps of a rollout, and the conditions under which it fails.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RolloutStrategy {
    /// How much traffic moves in each step.
    pub shift: TrafficShift,
    /// How long each step except the last is monitored.
    pub bake_seconds: u64,
    /// How long the last step is monitored before the old replicas are stopped.
    pub final_seconds: u64,
    /// The rollout fails unless it completes within this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_seconds: Option<u64>,
    /// The rollout fails if one of these alarms is raised.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub alarms: Vec<String>,
    /// Whether the rollout fails if the new replicas crash or return more errors than the old ones.
    pub watches_errors: bool,
    /// The SageMaker `DeploymentConfig` that this strategy was built from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

/// How traffic moves to the new variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrafficShift {
    /// All traffic moves in one step.
    #[default]
    AllAtOnce,
    /// This share moves first, then the remainder.
    Canary(StepSize),
    /// This share moves in each step.
    Linear(StepSize),
    /// Like `Linear`, but the same share of old replicas is stopped after each step.
    Rolling(StepSize),
}

/// A share of the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepSize {
    /// A percentage of the requests.
    Percent(u32),
    /// The share handled by this many of the new replicas.
    Replicas(u32),
}

/// A `(numerator, denominator)` pair, which keeps replica counts exact.
pub(super) type Fraction = (u64, u64);

impl RolloutStrategy {
    /// Returns the traffic share of the first step.
    fn first_step_share(&self, replicas: u32) -> Fraction {
        match self.shift {
            TrafficShift::AllAtOnce => (1, 1),
            TrafficShift::Canary(size)
            | TrafficShift::Linear(size)
            | TrafficShift::Rolling(size) => match size {
                StepSize::Percent(percent) => (percent.into(), 100),
                StepSize::Replicas(count) => (count.into(), replicas.max(1).into()),
            },
        }
    }

    /// Returns the number of steps in a rollout to `replicas` replicas.
    pub(super) fn step_count(&self, replicas: u32) -> u32 {
        let (numerator, denominator) = self.first_step_share(replicas);
        let steps = denominator.div_ceil(numerator.max(1)) as u32;
        if matches!(self.shift, TrafficShift::Canary(_)) { steps.min(2) } else { steps }
    }

    /// Returns the new variants' traffic share after `step` steps.
    pub(super) fn share_after_step(&self, step: u32, replicas: u32) -> Fraction {
        let (numerator, denominator) = self.first_step_share(replicas);
        (
            if step >= self.step_count(replicas) {
                denominator
            } else {
                numerator * u64::from(step)
            },
            denominator,
        )
    }

    /// Validates the strategy for the old and new `variants`. `replicas` is the size of the largest
    /// new variant. The error is a message for the user.
    pub(super) fn validate<'a>(
        &self,
        mut variants: impl Iterator<Item = &'a VariantSpec>,
        replicas: u32,
        view: &ReconcileView<'_>,
    ) -> Result<(), String> {
        if let Some((name, reason)) =
            variants.find_map(|it| Some((&it.name, it.side_by_side_blocker()?)))
        {
            return Err(format!(
                "variant {name} {reason}, so its traffic cannot be shifted gradually"
            ));
        }

        let (numerator, denominator) = self.first_step_share(replicas);
        // A canary must leave some traffic for its second step.
        let max_numerator = denominator - u64::from(matches!(self.shift, TrafficShift::Canary(_)));
        if !(1..=max_numerator).contains(&numerator) {
            let unit =
                if denominator == 100 { "%".into() } else { format!("of {denominator} replicas") };
            return Err(format!(
                "the first step would be {numerator} {unit}: expected more than 0, at most 100 %, and less than 100 % for a canary"
            ));
        }

        if self.bake_seconds.max(self.final_seconds) > MAX_BAKE_SECONDS {
            return Err("a step can bake for at most 7 days".into());
        }
        let total_bake_seconds =
            self.bake_seconds * u64::from(self.step_count(replicas) - 1) + self.final_seconds;
        if let Some(limit) = self.limit_seconds.filter(|limit| *limit <= total_bake_seconds) {
            return Err(format!(
                "the steps bake for {total_bake_seconds} s, but the time limit is {limit} s: raise it"
            ));
        }

        if self.alarms.len() > MAX_ALARMS {
            return Err(format!(
                "found {} alarms, expected at most {MAX_ALARMS}",
                self.alarms.len()
            ));
        }
        for title in &self.alarms {
            let problem = match find_active_alarm(title, view) {
                None => "does not exist, or was stopped: `cluster alarm list` lists all alarms"
                    .to_owned(),
                Some(record) if record.status.state == alarm::AlarmState::Alarm => {
                    format!(
                        "is raised already, so the update would be rolled back immediately: {}",
                        record.status.reason
                    )
                }
                Some(_) => continue,
            };
            return Err(format!("alarm {} {problem}", quoted(title)));
        }

        Ok(())
    }
}

/// Returns the alarm with this title (its user-facing name), unless the alarm was stopped.
pub(super) fn find_active_alarm(title: &str, view: &ReconcileView<'_>) -> Option<AlarmRecord> {
    let record = view.get::<AlarmRecord>(Alarm::NAME, alarm::name_from_title(title).as_str());
    record.filter(|record| record.status.ended_ms.is_none())
}

impl VariantSpec {
    /// Returns why a second set of replicas cannot run alongside this variant, or `None` if it can.
    pub(super) fn side_by_side_blocker(&self) -> Option<&'static str> {
        let serverless = self.serving.serverless.as_ref().map(|_| "is serverless");
        serverless.or(self.serving.asynchronous.as_ref().map(|_| "is asynchronous"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_grows_with_every_step_and_is_whole_after_the_last() {
        for (size, replicas) in (1..=100).flat_map(|size| [1, 3, 7, 100].map(|it| (size, it))) {
            for size in [StepSize::Percent(size), StepSize::Replicas(size.min(replicas))] {
                for shift in [
                    TrafficShift::AllAtOnce,
                    TrafficShift::Canary(size),
                    TrafficShift::Linear(size),
                ] {
                    let strategy = RolloutStrategy { shift, ..RolloutStrategy::default() };
                    let steps = 0..=strategy.step_count(replicas);
                    let shares: Vec<_> =
                        steps.map(|step| strategy.share_after_step(step, replicas)).collect();

                    assert!(shares.windows(2).all(|pair| pair[0].0 < pair[1].0), "{shift:?}");
                    assert!(
                        matches!(shares[..], [(0, _), .., (numerator, denominator)] if numerator == denominator)
                    );
                }
            }
        }
    }
}
