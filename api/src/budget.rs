//! Project budgets, and a project's status relative to its budget.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::shown::amount;

/// A project's budget.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Budget {
    /// The amount, in the currency of the workers' prices. `None` if there is no budget.
    pub amount: Option<f64>,
    /// The period that the amount covers.
    pub period: Period,
    /// The percentage of the amount at which a warning is raised.
    pub warn_percent: u32,
    /// Whether new work waits when the amount is spent.
    pub stops: bool,
}

impl Default for Budget {
    fn default() -> Self {
        Self { amount: None, period: Period::Month, warn_percent: 80, stops: false }
    }
}

/// The period that a budget covers. Days and months are in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Period {
    /// Each day.
    Day,
    /// Each calendar month.
    Month,
    /// All time.
    Total,
}

impl FromStr for Period {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "day" => Ok(Self::Day),
            "month" => Ok(Self::Month),
            "total" => Ok(Self::Total),
            _ => Err("expected day, month or total"),
        }
    }
}

/// A project's budget status. The messages are persisted, so they change only when a threshold is
/// crossed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standing {
    /// How much of the budget is spent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub level: Option<Level>,
    /// The warning shown to the project's users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Why the project's new work is on hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held: Option<String>,
}

/// How much of a budget is spent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// Below the warning threshold.
    Ok,
    /// At or above the warning threshold.
    Warning,
    /// The whole budget is spent.
    Spent,
}

impl Budget {
    /// Returns whether nothing is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Validates the amount and the warning threshold.
    pub fn check(&self) -> Result<(), BudgetError> {
        match (self.amount, self.warn_percent) {
            (Some(found), _) if !(found.is_finite() && found >= 0.0) => {
                Err(BudgetError::InvalidAmount { amount: found })
            }
            (None, _) if !self.is_empty() => Err(BudgetError::MissingAmount),
            (_, 1..=100) => Ok(()),
            (_, found) => Err(BudgetError::WarningOutOfRange { percent: found }),
        }
    }

    /// Returns the status of a project, given its spending in the current period.
    pub fn standing(&self, project: &str, spent: f64) -> Standing {
        let Some(amount) = self.amount else { return Standing::default() };

        let said = |part: &str| format!("project `{project}` has spent {part}its budget of {self}");
        let (level, warning) = if spent >= amount {
            (Level::Spent, Some(said("")))
        } else if spent * 100.0 >= amount * f64::from(self.warn_percent) {
            (Level::Warning, Some(said(&format!("at least {} % of ", self.warn_percent))))
        } else {
            (Level::Ok, None)
        };

        let held = warning.clone().filter(|_| self.stops && level == Level::Spent);
        Standing { level: Some(level), warning, held }
    }
}

/// Formats the budget like "500.00 a month".
impl fmt::Display for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(all) = self.amount else { return f.write_str("none") };
        let period = match self.period {
            Period::Day => "a day",
            Period::Month => "a month",
            Period::Total => "in total",
        };
        write!(f, "{} {period}", amount(all))
    }
}

/// A project's budget is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum BudgetError {
    /// The amount is negative or not finite.
    #[error("found the budget {amount}, expected an amount such as 500")]
    InvalidAmount {
        /// The rejected amount.
        amount: f64,
    },
    /// The budget has settings but no amount.
    #[error("its budget has no amount: add one, such as --budget 500")]
    MissingAmount,
    /// The warning threshold is not between 1 and 100 percent.
    #[error("found a warning at {percent} %, expected 1 to 100")]
    WarningOutOfRange {
        /// The rejected threshold.
        percent: u32,
    },
}
