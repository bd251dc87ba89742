//! Threshold rules that decide when a metric raises an alarm. They follow CloudWatch's semantics.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::metric::{Datapoint, Metric, MetricQuery, Statistic};
use super::{AlarmState, AlarmVerdict};
use crate::text::format_count;

/// Number of extra, earlier periods that can substitute for newer ones without data.
const FALLBACK_PERIODS: u32 = 2;
/// An alarm looks back for at most a week, as in CloudWatch.
const MAX_LOOKBACK_SECONDS: u64 = 7 * 86_400;
const MAX_PERIODS: u32 = 10_000;

/// A threshold for a metric.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlarmRule {
    /// The metric.
    pub metric: Metric,
    /// The aggregate computed for each period.
    pub statistic: Statistic,
    /// The length of a period.
    pub period_seconds: u64,
    /// Number of recent periods that are evaluated.
    pub periods: u32,
    /// How many of those periods must breach the threshold. Defaults to all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub breaches: Option<u32>,
    /// How values are compared with the threshold.
    pub comparison: Comparison,
    /// The threshold.
    pub threshold: f64,
    /// How a period without data is treated.
    #[serde(default)]
    pub missing: MissingDataPolicy,
    /// Whether the state stays unchanged if a period has too few samples for the percentile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignores_few_samples: bool,
}

/// Which side of a threshold counts as a breach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum Comparison {
    Above,
    AtLeast,
    Below,
    AtMost,
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Above => "above",
            Self::AtLeast => "at least",
            Self::Below => "below",
            Self::AtMost => "at most",
        })
    }
}

/// How a period without data is treated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MissingDataPolicy {
    /// The period does not count. If no period has data, the state is "insufficient data".
    #[default]
    Missing,
    /// The state stays, unless the other periods decide.
    Ignore,
    /// The period counts as a breach.
    Breaching,
    /// The period counts as within the threshold.
    NotBreaching,
}

impl AlarmRule {
    /// Returns how many periods must breach the threshold.
    pub fn required_breaches(&self) -> u32 {
        self.breaches.unwrap_or(self.periods)
    }

    /// Validates the rule. The error is a message for the user.
    pub(super) fn validate(&self) -> Result<(), String> {
        self.metric.validate()?;

        let seconds = self.period_seconds;
        let periods = self.periods;
        let required_breaches = self.required_breaches();
        if !(1..=MAX_PERIODS).contains(&periods) {
            return Err(format!("found {periods} periods, expected 1 to {MAX_PERIODS}"));
        }
        if !(1..=MAX_LOOKBACK_SECONDS).contains(&seconds.saturating_mul(periods.into())) {
            return Err(format!(
                "found {} of {seconds} s, expected 1 second to 7 days in total",
                format_count(periods, "period")
            ));
        }
        if !(1..=periods).contains(&required_breaches) {
            return Err(format!(
                "{required_breaches} of {} cannot breach the threshold: expected 1 to {periods}",
                format_count(periods, "period")
            ));
        }
        Ok(())
    }

    /// Returns the time between evaluations. It never exceeds the period, so every value falls in
    /// the latest period at least once.
    pub(super) fn interval_ms(&self) -> u64 {
        // At most 10 s for periods under an hour, and otherwise 60 s.
        1_000 * if self.period_seconds < 3_600 { self.period_seconds.clamp(1, 10) } else { 60 }
    }

    /// Returns the query whose result [`AlarmRule::evaluate`] needs. The periods slide with
    /// `now_ms`.
    pub fn query(&self, now_ms: u64) -> MetricQuery {
        MetricQuery {
            metric: self.metric.clone(),
            statistic: self.statistic,
            period_seconds: self.period_seconds,
            periods: self.periods + FALLBACK_PERIODS,
            end_ms: self.metric.complete_until(now_ms),
        }
    }

    fn is_breach(&self, value: f64) -> bool {
        match self.comparison {
            Comparison::Above => value > self.threshold,
            Comparison::AtLeast => value >= self.threshold,
            Comparison::Below => value < self.threshold,
            Comparison::AtMost => value <= self.threshold,
        }
    }

    /// Returns whether the rule ignores this period because fewer than 10 samples are expected
    /// beyond the percentile. For example, p90 needs 100 samples.
    fn has_few_samples(&self, point: &Datapoint) -> bool {
        let Statistic::Percentile(percent) = self.statistic else { return false };
        let tail = percent.min(100.0 - percent) / 100.0;
        self.ignores_few_samples && tail > 0.0 && point.samples < (10.0 / tail).round()
    }

