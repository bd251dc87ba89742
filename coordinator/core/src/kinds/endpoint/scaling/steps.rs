//! Step scaling: adds or removes replicas while an alarm is raised, in steps that depend on how far
//! the metric is from the threshold.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::tracking::WINDOW_MS;

/// A scaling policy that an alarm triggers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StepPolicy {
    /// The policy's name.
    pub name: String,
    /// The triggering alarm. Alarms that list this policy among their actions also trigger it.
    pub alarm: Option<String>,
    /// How the steps' amounts are interpreted.
    pub adjustment: AdjustmentType,
    /// The steps, whose ranges must not overlap.
    pub steps: Vec<StepAdjustment>,
    /// For percentages, the minimum number of replicas that a step adds or removes.
    #[serde(rename = "least")]
    pub min_adjustment: Option<u32>,
    /// The seconds after a step during which only a larger step can add replicas, and no step can
    /// remove any.
    pub cooldown: u32,
    /// The `MetricAggregationType` from the Application Auto Scaling request. Only the alarm's own
    /// statistic is used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aggregation: Option<String>,
    /// The creation time, set by the leader.
    pub created_ms: Option<u64>,
}

/// How a step's amount is interpreted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AdjustmentType {
    /// The number of replicas to add, or to remove if negative.
    #[default]
    Change,
    /// The percentage of replicas to add, or to remove if negative.
    Percent,
    /// The new number of replicas.
    Exact,
}

/// The adjustment that applies when the metric minus the alarm's threshold is within a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StepAdjustment {
    /// The lower bound. `None` means unbounded.
    pub lower: Option<f64>,
    /// The upper bound. `None` means unbounded.
    pub upper: Option<f64>,
    /// The size of the adjustment; see [`AdjustmentType`].
    pub amount: i32,
}

/// An alarm that is raised.
#[derive(Clone, Debug)]
pub(super) struct AlarmBreach {
    pub(super) alarm: String,
    /// The metric's value minus the alarm's threshold.
    pub(super) threshold_offset: f64,
    pub(super) since_ms: u64,
}

impl StepAdjustment {
    fn range(&self) -> (f64, f64) {
        (self.lower.unwrap_or(f64::NEG_INFINITY), self.upper.unwrap_or(f64::INFINITY))
    }
}

impl StepPolicy {
    pub(super) fn validate(&self) -> Result<(), String> {
        let mut ranges: Vec<_> = self.steps.iter().map(StepAdjustment::range).collect();
        ranges.sort_by(|a, b| a.0.total_cmp(&b.0));
        let is_exact = self.adjustment == AdjustmentType::Exact;

        let problem = if ranges.is_empty() {
            "has no step: expected at least one"
        } else if ranges.iter().any(|(lower, upper)| lower >= upper) {
            "has a step whose lower bound is not below its upper bound"
        } else if ranges.windows(2).any(|pair| pair[0].1 != pair[1].0) {
            "has steps that overlap or leave a gap: each must begin where another one ends"
        } else if is_exact && self.steps.iter().any(|step| step.amount < 0) {
            "requests a negative number of replicas"
        } else {
            return Ok(());
        };
        Err(format!("policy `{}` {problem}", self.name))
    }

    /// Returns the replica count for a breach, ignoring the scaling limits.
    pub(super) fn adjusted_replicas(&self, replicas: u32, threshold_offset: f64) -> Option<u32> {
        let matching_steps = self.steps.iter().filter(|step| {
            let (lower, upper) = step.range();
            (lower..=upper).contains(&threshold_offset)
        });
        // A value on the boundary between two steps selects the step further from the threshold.
        let distance = |step: &&StepAdjustment| {
            if threshold_offset < 0.0 { -step.range().1 } else { step.range().0 }
        };
        let amount =
            i64::from(matching_steps.max_by(|a, b| distance(a).total_cmp(&distance(b)))?.amount);

        let replicas = i64::from(replicas);
        let target_replicas = match self.adjustment {
            AdjustmentType::Exact => amount,
            AdjustmentType::Change => replicas + amount,
            AdjustmentType::Percent => {
                let min_adjustment = self.min_adjustment.unwrap_or(1).max(1).into();
                replicas + amount.signum() * (replicas * amount.abs() / 100).max(min_adjustment)
            }
        };
        Some(target_replicas.clamp(0, u32::MAX.into()) as u32)
    }

