//! Flags for project budgets, the cleanup of old runs and models, and host prices.

use api::budget::{Budget, BudgetPeriod};
use api::cleanup::CleanupRules;
use api::config::WorkerSection;
use api::price::Market;
use api::units::TimeSpan;
use clap::Args;

/// A value, or the word `none`. The alias hides the nested `Option` from clap, which would
/// otherwise make the flag's value optional.
type OrNone<T> = Option<T>;

fn parse_amount(text: &str) -> Result<f64, &'static str> {
    let valid_amount = text.parse::<f64>().ok().filter(|it| it.is_finite() && *it >= 0.0);
    valid_amount.ok_or("expected an amount such as 500 or 0.35, without a currency")
}

fn parse_amount_or_none(text: &str) -> Result<OrNone<f64>, &'static str> {
    (text != "none").then(|| parse_amount(text)).transpose()
}

fn parse_duration_or_none(text: &str) -> Result<OrNone<TimeSpan>, &'static str> {
    let duration = (text != "none").then(|| text.parse::<TimeSpan>()).transpose();
    duration.map_err(|_| "expected a time such as 90d or 12h, or `none`")
}

/// Flags that set a project's budget.
#[derive(Clone, Debug, Args)]
pub struct BudgetFlags {
    /// How much the project may spend, in the currency of the workers' prices [default: unchanged;
    /// initially none].
    #[arg(long, value_name = "AMOUNT|none", value_parser = parse_amount_or_none)]
    budget: Option<OrNone<f64>>,
    /// The period that the budget covers [default: unchanged; initially month].
    #[arg(long, value_name = "day|month|total")]
    budget_period: Option<BudgetPeriod>,
    /// Warn once this percentage of the budget is spent [default: unchanged; initially 80].
    #[arg(long, value_name = "PERCENT")]
    budget_warn: Option<u32>,
    /// Whether new work waits once the budget is spent [default: unchanged; initially false].
    #[arg(long, value_name = "true|false", hide_possible_values = true)]
    budget_stops: Option<bool>,
}

impl BudgetFlags {
    /// Updates `budget` with the flags that are set.
    pub fn apply_to(&self, budget: &mut Budget) {
        match self.budget {
            // `--budget none` also resets the other budget settings.
            Some(None) => *budget = Budget::default(),
            Some(amount) => budget.amount = amount,
            None => {}
        }

        budget.period = self.budget_period.unwrap_or(budget.period);
        budget.warn_percent = self.budget_warn.unwrap_or(budget.warn_percent);
        budget.stops = self.budget_stops.unwrap_or(budget.stops);
    }
}

/// Flags that set the cleanup rules for old, unreferenced runs and models.
#[derive(Clone, Debug, Args)]
pub struct CleanupFlags {
    /// Delete unreferenced jobs and commands this long after they end.
    #[arg(long, value_name = "TIME|none", value_parser = parse_duration_or_none)]
    delete_runs_after: Option<OrNone<TimeSpan>>,
    /// Delete the models of unreferenced runs once they have been unused for this long.
    #[arg(long, value_name = "TIME|none", value_parser = parse_duration_or_none)]
    delete_models_after: Option<OrNone<TimeSpan>>,
    /// Move the files of such runs and models to --storage-class after this time.
    #[arg(long, value_name = "TIME|none", value_parser = parse_duration_or_none)]
    move_after: Option<OrNone<TimeSpan>>,
    /// An S3 storage class, such as STANDARD_IA or GLACIER_IR.
    #[arg(long, value_name = "CLASS")]
    storage_class: Option<String>,
}

impl CleanupFlags {
    /// Updates `rules` with the flags that are set.
    pub fn apply_to(&self, rules: &mut CleanupRules) {
        rules.delete_runs_after = self.delete_runs_after.unwrap_or(rules.delete_runs_after);
        rules.delete_models_after = self.delete_models_after.unwrap_or(rules.delete_models_after);
        rules.move_after = self.move_after.unwrap_or(rules.move_after);

        // A storage class only applies to a move rule, so removing that rule removes the class too.
        let previous_class = rules.storage_class.take().filter(|_| rules.move_after.is_some());
        rules.storage_class = self.storage_class.clone().or(previous_class);
    }
}

/// Flags that set a host's price.
#[derive(Clone, Debug, Default, Args)]
pub struct PriceFlags {
    /// The price of the whole host for one hour [default: worker.price_per_hour in cluster.toml].
    #[arg(long, value_name = "AMOUNT", value_parser = parse_amount)]
    pub price: Option<f64>,
    /// Mark the host as a spot host with this on-demand price.
    #[arg(long, value_name = "AMOUNT", value_parser = parse_amount, requires = "price")]
    pub on_demand_price: Option<f64>,
}

impl PriceFlags {
    /// Updates `worker` with the flags that are set.
    pub fn apply_to(&self, worker: &mut WorkerSection) {
        worker.price_per_hour = self.price.unwrap_or(worker.price_per_hour);
        if let Some(price) = self.on_demand_price {
            worker.market = Market::Spot;
            worker.on_demand_price_per_hour = price;
        }
    }
}