    /// Returns the state for these periods, given oldest first, or `None` to keep the current
    /// state.
    pub fn evaluate(&self, periods: &[Option<Datapoint>]) -> Option<AlarmVerdict> {
        let period_count = self.periods as usize;
        let required_breaches = self.required_breaches() as usize;
        // The age counts periods back from the newest, which has age 1.
        let points_with_age =
            periods.iter().rev().zip(1_usize..).filter_map(|(it, age)| Some(((*it)?, age)));
        let known_points: Vec<(Datapoint, usize)> = points_with_age.take(period_count).collect();
        if known_points.iter().any(|(point, _)| self.has_few_samples(point)) {
            return None;
        }

        let breach_count =
            known_points.iter().filter(|(point, _)| self.is_breach(point.value)).count();
        let missing_count = period_count - known_points.len();
        // Every known point breaches, and the oldest is at least `required_breaches` periods old.
        // The missing points would have arrived by now.
        let is_overdue = breach_count == known_points.len()
            && known_points.last().is_some_and(|(_, age)| *age >= required_breaches);
        let is_undecided = missing_count > 0 && breach_count == known_points.len();

        let state = match self.missing {
            _ if breach_count >= required_breaches => AlarmState::Alarm,
            MissingDataPolicy::Breaching if breach_count + missing_count >= required_breaches => {
                AlarmState::Alarm
            }
            MissingDataPolicy::Missing if known_points.is_empty() => AlarmState::InsufficientData,
            MissingDataPolicy::Missing if is_overdue => AlarmState::Alarm,
            MissingDataPolicy::Missing | MissingDataPolicy::Ignore if is_undecided => return None,
            _ => AlarmState::Ok,
        };

        let value = known_points.first().map(|(point, _)| point.value);
        let Self { statistic, metric, comparison, .. } = self;
        let threshold = metric.format_value(self.threshold);
        let mut reason = match value.map(|last_value| metric.format_value(last_value)) {
            None => format!("{metric} has no data"),
            Some(last_value) if period_count == 1 => {
                let negation = if breach_count == 0 { "not " } else { "" };
                format!(
                    "{statistic} of {metric} was {last_value}, which is {negation}{comparison} {threshold}"
                )
            }
            Some(last_value) => format!(
                "{statistic} of {metric} was {comparison} {threshold} in {breach_count} of {period_count} periods; the last value \
                 was {last_value}"
            ),
        };

        if value.is_some() && missing_count > 0 {
            reason += &format!(", and {} had no data", format_count(missing_count, "period"));
        }
        Some(AlarmVerdict { state, reason, value })
    }
}

/// Formats the rule like "p99 of ModelLatency of digits above 50 ms in 2 of 3 periods of 60 s".
impl fmt::Display for AlarmRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { statistic, metric, comparison, threshold, period_seconds, periods, .. } = self;
        write!(f, "{statistic} of {metric} {comparison} {} in ", metric.format_value(*threshold))?;
        if *periods > 1 {
            write!(f, "{} of {periods} periods of ", self.required_breaches())?;
        }
        write!(f, "{period_seconds} s")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_rule(breaches: u32, missing: MissingDataPolicy) -> AlarmRule {
        AlarmRule {
            metric: Metric::new("shop", "errors", &[]),
            statistic: Statistic::Percentile(90.0),
            period_seconds: 60,
            periods: 3,
            breaches: Some(breaches),
            comparison: Comparison::Above,
            threshold: 1.0,
            missing,
            ignores_few_samples: false,
        }
    }

    /// Evaluates a pattern in which `X` breaches, `0` does not, and `-` has no data. Returns `A`
    /// (alarm), `O` (ok), `I` (insufficient data) or `=` (no change).
    fn evaluate_pattern(rule: &AlarmRule, periods: &str) -> char {
        let point =
            |symbol| Datapoint { value: if symbol == 'X' { 2.0 } else { 1.0 }, samples: 99.0 };
        let periods: Vec<_> = periods.chars().map(|it| (it != '-').then(|| point(it))).collect();
        let verdict = rule.evaluate(&periods);
        verdict.and_then(|it| it.state.to_string().chars().next()).unwrap_or('=')
    }

    #[test]
    fn missing_data_is_treated_as_in_cloudwatch() {
        let policies = [
            MissingDataPolicy::Missing,
            MissingDataPolicy::Ignore,
            MissingDataPolicy::Breaching,
            MissingDataPolicy::NotBreaching,
        ];
        // `expected` has one letter for each of the four policies.
        for (required_breaches, periods, expected) in [
            (3, "0-X-X", "OOOO"),
            (3, "----0", "OOOO"),
            (3, "-----", "I=AO"),
            (3, "0XX-X", "AAAA"),
            (3, "--X--", "A=AO"),
            (3, "----X", "==AO"),
            (2, "0-X-X", "AAAA"),
            (2, "00X0X", "AAAA"),
            (2, "0-X--", "OOAO"),
            (2, "----0", "OOAO"),
            (2, "---X-", "A=AO"),
            (1, "XX000", "OOOO"),
        ] {
            let actual = policies
                .map(|missing| evaluate_pattern(&make_rule(required_breaches, missing), periods));
            assert_eq!(
                String::from_iter(actual),
                expected,
                "{required_breaches} of 3 in {periods}"
            );
        }
    }

    #[test]
    fn a_percentile_of_few_samples_can_be_ignored() {
        let ignoring_rule =
            AlarmRule { ignores_few_samples: true, ..make_rule(1, MissingDataPolicy::Missing) };
        // Each period has 99 samples. p90 needs 100, and p80 needs 50.
        assert_eq!(evaluate_pattern(&ignoring_rule, "XXXXX"), '=');
        assert_eq!(
            evaluate_pattern(
                &AlarmRule { statistic: Statistic::Percentile(80.0), ..ignoring_rule },
                "XXXXX"
            ),
            'A'
        );
    }
}
