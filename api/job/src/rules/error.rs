//! The errors of the rules that watch a run.

use super::{MAX_MILESTONES, MAX_NAME_BYTES, MAX_RULES, MAX_TIME, MIN_TIME, RuleCheck};
use crate::document::{DocumentError, unknown_name_message};
use crate::units::TimeSpan;

/// A rule that watches a run is invalid.
#[derive(Debug, thiserror::Error)]
pub enum RuleError {
    /// The settings cannot be parsed.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// A rule given on the command line is invalid.
    #[error("`{name}`: {problem}")]
    InOption {
        /// The rule's name.
        name: String,
        /// The error in the rule.
        problem: Box<RuleError>,
    },
    /// A rule in the `rules` table is invalid.
    #[error("rules.{}: {problem}", name.escape_debug())]
    InTable {
        /// The rule's name.
        name: String,
        /// The error in the rule.
        problem: Box<RuleError>,
    },
    /// A rule or metric name is empty, too long or unprintable.
    #[error("expected names of 1 to {MAX_NAME_BYTES} bytes without control characters")]
    InvalidName,
    /// The rule's name is not that of a built-in check, and its `check` setting is missing.
    #[error(
        "{}; a rule with a custom name needs `check`",
        unknown_name_message("rule", name, &RuleCheck::ALL.map(|(_, check_name, _)| check_name))
    )]
    UnknownRule {
        /// The rule's name.
        name: String,
    },
    /// A setting is negative or not finite.
    #[error("{key} = {value}: expected a number of at least 0")]
    InvalidNumber {
        /// The setting's name.
        key: &'static str,
        /// The rejected value.
        value: f64,
    },
    /// The window or the patience is zero.
    #[error("window and patience must be at least 1")]
    ZeroWindowOrPatience,
    /// The time is outside the allowed range.
    #[error("time = {time}: expected {MIN_TIME} to {MAX_TIME}")]
    TimeOutOfRange {
        /// The rejected time.
        time: TimeSpan,
    },
    /// A setting does not apply to the check.
    #[error("{check} has no setting `{key}` (valid: {})", allowed_keys.join(", "))]
    UnsupportedSetting {
        /// The rule's check.
        check: RuleCheck,
        /// The rejected setting.
        key: String,
        /// The settings that the check accepts.
        allowed_keys: Vec<&'static str>,
    },
    /// There are more rules than allowed.
    #[error("{count} rules, expected at most {MAX_RULES}")]
    TooManyRules {
        /// The number of rules.
        count: usize,
    },
    /// The milestones (`marks`: positions at which a metric's value is recorded) are too many, or
    /// not in ascending order.
    #[error("expected at most {MAX_MILESTONES} ascending marks")]
    InvalidMarks,
}

crate::error_into_message!(RuleError);
