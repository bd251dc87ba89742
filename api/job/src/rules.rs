//! Settings and verdicts of the rules that monitor a workload for training problems. Workers
//! evaluate the metric points (`worker/src/rules`), and the lead coordinator records the results.

mod error;
mod milestones;
mod verdict;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::error::RuleError;
pub use self::milestones::{MAX_MILESTONES, Milestone, MilestoneSchedule};
pub use self::verdict::{RuleState, RuleVerdict};
use crate::document;
use crate::units::TimeSpan;

/// Maximum number of rules per job. SageMaker allows 20 of each of its two rule types.
pub const MAX_RULES: usize = 40;
/// Longest name of a rule or of its metric, in bytes.
const MAX_NAME_BYTES: usize = 256;
/// The lower bound of a rule's `time`.
const MIN_TIME: TimeSpan = TimeSpan::seconds(1);
/// The upper bound of a rule's `time`.
const MAX_TIME: TimeSpan = TimeSpan::seconds(7 * 86_400);

/// Rules, keyed by name.
pub type Rules = BTreeMap<String, Rule>;

/// The problem that a rule looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RuleCheck {
    /// The training loss no longer falls.
    LossNotDecreasing,
    /// The validation loss rises while the training loss falls.
    Overfitting,
    /// The validation loss no longer reaches a new minimum.
    Overtraining,
    /// The validation loss is far above the training loss.
    ValidationGap,
    /// A loss is NaN or infinite.
    NotFinite,
    /// The gradient is almost zero.
    VanishingGradient,
    /// The gradient is far larger than at first.
    ExplodingGradient,
    /// The workload makes no progress.
    Stall,
    /// A process hardly uses the CPU.
    IdleCpu,
    /// A GPU is hardly used.
    IdleGpu,
}

impl RuleCheck {
    /// Every check in declaration order, with its name and the space-separated settings it accepts
    /// besides `check` and `stop`.
    const ALL: [(Self, &str, &str); 10] = [
        (Self::LossNotDecreasing, "loss-not-decreasing", "metric after window percent"),
        (Self::Overfitting, "overfitting", "metric train_metric after patience percent"),
        (Self::Overtraining, "overtraining", "metric after patience threshold"),
        (Self::ValidationGap, "validation-gap", "metric train_metric after patience percent"),
        (Self::NotFinite, "not-finite", "metric after patience"),
        (Self::VanishingGradient, "vanishing-gradient", "metric after patience threshold"),
        (Self::ExplodingGradient, "exploding-gradient", "metric after patience threshold"),
        (Self::Stall, "stall", "metric time"),
        (Self::IdleCpu, "idle-cpu", "time percent"),
        (Self::IdleGpu, "idle-gpu", "time percent"),
    ];

    fn setting_names(self) -> impl Iterator<Item = &'static str> {
        let (_, _, names) = Self::ALL[self as usize];
        names.split(' ')
    }
}

crate::impl_display_via_serde!(RuleCheck);

/// A rule. The defaults of its settings depend on its check.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table such as { stop = true }")]
pub struct Rule {
    /// The problem to look for. Defaults to the check that has the rule's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<RuleCheck>,
    /// Whether to stop the job when the rule triggers, rather than only report it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stop: bool,
    /// The metric to watch. By default, one is chosen from the metric names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metric: Option<String>,
    /// The training loss metric to compare with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub train_metric: Option<String>,
    /// Values up to this step are ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
    /// The minimum number of values to average.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<u64>,
    /// Number of consecutive bad values that trigger the rule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub patience: Option<u64>,
    /// A limit in percent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub percent: Option<f64>,
    /// A limit in the unit of the metric.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threshold: Option<f64>,
    /// How long the problem must last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<TimeSpan>,
}

impl Rule {
    /// Reads `NAME` or `NAME:KEY=VALUE,…`, where `stop` needs no value.
    ///
    /// # Errors
    /// Fails if the string is not a valid rule.
    pub fn parse(text: &str) -> Result<(String, Self), RuleError> {
        let (name, settings) = text.split_once(':').unwrap_or((text, ""));
        let parse_setting = |text: &str| {
            let (key, value) = text.split_once('=').unwrap_or((text, "true"));
            let key = key.trim();
            let value = value.trim();
            // A metric name stays a string even if it looks like a number.
            let typed_value =
                value.parse::<toml::Value>().ok().filter(|_| !key.ends_with("metric"));
            (key.to_owned(), typed_value.unwrap_or_else(|| value.into()))
        };

        let table: toml::Table =
            settings.split(',').filter(|it| !it.trim().is_empty()).map(parse_setting).collect();
        let rule: Self = document::from_table(table, name)?;
        rule.validate(name).map_err(|problem| RuleError::InOption {
            name: name.to_owned(),
            problem: Box::new(problem),
        })?;
        Ok((name.to_owned(), rule))
    }

