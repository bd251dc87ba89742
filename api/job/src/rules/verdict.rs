//! The results of evaluating a workload's rules.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The evaluation state of a rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RuleState {
    /// The rule does not have enough values yet.
    #[default]
    Waiting,
    /// The workload ended before the rule had enough values.
    Unjudged,
    /// The rule has enough values, and has found nothing so far.
    Watching,
    /// The workload ended without the rule finding anything.
    Passed,
    /// The rule has found a problem.
    Found,
}

crate::impl_display_via_serde!(RuleState);

/// A rule's result for a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleVerdict {
    /// The name of the rule.
    pub rule: String,
    /// The evaluation state.
    pub state: RuleState,
    /// The evidence for the verdict, or a description of the metric values that the rule still
    /// needs.
    pub text: String,
    /// When the leader recorded this.
    pub time_ms: u64,
}

impl fmt::Display for RuleVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            RuleState::Waiting => "waits",
            RuleState::Unjudged => "could not be evaluated",
            RuleState::Watching => "has found nothing so far",
            RuleState::Passed => "found nothing",
            RuleState::Found => "found a problem",
        };
        write!(f, "rule `{}` {state}: {}", self.rule, self.text)
    }
}
