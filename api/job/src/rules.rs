//! Rules that watch a job or command: their settings, and what they have found. Workers judge the points
//! (`worker/src/rules`), and the leader records the results.

mod marks;
mod verdict;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::marks::{MARKS_MAX, Mark, Marks};
pub use self::verdict::{RuleState, Verdict};
use crate::document;
use crate::units::Span;

/// Most rules of a job: SageMaker allows 20 of each of its two sorts.
pub const RULES_MAX: usize = 40;
/// Longest name of a rule or of its metric, in bytes.
const NAME_BYTES_MAX: usize = 256;
/// The bounds of `time`.
const TIMES: (Span, Span) = (Span::seconds(1), Span::seconds(7 * 86_400));

/// Rules by their names.
pub type Rules = BTreeMap<String, Rule>;

/// What a rule looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Check {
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
    /// Nothing happens.
    Stall,
    /// A process hardly uses a processor.
    IdleCpu,
    /// A GPU is hardly used.
    IdleGpu,
}

impl Check {
    /// Each with its name, and the settings that it has besides `check` and `stop`.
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

    fn entry(self) -> (Self, &'static str, &'static str) {
        Self::ALL[self as usize]
    }
}

crate::displayed_as_written!(Check);

/// A rule. The defaults of its settings depend on its check.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table such as { stop = true }")]
pub struct Rule {
    /// What it looks for; absent: the check that has the rule's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check: Option<Check>,
    /// Whether it stops the job when it finds something. Otherwise it only reports.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stop: bool,
    /// The metric that it watches; absent: it chooses one by the names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metric: Option<String>,
    /// The training loss, with which it compares.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub train_metric: Option<String>,
    /// It ignores the values up to this step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
    /// Fewest values of which it takes a mean.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<u64>,
    /// Number of bad values in a row that make a finding.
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
    pub time: Option<Span>,
}

impl Rule {
    /// Reads `NAME` or `NAME:KEY=VALUE,…`, where `stop` needs no value.
    ///
    /// # Errors
    /// If it is no valid rule.
    pub fn parse(text: &str) -> Result<(String, Self), String> {
        let (name, settings) = text.split_once(':').unwrap_or((text, ""));
        let setting = |text: &str| {
            let (key, value) = text.split_once('=').unwrap_or((text, "true"));
            let (key, value) = (key.trim(), value.trim());
            let typed = value.parse::<toml::Value>().ok().filter(|_| !key.ends_with("metric"));
            (key.to_owned(), typed.unwrap_or_else(|| value.into()))
        };
        let table: toml::Table =
            settings.split(',').filter(|it| !it.trim().is_empty()).map(setting).collect();
        let rule: Self = document::from_table(table, name).map_err(|error| error.to_string())?;
        rule.validate(name).map_err(|problem| format!("`{name}`: {problem}"))?;
        Ok((name.to_owned(), rule))
    }

    /// What it looks for if it has this name.
    pub fn check_of(&self, name: &str) -> Option<Check> {
        self.check.or_else(|| Some(Check::ALL.iter().find(|entry| entry.1 == name)?.0))
    }

    /// # Errors
    /// If a setting is out of range, or would have no effect.
    pub fn validate(&self, name: &str) -> Result<(), String> {
        let names = [Some(name), self.metric.as_deref(), self.train_metric.as_deref()];
        if !names.into_iter().flatten().all(is_name) {
            return Err(format!(
                "expected names of 1 to {NAME_BYTES_MAX} bytes without control characters"
            ));
        }
        let Some(check) = self.check_of(name) else {
            let unknown = document::unknown("rule", name, &Check::ALL.map(|entry| entry.1));
            return Err(format!("{unknown}; a rule with a name of your own needs `check`"));
        };
        for (key, value) in [("percent", self.percent), ("threshold", self.threshold)] {
            if let Some(value) = value.filter(|value| !(0.0..f64::INFINITY).contains(value)) {
                return Err(format!("{key} = {value}: expected a number of at least 0"));
            }
        }
        if self.window == Some(0) || self.patience == Some(0) {
            return Err("window and patience must be at least 1".into());
        }
        if let Some(time) = self.time.filter(|time| !(TIMES.0..=TIMES.1).contains(time)) {
            return Err(format!("time = {time}: expected {} to {}", TIMES.0, TIMES.1));
        }
        let own: Vec<&str> = check.entry().2.split(' ').chain(["stop"]).collect();
        let set = serde_json::json!(Self { check: None, ..self.clone() });
        let mut keys = set.as_object().into_iter().flat_map(|set| set.keys());
        match keys.find(|key| !own.contains(&key.as_str())) {
            Some(key) => Err(format!("{check} has no `{key}` (it has: {})", own.join(", "))),
            None => Ok(()),
        }
    }
}

fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
}

/// What a worker looks for in the points of a process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Watch {
    /// The rules of the workload.
    pub rules: Rules,
    /// The values that its owner needs at once.
    pub marks: Option<Marks>,
}

impl Watch {
    /// Whether there is nothing to look for.
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.marks.is_none()
    }

    /// # Errors
    /// If a rule or the marks are not valid.
    pub fn validate(&self) -> Result<(), String> {
        if self.rules.len() > RULES_MAX {
            return Err(format!("{} rules, expected at most {RULES_MAX}", self.rules.len()));
        }
        for (name, rule) in &self.rules {
            let named = |problem| format!("rules.{}: {problem}", name.escape_debug());
            rule.validate(name).map_err(named)?;
        }
        self.marks.iter().try_for_each(Marks::validate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_listed_in_their_order_with_their_names() {
        for (check, name, _) in Check::ALL {
            assert_eq!((check.to_string(), serde_json::json!(check)), (name.into(), name.into()));
        }
    }

    #[test]
    fn an_option_says_the_same_as_a_table() {
        let table = "check = 'stall'\nmetric = 'train:1'\ntime = '5m'\nstop = true";
        let parsed = Rule::parse("slow:check=stall, metric=train:1,time=5m,stop");
        assert_eq!(parsed, Ok(("slow".into(), toml::from_str(table).expect("a rule"))));
        let percent = Rule::parse("idle-gpu:percent=70").map(|(_, rule)| rule.percent);
        assert_eq!(percent, Ok(Some(70.0)));
    }

    #[test]
    fn mistakes_are_named() {
        for (text, expected) in [
            ("stal", "unknown rule `stal`; did you mean `stall`?"),
            ("stall:tme=1s", "did you mean `time`?"),
            ("stall:patience=3", "stall has no `patience` (it has: metric, time, stop)"),
            ("stall:time=0s", "expected 1s to 7d"),
            ("overfitting:percent=nan", "expected a number of at least 0"),
            ("overfitting:patience=0", "at least 1"),
            ("not-finite:metric=", "expected names"),
            ("", "expected names"),
        ] {
            let error = Rule::parse(text).expect_err(text);
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
