//! What the rules of a workload have found.

use std::fmt;

use serde::{Deserialize, Serialize};

/// How far a rule has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RuleState {
    /// It lacks values.
    #[default]
    Waiting,
    /// The workload has ended while it lacked values.
    Unjudged,
    /// It has values, and has found nothing so far.
    Watching,
    /// The workload has ended, and it has found nothing.
    Passed,
    /// It has found its problem.
    Found,
}

crate::displayed_as_written!(RuleState);

/// What a rule says about a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verdict {
    /// The name of the rule.
    pub rule: String,
    /// How far it has come.
    pub state: RuleState,
    /// Its evidence, or what it lacks.
    pub text: String,
    /// When the leader recorded this.
    pub time_ms: u64,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            RuleState::Waiting => "waits",
            RuleState::Unjudged => "could not judge",
            RuleState::Watching => "has found nothing so far",
            RuleState::Passed => "found nothing",
            RuleState::Found => "found a problem",
        };
        write!(f, "rule `{}` {state}: {}", self.rule, self.text)
    }
}
