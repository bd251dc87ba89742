//! Project budgets, and a project's status relative to its budget.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::display::format_money;

/// A project's budget.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Budget {
    /// The amount, in the currency of the workers' prices. `None` if there is no budget.
    pub amount: Option<f64>,
    /// The period that the amount covers.
    pub period: BudgetPeriod,
    /// The percentage of the amount at which a warning is raised.
    pub warn_percent: u32,
    /// Whether new work waits when the amount is spent.
    pub stops: bool,
}

impl Default for Budget {
    fn default() -> Self {
        Self { amount: None, period: BudgetPeriod::Month, warn_percent: 80, stops: false }
    }
}

/// The period that a budget covers. Days and months are in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BudgetPeriod {
    /// Each day.
    Day,
    /// Each calendar month.
    Month,
    /// All time.
    Total,
}

impl FromStr for BudgetPeriod {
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

/// A project's budget status. The status is persisted, so its messages omit the exact spending and
/// change only when a threshold is crossed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BudgetStatus {
    /// How much of the budget is spent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub level: Option<BudgetLevel>,
    /// The warning shown to the project's users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Why the project's new work is on hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "held")]
    pub hold_reason: Option<String>,
}

/// How much of a budget is spent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BudgetLevel {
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
            (Some(value), _) if !(value.is_finite() && value >= 0.0) => {
                Err(BudgetError::InvalidAmount { amount: value })
            }
            (None, _) if !self.is_empty() => Err(BudgetError::MissingAmount),
            (_, 1..=100) => Ok(()),
            (_, percent) => Err(BudgetError::WarningOutOfRange { percent }),
        }
    }

    /// Returns the status of a project, given its spending in the current period.
    pub fn status(&self, project: &str, spent: f64) -> BudgetStatus {
        let Some(amount) = self.amount else { return BudgetStatus::default() };

        let format_warning = |percent_prefix: &str| {
            format!("project `{project}` has spent {percent_prefix}its budget of {self}")
        };
        let (level, warning) = if spent >= amount {
            (BudgetLevel::Spent, Some(format_warning("")))
        } else if spent * 100.0 >= amount * f64::from(self.warn_percent) {
            (
                BudgetLevel::Warning,
                Some(format_warning(&format!("at least {} % of ", self.warn_percent))),
            )
        } else {
            (BudgetLevel::Ok, None)
        };

        let hold_reason = warning.clone().filter(|_| self.stops && level == BudgetLevel::Spent);
        BudgetStatus { level: Some(level), warning, hold_reason }
    }
}

/// Formats the budget like "500.00 a month".
impl fmt::Display for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(limit) = self.amount else { return f.write_str("none") };
        let period = match self.period {
            BudgetPeriod::Day => "a day",
            BudgetPeriod::Month => "a month",
            BudgetPeriod::Total => "in total",
        };
        write!(f, "{} {period}", format_money(limit))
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
    #[error("the budget has no amount: add one, such as --budget 500")]
    MissingAmount,
    /// The warning threshold is not between 1 and 100 percent.
    #[error("found a warning threshold of {percent} %, expected 1 to 100")]
    WarningOutOfRange {
        /// The rejected threshold.
        percent: u32,
    },
}
