//! Rollout strategies: how traffic shifts to new variants with their own replicas, and what
//! triggers a rollback.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::record::VariantSpec;
use crate::kinds::Kind;
use crate::kinds::alarm::{self, Alarm, AlarmRecord};
use crate::kinds::view::View;
use crate::text::quoted;

/// Maximum number of alarms per rollout, as in SageMaker.
const ALARMS_MAX: usize = 10;
const BAKE_SECONDS_MAX: u64 = 7 * 86_400;

/// The steps of a rollout, and its guards.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Strategy {
    /// How much traffic moves in each step.
    pub shift: Shift,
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
pub enum Shift {
    /// All traffic moves in one step.
    #[default]
    AllAtOnce,
    /// This share moves first, then the remainder.
    Canary(Size),
    /// This share moves in each step.
    Linear(Size),
    /// Like `Linear`, but the same share of old replicas is stopped after each step.
    Rolling(Size),
}

/// A share of the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Size {
    /// A percentage of the requests.
    Percent(u32),
    /// The share handled by this many of the new replicas.
    Replicas(u32),
}

/// A `(numerator, denominator)` pair, which keeps replica counts exact.
pub(super) type Fraction = (u64, u64);

impl Strategy {
    /// Returns the traffic share of the first step.
    fn stride(&self, replicas: u32) -> Fraction {
        match self.shift {
            Shift::AllAtOnce => (1, 1),
            Shift::Canary(size) | Shift::Linear(size) | Shift::Rolling(size) => match size {
                Size::Percent(percent) => (percent.into(), 100),
                Size::Replicas(count) => (count.into(), replicas.max(1).into()),
            },
        }
    }

    /// Returns the number of steps in a rollout to `replicas` replicas.
    pub(super) fn steps(&self, replicas: u32) -> u32 {
        let (part, whole) = self.stride(replicas);
        let steps = whole.div_ceil(part.max(1)) as u32;
        if matches!(self.shift, Shift::Canary(_)) { steps.min(2) } else { steps }
    }

    /// Returns the new variants' traffic share after `step` steps.
    pub(super) fn share(&self, step: u32, replicas: u32) -> Fraction {
        let (part, whole) = self.stride(replicas);
        (if step >= self.steps(replicas) { whole } else { part * u64::from(step) }, whole)
    }

    /// Validates the strategy for the old and new `variants`. `replicas` is the size of the largest
    /// new variant. The error is a message for the user.
    pub(super) fn check<'a>(
        &self,
        mut variants: impl Iterator<Item = &'a VariantSpec>,
        replicas: u32,
        view: &View<'_>,
    ) -> Result<(), String> {
        if let Some((name, what)) = variants.find_map(|it| Some((&it.name, it.obstacle()?))) {
            return Err(format!("variant {name} {what}, so its requests cannot move step by step"));
        }

        let (part, whole) = self.stride(replicas);
        let most = whole - u64::from(matches!(self.shift, Shift::Canary(_)));
        if !(1..=most).contains(&part) {
            let unit = if whole == 100 { "%".into() } else { format!("of {whole} replicas") };
            return Err(format!(
                "the first step would be {part} {unit}: expected more than none, at most all, and less than all for a canary"
            ));
        }

        if self.bake_seconds.max(self.final_seconds) > BAKE_SECONDS_MAX {
            return Err("a step can bake for at most 7 days".into());
        }
        let baking = self.bake_seconds * u64::from(self.steps(replicas) - 1) + self.final_seconds;
        if let Some(limit) = self.limit_seconds.filter(|limit| *limit <= baking) {
            return Err(format!(
                "the steps bake for {baking} s, but the time limit is {limit} s: raise it"
            ));
        }

        if self.alarms.len() > ALARMS_MAX {
            return Err(format!(
                "found {} alarms, expected at most {ALARMS_MAX}",
                self.alarms.len()
            ));
        }
        for title in &self.alarms {
            let why = match watched(title, view) {
                None => "does not exist, or was stopped: `cluster alarm list` shows all".to_owned(),
                Some(found) if found.status.state == alarm::State::Alarm => {
                    format!(
                        "is raised already, so the update would be rolled back at once: {}",
                        found.status.reason
                    )
                }
                Some(_) => continue,
            };
            return Err(format!("alarm {} {why}", quoted(title)));
        }

        Ok(())
    }
}

/// Returns the alarm with this title, unless it has ended.
pub(super) fn watched(title: &str, view: &View<'_>) -> Option<AlarmRecord> {
    let found = view.get::<AlarmRecord>(Alarm::NAME, alarm::name_of(title).as_str());
    found.filter(|found| found.status.ended_ms.is_none())
}

impl VariantSpec {
    /// Returns why a second set of replicas cannot run alongside this variant, or `None` if it can.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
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
            for size in [Size::Percent(size), Size::Replicas(size.min(replicas))] {
                for shift in [Shift::AllAtOnce, Shift::Canary(size), Shift::Linear(size)] {
                    let strategy = Strategy { shift, ..Strategy::default() };
                    let steps = 0..=strategy.steps(replicas);
                    let shares: Vec<_> = steps.map(|step| strategy.share(step, replicas)).collect();

                    assert!(shares.windows(2).all(|pair| pair[0].0 < pair[1].0), "{shift:?}");
                    assert!(matches!(shares[..], [(0, _), .., (part, whole)] if part == whole));
                }
            }
        }
    }
}
