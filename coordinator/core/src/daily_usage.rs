//! Daily resource usage, and the spending totals that count against a project's budget.

use std::collections::BTreeMap;
use std::fmt;

use api::budget::BudgetPeriod;
use api::cost::Cost;
use api::records::JobStatus;
use api::spending::SpendingLine;
use jiff::civil::{Date, date};
use serde::{Deserialize, Serialize};

use crate::decision::{Millis, Rejection};
use crate::text::quoted;

pub(crate) const DAY_MS: u64 = 86_400_000;

/// How many days of daily totals are kept: one month. If a cluster was stopped for longer, older
/// usage is booked on the earliest of these days.
pub(crate) const RETAINED_DAYS: u64 = 31;

const EPOCH: Date = date(1970, 1, 1);

/// A UTC day, counted from the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct UtcDay(pub(crate) u64);

impl UtcDay {
    pub(crate) fn from_time(time: Millis) -> Self {
        Self(time.0 / DAY_MS)
    }

    fn date(self) -> Date {
        EPOCH.saturating_add(std::time::Duration::from_secs(self.0.saturating_mul(86_400)))
    }

    pub(crate) fn first_of_month(self) -> Self {
        Self(self.0 + 1 - self.date().day() as u64)
    }

    pub(crate) fn month_label(self) -> String {
        self.to_string().chars().take("2026-01".len()).collect()
    }

    /// Parses a day (`2026-12-27`) or a month (`2026-12`), and returns its first and last day.
    pub(crate) fn parse_range(text: &str) -> Result<(Self, Self), Rejection> {
        let date_range = match text.len() {
            7 => format!("{text}-01").parse::<Date>().ok().map(|it| (it, it.last_of_month())),
            10 => text.parse::<Date>().ok().map(|it| (it, it)),
            _ => None,
        };

        let to_day =
            |it: Date| u64::try_from(it.duration_since(EPOCH).as_hours() / 24).ok().map(Self);
        date_range.and_then(|(first, last)| to_day(first).zip(to_day(last))).ok_or_else(|| {
            let expected = "expected a date such as 2026-03-31, or a month such as 2026-03";
            Rejection::Invalid(format!("{} is not a valid date: {expected}", quoted(text)))
        })
    }
}

impl fmt::Display for UtcDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.date())
    }
}

/// Time spent on workers, and its cost.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ResourceUsage {
    pub(crate) cost: Cost,
    gpu_ms: u64,
}

impl ResourceUsage {
    /// Returns the usage of a workload's current gang (all its placed ranks) over `milliseconds`.
    pub(crate) fn from_gang(status: &JobStatus, milliseconds: u64) -> Self {
        let mut cost = Cost::default();
        // Adds the price of that time to `cost`.
        status.charge_gang(&mut cost, milliseconds);
        let gpus: usize = status.gang.iter().map(|placement| placement.gpus.len()).sum();
        Self { cost, gpu_ms: milliseconds.saturating_mul(gpus as u64) }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.cost = self.cost.plus(other.cost);
        self.gpu_ms = self.gpu_ms.saturating_add(other.gpu_ms);
    }

    pub(crate) fn to_report_line(self, group: Vec<String>) -> SpendingLine {
        let total = self.cost.total();
        let seconds = |ms: u64| ms as f64 / 1e3;
        SpendingLine {
            group,
            slot_seconds: seconds(total.rank_ms),
            spot_slot_seconds: seconds(self.cost.spot.rank_ms),
            unpriced_slot_seconds: seconds(self.cost.unpriced_ms()),
            gpu_seconds: seconds(self.gpu_ms),
            cost: (total.priced_ms > 0).then_some(total.paid),
            spot_savings: (total.priced_ms > 0).then_some(total.on_demand - total.paid),
        }
    }
}

/// The totals needed to enforce a project's budget. They stay in Raft instead of moving to the
/// archive in the object store, so the budget is enforced even while the archive is unreadable.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProjectSpending {
    total: f64,
    /// The amount paid on each recent day.
    #[serde(rename = "days")]
    daily_totals: BTreeMap<u64, f64>,
}

impl ProjectSpending {
    pub(crate) fn add(&mut self, day: UtcDay, usage: &ResourceUsage) {
        let paid = usage.cost.total().paid;
        self.total += paid;
        *self.daily_totals.entry(day.0).or_default() += paid;
        self.daily_totals.retain(|recorded_day, _| recorded_day + RETAINED_DAYS >= day.0);
    }

    /// Returns the amount paid in the period that contains `now`.
    pub(crate) fn total_in_period(&self, period: BudgetPeriod, now: Millis) -> f64 {
        let first_day = match period {
            BudgetPeriod::Day => UtcDay::from_time(now),
            BudgetPeriod::Month => UtcDay::from_time(now).first_of_month(),
            BudgetPeriod::Total => return self.total,
        };
        self.daily_totals.range(first_day.0..).fold(0.0, |sum, (_, paid)| sum + paid)
    }
}
