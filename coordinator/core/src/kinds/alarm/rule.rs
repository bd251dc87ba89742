//! Threshold rules that decide when a metric raises an alarm. They follow CloudWatch's semantics.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::metric::{Datapoint, Metric, Reading, Statistic};
use super::{State, Verdict};
use crate::text::count;

/// Number of extra, earlier periods that can substitute for newer ones without data.
const SPARE_PERIODS: u32 = 2;
/// An alarm looks back for at most a week, as in CloudWatch.
const SECONDS_MAX: u64 = 7 * 86_400;
const PERIODS_MAX: u32 = 10_000;

/// A threshold for a metric.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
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
    pub missing: Missing,
    /// Whether the state stays unchanged if a period has too few samples for the percentile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ignores_few_samples: bool,
}

/// Which side of a threshold counts as a breach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the names say it")]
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
pub enum Missing {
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

impl Rule {
    /// Returns how many periods must breach the threshold.
    pub fn needed(&self) -> u32 {
        self.breaches.unwrap_or(self.periods)
    }

    /// Validates the rule. The error is a message for the user.
    pub(super) fn check(&self) -> Result<(), String> {
        self.metric.check()?;

        let (seconds, periods, needed) = (self.period_seconds, self.periods, self.needed());
        if !(1..=PERIODS_MAX).contains(&periods) {
            return Err(format!("found {periods} periods, expected 1 to {PERIODS_MAX}"));
        }
        if !(1..=SECONDS_MAX).contains(&seconds.saturating_mul(periods.into())) {
            return Err(format!(
                "found {} of {seconds} s, expected 1 second to 7 days in all",
                count(periods, "period")
            ));
        }
        if !(1..=periods).contains(&needed) {
            return Err(format!(
                "{needed} of {} cannot breach the threshold: expected 1 to {periods}",
                count(periods, "period")
            ));
        }
        Ok(())
    }

    /// Returns the time between evaluations. It never exceeds the period, so every value falls in
    /// the latest period at least once.
    pub(super) fn interval_ms(&self) -> u64 {
        1_000 * if self.period_seconds < 3_600 { self.period_seconds.clamp(1, 10) } else { 60 }
    }

    /// Returns the query whose result [`AlarmRule::evaluate`] needs. The periods slide with
    /// `now_ms`.
    pub fn reading(&self, now_ms: u64) -> Reading {
        Reading {
            metric: self.metric.clone(),
            statistic: self.statistic,
            period_seconds: self.period_seconds,
            periods: self.periods + SPARE_PERIODS,
            end_ms: self.metric.known_until(now_ms),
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

    fn has_few_samples(&self, point: &Datapoint) -> bool {
        let Statistic::Percentile(percent) = self.statistic else { return false };
        let tail = percent.min(100.0 - percent) / 100.0;
        self.ignores_few_samples && tail > 0.0 && point.samples < (10.0 / tail).round()
    }

    /// Returns the state for these periods, given oldest first, or `None` to keep the current
    /// state.
    pub fn judge(&self, periods: &[Option<Datapoint>]) -> Option<Verdict> {
        let (all, needed) = (self.periods as usize, self.needed() as usize);
        let aged = periods.iter().rev().zip(1_usize..).filter_map(|(it, age)| Some(((*it)?, age)));
        let known: Vec<(Datapoint, usize)> = aged.take(all).collect();
        if known.iter().any(|(point, _)| self.has_few_samples(point)) {
            return None;
        }

        let breaching = known.iter().filter(|(point, _)| self.is_breach(point.value)).count();
        let absent = all - known.len();
        // Every known point breaches, and enough time has passed for more data to have arrived.
        let is_overdue = breaching == known.len() && known.last().is_some_and(|(_, age)| *age >= needed);
        let is_undecided = absent > 0 && breaching == known.len();

        let state = match self.missing {
            _ if breaching >= needed => State::Alarm,
            Missing::Breaching if breaching + absent >= needed => State::Alarm,
            Missing::Missing if known.is_empty() => State::InsufficientData,
            Missing::Missing if is_overdue => State::Alarm,
            Missing::Missing | Missing::Ignore if is_undecided => return None,
            _ => State::Ok,
        };

        let value = known.first().map(|(point, _)| point.value);
        let Self { statistic, metric, comparison, .. } = self;
        let threshold = metric.shown(self.threshold);
        let mut reason = match value.map(|last| metric.shown(last)) {
            None => format!("{metric} has no data"),
            Some(last) if all == 1 => {
                let not = if breaching == 0 { "not " } else { "" };
                format!(
                    "{statistic} of {metric} was {last}, which is {not}{comparison} {threshold}"
                )
            }
            Some(last) => format!(
                "{statistic} of {metric} was {comparison} {threshold} in {breaching} of {all} periods; the last value \
                 was {last}"
            ),
        };

        if value.is_some() && absent > 0 {
            reason += &format!(", and {} had no data", count(absent, "period"));
        }
        Some(Verdict { state, reason, value })
    }
}

/// Formats the rule like "p99 of ModelLatency of digits above 50 ms in 2 of 3 periods of 60 s".
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { statistic, metric, comparison, threshold, period_seconds, periods, .. } = self;
        write!(f, "{statistic} of {metric} {comparison} {} in ", metric.shown(*threshold))?;
        if *periods > 1 {
            write!(f, "{} of {periods} periods of ", self.needed())?;
        }
        write!(f, "{period_seconds} s")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(breaches: u32, missing: Missing) -> Rule {
        Rule {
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
    fn judge(rule: &Rule, periods: &str) -> char {
        let point = |sign| Datapoint { value: if sign == 'X' { 2.0 } else { 1.0 }, samples: 99.0 };
        let periods: Vec<_> = periods.chars().map(|it| (it != '-').then(|| point(it))).collect();
        let verdict = rule.judge(&periods);
        verdict.and_then(|it| it.state.to_string().chars().next()).unwrap_or('=')
    }

    #[test]
    fn missing_data_count_as_in_cloudwatch() {
        let all = [Missing::Missing, Missing::Ignore, Missing::Breaching, Missing::NotBreaching];
        for (needed, periods, expected) in [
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
            let found = all.map(|missing| judge(&rule(needed, missing), periods));
            assert_eq!(String::from_iter(found), expected, "{needed} of 3 in {periods}");
        }
    }

    #[test]
    fn a_percentile_of_few_samples_can_be_ignored() {
        let careful = Rule { ignores_few_samples: true, ..rule(1, Missing::Missing) };
        assert_eq!(judge(&careful, "XXXXX"), '=');
        assert_eq!(
            judge(&Rule { statistic: Statistic::Percentile(80.0), ..careful }, "XXXXX"),
            'A'
        );
    }
}