    /// Returns the rule's explicit check, or else the check called `name`.
    pub fn effective_check(&self, name: &str) -> Option<RuleCheck> {
        self.check.or_else(|| {
            RuleCheck::ALL
                .into_iter()
                .find_map(|(check, check_name, _)| (check_name == name).then_some(check))
        })
    }

    /// Validates the rule called `name`.
    ///
    /// # Errors
    /// If a setting is out of range, or would have no effect.
    pub fn validate(&self, name: &str) -> Result<(), RuleError> {
        let names = [Some(name), self.metric.as_deref(), self.train_metric.as_deref()];
        if !names.into_iter().flatten().all(is_valid_name) {
            return Err(RuleError::InvalidName);
        }

        let Some(check) = self.effective_check(name) else {
            return Err(RuleError::UnknownRule { name: name.to_owned() });
        };

        for (key, value) in [("percent", self.percent), ("threshold", self.threshold)] {
            if let Some(value) = value.filter(|value| !(0.0..f64::INFINITY).contains(value)) {
                return Err(RuleError::InvalidNumber { key, value });
            }
        }
        if self.window == Some(0) || self.patience == Some(0) {
            return Err(RuleError::ZeroWindowOrPatience);
        }
        if let Some(time) = self.time.filter(|time| !(MIN_TIME..=MAX_TIME).contains(time)) {
            return Err(RuleError::TimeOutOfRange { time });
        }

        let allowed_keys: Vec<&str> = check.setting_names().chain(["stop"]).collect();
        // Serializing skips unset fields, which leaves the keys that the user has set.
        let settings = serde_json::json!(Self { check: None, ..self.clone() });
        let mut keys = settings.as_object().into_iter().flat_map(|object| object.keys());
        match keys.find(|key| !allowed_keys.contains(&key.as_str())) {
            Some(key) => {
                Err(RuleError::UnsupportedSetting { check, key: key.clone(), allowed_keys })
            }
            None => Ok(()),
        }
    }
}

fn is_valid_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control)
}

/// The conditions that a worker watches for in a process's metric points.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MetricWatch {
    /// The rules of the workload.
    pub rules: Rules,
    /// The milestones: metric values that are recorded immediately, so that a tuning job can
    /// compare its trials.
    pub marks: Option<MilestoneSchedule>,
}

impl MetricWatch {
    /// Returns whether there is nothing to watch for.
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.marks.is_none()
    }

    /// Validates the rules and the milestone schedule.
    ///
    /// # Errors
    /// Fails if either is invalid.
    pub fn validate(&self) -> Result<(), RuleError> {
        if self.rules.len() > MAX_RULES {
            return Err(RuleError::TooManyRules { count: self.rules.len() });
        }

        for (name, rule) in &self.rules {
            let with_rule_name =
                |problem| RuleError::InTable { name: name.clone(), problem: Box::new(problem) };
            rule.validate(name).map_err(with_rule_name)?;
        }
        self.marks.iter().try_for_each(MilestoneSchedule::validate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_listed_in_their_order_with_their_names() {
        for (check, name, _) in RuleCheck::ALL {
            assert_eq!((check.to_string(), serde_json::json!(check)), (name.into(), name.into()));
        }
    }

    #[test]
    fn cli_option_parses_like_a_toml_table() {
        let table = "check = 'stall'\nmetric = 'train:1'\ntime = '5m'\nstop = true";
        let parsed = Rule::parse("slow:check=stall, metric=train:1,time=5m,stop");
        assert_eq!(parsed.ok(), Some(("slow".into(), toml::from_str(table).expect("a rule"))));
        let percent = Rule::parse("idle-gpu:percent=70").map(|(_, rule)| rule.percent);
        assert_eq!(percent.ok(), Some(Some(70.0)));
    }

    #[test]
    fn errors_describe_the_mistake() {
        for (text, expected) in [
            ("stal", "unknown rule `stal`; did you mean `stall`?"),
            ("stall:tme=1s", "did you mean `time`?"),
            ("stall:patience=3", "stall has no setting `patience` (valid: metric, time, stop)"),
            ("stall:time=0s", "expected 1s to 7d"),
            ("overfitting:percent=nan", "expected a number of at least 0"),
            ("overfitting:patience=0", "at least 1"),
            ("not-finite:metric=", "expected names"),
            ("", "expected names"),
        ] {
            let error = Rule::parse(text).expect_err(text).to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
