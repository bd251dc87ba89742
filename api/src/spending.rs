//! The question what was spent, and its answer.

use serde::{Deserialize, Serialize};

use crate::budget::{Budget, Standing};
use crate::ids::Name;
use crate::shown::amount;
use crate::units::Span;

/// What a client wants to know. Days are those of UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Request {
    /// The first day or month; absent: the beginning of the month of `to`.
    pub from: Option<String>,
    /// The last day or month; absent: today.
    pub to: Option<String>,
    /// What the sums are for: `project`, `user`, `kind`, `day`, `month` or `tag:KEY`; empty: `project`.
    pub by: Vec<String>,
    /// After this time without use, an endpoint or a notebook is pointed out; absent: 30 minutes.
    pub idle: Option<Span>,
}

/// The answer. It includes what runs, up to the time of the question.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The first day.
    pub from: String,
    /// The last day.
    pub to: String,
    /// What the `group` of each line consists of.
    pub by: Vec<String>,
    /// The most expensive first; in the order of time if they begin with a day or month.
    pub lines: Vec<Line>,
    /// The sum of all lines.
    pub total: Line,
    /// The projects that have a budget.
    pub budgets: Vec<BudgetLine>,
    /// What holds slots and is not used.
    pub idle: Vec<Idle>,
}

/// What one group has used.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Line {
    /// Its values. One is empty if the work had no such tag, or no user.
    pub group: Vec<String>,
    /// Each process has one slot.
    pub slot_seconds: f64,
    /// The part of them on spot hosts.
    pub spot_slot_seconds: f64,
    /// The part of them on hosts without a price.
    pub unpriced_slot_seconds: f64,
    /// The time for which it had GPUs.
    pub gpu_seconds: f64,
    /// The price of the slots that have one; absent: none has.
    pub paid: Option<f64>,
    /// How much more these would have cost on demand.
    pub saved: Option<f64>,
}

impl Line {
    /// The names of [`Line::cells`].
    pub const HEADER: [&str; 5] = ["paid", "saved by spot", "slot-hours", "on spot", "GPU-hours"];

    /// Its numbers for a table.
    pub fn cells(&self) -> [String; 5] {
        let hours = |seconds: f64| format!("{:.3}", seconds / 3600.0);
        let (all, spot, gpus) = (self.slot_seconds, self.spot_slot_seconds, self.gpu_seconds);
        [money(self.paid), money(self.saved), hours(all), hours(spot), hours(gpus)]
    }

    /// What a reader must know if some hosts had no price.
    pub fn caveat(&self) -> Option<String> {
        (self.unpriced_slot_seconds > 0.0).then(|| {
            format!(
                "{:.1} slot-seconds were on workers without `worker.price_per_hour`: no amount and no budget includes them",
                self.unpriced_slot_seconds
            )
        })
    }
}

/// An amount that may be unknown, for a table.
pub fn money(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), amount)
}

/// A budget in its present period.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BudgetLine {
    /// Its project.
    pub project: String,
    /// The budget.
    pub budget: Budget,
    /// What is spent of it.
    pub spent: f64,
    /// What that means.
    pub standing: Standing,
}

impl BudgetLine {
    /// The names of [`BudgetLine::cells`].
    pub const HEADER: [&str; 4] = ["project", "budget", "spent", "state"];

    /// For a table.
    pub fn cells(&self) -> [String; 4] {
        let state = match (&self.standing.held, &self.standing.warning) {
            (Some(_), _) => "spent: new work waits",
            (None, Some(_)) if Some(self.spent) >= self.budget.amount => "spent",
            (None, Some(_)) => "warning",
            (None, None) => "ok",
        };
        [self.project.clone(), self.budget.to_string(), amount(self.spent), state.to_owned()]
    }
}

/// An endpoint without requests, or a notebook without activity.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Idle {
    /// `endpoint` or `notebook`.
    pub kind: String,
    /// Its name.
    pub name: Name,
    /// Its project.
    pub project: String,
    /// Who has created it.
    pub user: String,
    /// It has not been used for at least so long.
    pub idle_ms: u64,
    /// The slots that it holds.
    pub slots: usize,
    /// Its GPUs.
    pub gpus: usize,
    /// What these cost; absent: no price is known.
    pub price_per_hour: Option<f64>,
}

impl Idle {
    /// The names of [`Idle::cells`].
    pub const HEADER: [&str; 8] =
        ["name", "kind", "project", "user", "idle for", "slots", "GPUs", "per hour"];

    /// For a table.
    pub fn cells(&self) -> [String; 8] {
        [
            self.name.to_string(),
            self.kind.clone(),
            self.project.clone(),
            self.user.clone(),
            crate::shown::span(std::time::Duration::from_millis(self.idle_ms)),
            self.slots.to_string(),
            self.gpus.to_string(),
            money(self.price_per_hour),
        ]
    }
}
