//! Spending queries and reports. Usage is measured in *slots*: a slot is a worker's capacity for
//! one process.

use serde::{Deserialize, Serialize};

use crate::budget::{Budget, BudgetStatus};
use crate::display::format_money;
use crate::ids::Name;
use crate::units::TimeSpan;

/// A request for a spending report. Days are in UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SpendingQuery {
    /// The first day or month. Defaults to the start of the month of `to`.
    pub from: Option<String>,
    /// The last day or month. Defaults to today.
    pub to: Option<String>,
    /// The dimensions to group by: `project`, `user`, `kind`, `day`, `month` or `tag:KEY`. Defaults
    /// to `project`.
    #[serde(rename = "by")]
    pub group_by: Vec<String>,
    /// The unused time after which an endpoint or notebook is reported as idle. Defaults to 30
    /// minutes.
    #[serde(rename = "idle")]
    pub idle_threshold: Option<TimeSpan>,
}

/// A spending report, which includes running workloads up to the time of the request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SpendingReport {
    /// The first day.
    pub from: String,
    /// The last day.
    pub to: String,
    /// The dimensions that make up each line's `group`.
    #[serde(rename = "by")]
    pub group_by: Vec<String>,
    /// The groups, most expensive first, or in time order if the first dimension is a day or month.
    pub lines: Vec<SpendingLine>,
    /// The sum of all lines.
    pub total: SpendingLine,
    /// The projects that have a budget.
    pub budgets: Vec<BudgetLine>,
    /// The endpoints and notebooks that hold slots but are unused.
    #[serde(rename = "idle")]
    pub idle_resources: Vec<IdleResource>,
}

/// The usage and cost of one group.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SpendingLine {
    /// The group's value for each dimension. A value is empty if the work had no such tag, or no
    /// user.
    pub group: Vec<String>,
    /// The total slot time, where each process takes one slot.
    pub slot_seconds: f64,
    /// The slot time on spot hosts.
    pub spot_slot_seconds: f64,
    /// The slot time on hosts without a price.
    pub unpriced_slot_seconds: f64,
    /// The total GPU time.
    pub gpu_seconds: f64,
    /// The cost of the priced slots. `None` if no slot had a price.
    #[serde(rename = "paid")]
    pub cost: Option<f64>,
    /// How much more the priced slots would have cost on demand.
    #[serde(rename = "saved")]
    pub spot_savings: Option<f64>,
}

impl SpendingLine {
    /// The column names for [`SpendingLine::cells`].
    pub const HEADER: [&str; 5] = ["paid", "saved by spot", "slot-hours", "on spot", "GPU-hours"];

    /// Formats the numbers as table cells.
    pub fn cells(&self) -> [String; 5] {
        let format_hours = |seconds: f64| format!("{:.3}", seconds / 3600.0);
        let slot_seconds = self.slot_seconds;
        let spot_seconds = self.spot_slot_seconds;
        let gpu_seconds = self.gpu_seconds;
        [
            format_optional_money(self.cost),
            format_optional_money(self.spot_savings),
            format_hours(slot_seconds),
            format_hours(spot_seconds),
            format_hours(gpu_seconds),
        ]
    }

    /// Returns a warning if some hosts had no price.
    pub fn unpriced_warning(&self) -> Option<String> {
        (self.unpriced_slot_seconds > 0.0).then(|| {
            format!(
                "{:.1} slot-seconds ran on workers without `worker.price_per_hour`: no amount or budget includes them",
                self.unpriced_slot_seconds
            )
        })
    }
}

/// Formats an amount for a table, or `-` if it is unknown.
pub fn format_optional_money(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), format_money)
}

/// A budget in its current period.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BudgetLine {
    /// The project's name.
    pub project: String,
    /// The budget.
    pub budget: Budget,
    /// The amount spent so far.
    pub spent: f64,
    /// The resulting budget status.
    #[serde(rename = "standing")]
    pub status: BudgetStatus,
}

impl BudgetLine {
    /// The column names for [`BudgetLine::cells`].
    pub const HEADER: [&str; 4] = ["project", "budget", "spent", "state"];

    /// Formats the line as table cells.
    pub fn cells(&self) -> [String; 4] {
        let state = match (&self.status.hold_reason, &self.status.warning) {
            (Some(_), _) => "spent: new work is queued",
            (None, Some(_)) if Some(self.spent) >= self.budget.amount => "spent",
            (None, Some(_)) => "warning",
            (None, None) => "ok",
        };
        [self.project.clone(), self.budget.to_string(), format_money(self.spent), state.to_owned()]
    }
}

/// An endpoint without requests, or a notebook without activity.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IdleResource {
    /// `endpoint` or `notebook`.
    pub kind: String,
    /// The name of the endpoint or notebook.
    pub name: Name,
    /// The owning project.
    pub project: String,
    /// The user who created the resource.
    pub user: String,
    /// A lower bound on the time since the last use.
    pub idle_ms: u64,
    /// Number of slots held.
    pub slots: usize,
    /// Number of GPUs held.
    pub gpus: usize,
    /// The hourly cost. `None` if no price is known.
    pub price_per_hour: Option<f64>,
}

impl IdleResource {
    /// The column names for [`IdleResource::cells`].
    pub const HEADER: [&str; 8] =
        ["name", "kind", "project", "user", "idle for", "slots", "GPUs", "per hour"];

    /// Formats the resource as table cells.
    pub fn cells(&self) -> [String; 8] {
        [
            self.name.to_string(),
            self.kind.clone(),
            self.project.clone(),
            self.user.clone(),
            crate::display::format_duration(std::time::Duration::from_millis(self.idle_ms)),
            self.slots.to_string(),
            self.gpus.to_string(),
            format_optional_money(self.price_per_hour),
        ]
    }
}