    /// Returns the replica count for a breach, respecting the cooldown. `last_step` holds the time
    /// of any policy's last step, and the replica count before it.
    pub(super) fn replicas_with_cooldown(
        &self,
        replicas: u32,
        breach: &AlarmBreach,
        last_step: Option<(u64, u32)>,
        now_ms: u64,
    ) -> Option<u32> {
        let target_replicas = self.adjusted_replicas(replicas, breach.threshold_offset)?;
        let Some((time, base_replicas)) = last_step else { return Some(target_replicas) };

        // An alarm that stays raised triggers again, but not before its metric can reflect the last
        // step.
        let min_wait_ms = if breach.since_ms <= time { WINDOW_MS } else { 0 };
        if now_ms.saturating_sub(time) >= min_wait_ms.max(u64::from(self.cooldown) * 1000) {
            return Some(target_replicas);
        }

        // (this step scales out, the last step scaled out)
        Some(match (target_replicas > replicas, base_replicas < replicas) {
            // The replicas that the last step added count towards this step.
            (true, true) => {
                self.adjusted_replicas(base_replicas, breach.threshold_offset)?.max(replicas)
            }
            (true, false) if min_wait_ms == 0 => target_replicas,
            _ => replicas,
        })
    }
}

impl fmt::Display for StepPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format_step = |step: &StepAdjustment| {
            let amount = match self.adjustment {
                AdjustmentType::Change => format!("{:+}", step.amount),
                AdjustmentType::Percent => format!("{:+} %", step.amount),
                AdjustmentType::Exact => format!("exactly {}", step.amount),
            };
            match (step.lower, step.upper) {
                (None, None) => amount,
                (Some(lower), None) => format!("{amount} from {lower}"),
                (None, Some(upper)) => format!("{amount} up to {upper}"),
                (Some(lower), Some(upper)) => format!("{amount} from {lower} to {upper}"),
            }
        };

        match &self.alarm {
            Some(alarm) => write!(f, "on alarm `{alarm}`: ")?,
            None => f.write_str("on its alarms: ")?,
        }
        f.write_str(&self.steps.iter().map(format_step).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a policy from (lower bound, upper bound, amount) steps.
    fn policy(adjustment: AdjustmentType, steps: &[(Option<f64>, Option<f64>, i32)]) -> StepPolicy {
        let steps =
            steps.iter().map(|&(lower, upper, amount)| StepAdjustment { lower, upper, amount });
        StepPolicy { adjustment, steps: steps.collect(), ..StepPolicy::default() }
    }

    #[test]
    fn a_bound_belongs_to_the_further_step_and_percentages_are_rounded_towards_zero() {
        let scale_out =
            [(Some(0.0), Some(10.0), 0), (Some(10.0), Some(20.0), 10), (Some(20.0), None, 30)];
        let scale_out = policy(AdjustmentType::Percent, &scale_out);
        let scale_in = [(Some(-20.0), Some(0.0), -10), (None, Some(-20.0), -30)];
        let scale_in = policy(AdjustmentType::Percent, &scale_in);

        assert_eq!((scale_out.validate(), scale_in.validate()), (Ok(()), Ok(())));
        assert_eq!(
            [scale_out.adjusted_replicas(10, 10.0), scale_out.adjusted_replicas(11, 20.0)],
            [Some(11), Some(14)]
        );
        assert_eq!(
            [scale_in.adjusted_replicas(14, -10.0), scale_in.adjusted_replicas(13, -20.0)],
            [Some(13), Some(10)]
        );
        assert_eq!(
            [
                scale_in.adjusted_replicas(2, 0.0),
                scale_out.adjusted_replicas(2, 5.0),
                scale_out.adjusted_replicas(2, -1.0)
            ],
            [Some(1), Some(2), None]
        );
        assert_eq!(
            policy(AdjustmentType::Change, &[(None, None, -5)]).adjusted_replicas(2, 1.0),
            Some(0)
        );
    }

    #[test]
    fn steps_with_gaps_or_overlaps_are_rejected() {
        for second_lower_bound in [Some(4.0), Some(6.0), None] {
            let steps = [(Some(0.0), Some(5.0), 1), (second_lower_bound, None, 2)];
            assert!(
                policy(AdjustmentType::Change, &steps).validate().is_err(),
                "{second_lower_bound:?}"
            );
        }
    }
}
