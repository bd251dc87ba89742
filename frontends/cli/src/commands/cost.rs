//! Shows what a job has cost, in time and in money. Time is in rank-seconds: the running time
//! summed over all ranks.

use api::cost::Cost;
use api::display::format_money;
use api::records::{Goodput, JobStatus};
use serde_json::json;

use crate::output;

/// Returns the rank-milliseconds spent on recovery and on lost work.
fn wasted_rank_ms(goodput: &Goodput) -> u64 {
    goodput.lost_ms + goodput.recovery_ms
}

/// Returns the totals for --json, in rank-seconds and in the currency of the workers' prices.
pub fn cost_json(status: &JobStatus) -> serde_json::Value {
    let cost = &status.cost;
    let total = status.cost.total();
    let seconds = |milliseconds: u64| milliseconds as f64 / 1e3;
    let is_priced = total.priced_ms > 0;
    json!({
        "rank_seconds": seconds(total.rank_ms),
        "spot_rank_seconds": seconds(cost.spot.rank_ms),
        "on_demand_rank_seconds": seconds(cost.on_demand.rank_ms),
        "lost_rank_seconds": seconds(wasted_rank_ms(&status.goodput)),
        "unpriced_rank_seconds": seconds(cost.unpriced_ms()),
        "paid": is_priced.then_some(total.paid),
        "on_demand_price": is_priced.then_some(total.on_demand),
        "saved": is_priced.then_some(total.on_demand - total.paid),
        "saved_percent": cost.saved_fraction().map(|fraction| fraction * 100.0),
    })
}

/// Prints a line about time and, if prices are known, one about money.
pub fn print_cost(status: &JobStatus) {
    for line in format_cost_lines(&status.cost, &status.goodput) {
        output::print_line(&line);
    }
}

fn format_cost_lines(cost: &Cost, goodput: &Goodput) -> Vec<String> {
    let total = cost.total();
    if total.rank_ms == 0 {
        return Vec::new();
    }

    let seconds = |milliseconds: u64| milliseconds as f64 / 1e3;
    let mut lines = vec![format!(
        "cost                 {:.1} rank-seconds: {:.1} on spot workers, {:.1} on on-demand ones; \
         {:.1} lost (recovery, lost work)",
        seconds(total.rank_ms),
        seconds(cost.spot.rank_ms),
        seconds(cost.on_demand.rank_ms),
        seconds(wasted_rank_ms(goodput)),
    )];

    if total.priced_ms > 0 {
        let savings_note = cost.saved_fraction().map_or_else(String::new, |fraction| {
            format!(
                ": {} saved, {:.1} %",
                format_money(total.on_demand - total.paid),
                fraction * 100.0
            )
        });
        let unpriced_note = match cost.unpriced_ms() {
            0 => String::new(),
            unpriced_ms => {
                format!(
                    "; {:.1} rank-seconds without a price are not included",
                    seconds(unpriced_ms)
                )
            }
        };
        lines.push(format!(
            "  paid {} instead of {} at on-demand prices{savings_note}{unpriced_note}",
            format_money(total.paid),
            format_money(total.on_demand),
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::price::{Market, Prices, SlotRate};

    #[test]
    fn time_without_a_price_is_mentioned() {
        let mut cost = Cost::default();
        assert!(format_cost_lines(&cost, &Goodput::default()).is_empty());

        cost.charge(&SlotRate::default(), 1_500);
        let goodput = Goodput { lost_ms: 200, recovery_ms: 300, ..Goodput::default() };
        assert_eq!(
            format_cost_lines(&cost, &goodput),
            ["cost                 1.5 rank-seconds: 0.0 on spot workers, 1.5 on on-demand \
                 ones; 0.5 lost (recovery, lost work)"]
        );

        let prices = Some(Prices { paid: 3.0, on_demand: 12.0 });
        cost.charge(&SlotRate { market: Market::Spot, prices }, 3_600_000);
        assert_eq!(
            format_cost_lines(&cost, &goodput)[1],
            "  paid 3.00 instead of 12.00 at on-demand prices: 9.00 saved, 75.0 %; 1.5 \
             rank-seconds without a price are not included"
        );
    }
}
