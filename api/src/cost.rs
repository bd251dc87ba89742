//! The cost of a job, split between spot and on-demand workers.
//!
//! The cost is stored in the job's record. Each rank is charged from its placement on a worker
//! until its generation (the job's current set of processes) ends. Standby processes and idle task
//! slots are not charged.

use serde::{Deserialize, Serialize};

use crate::price::{Market, SlotRate};

const MS_PER_HOUR: f64 = 3_600_000.0;

/// The usage and cost on the workers of one market (spot or on-demand).
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MarketCost {
    /// Rank-milliseconds: one rank for one millisecond.
    pub rank_ms: u64,
    /// The part of `rank_ms` on workers with known prices.
    pub priced_ms: u64,
    /// The price of `priced_ms`.
    pub paid: f64,
    /// The price of `priced_ms` on on-demand hosts.
    pub on_demand: f64,
}

impl MarketCost {
    fn plus(self, other: Self) -> Self {
        Self {
            rank_ms: self.rank_ms.saturating_add(other.rank_ms),
            priced_ms: self.priced_ms.saturating_add(other.priced_ms),
            paid: self.paid + other.paid,
            on_demand: self.on_demand + other.on_demand,
        }
    }
}

/// The usage and cost on all workers, as of the last write of the job's record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cost {
    /// The cost on spot workers.
    pub spot: MarketCost,
    /// The cost on on-demand workers.
    pub on_demand: MarketCost,
}

impl Cost {
    /// Adds the time that a rank spent on a slot.
    pub fn charge(&mut self, rate: &SlotRate, rank_ms: u64) {
        let entry = match rate.market {
            Market::Spot => &mut self.spot,
            Market::OnDemand => &mut self.on_demand,
        };

        let mut usage = MarketCost { rank_ms, ..MarketCost::default() };
        if let Some(prices) = &rate.prices {
            let hours = rank_ms as f64 / MS_PER_HOUR;
            usage.priced_ms = rank_ms;
            usage.paid = prices.paid * hours;
            usage.on_demand = prices.on_demand * hours;
        }

        *entry = entry.plus(usage);
    }

    /// Returns the sum of two costs.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { spot: self.spot.plus(other.spot), on_demand: self.on_demand.plus(other.on_demand) }
    }

    /// Returns the sum over both markets.
    pub fn total(&self) -> MarketCost {
        self.spot.plus(self.on_demand)
    }

    /// Returns the rank-milliseconds without a known price.
    pub fn unpriced_ms(&self) -> u64 {
        let total = self.total();
        total.rank_ms.saturating_sub(total.priced_ms)
    }

    /// Returns the fraction of the on-demand price that was saved, which is negative if more was
    /// paid. Returns `None` if no price is known.
    pub fn saved_fraction(&self) -> Option<f64> {
        let total = self.total();
        (total.on_demand > 0.0).then(|| 1.0 - total.paid / total.on_demand)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::price::Prices;

    #[test]
    fn unpriced_slots_count_only_as_time() {
        let mut cost = Cost::default();
        let prices = Some(Prices { paid: 0.3, on_demand: 1.2 });
        cost.charge(&SlotRate { market: Market::Spot, prices }, 7_200_000);
        cost.charge(&SlotRate::default(), 1_000);

        let total = cost.total();
        assert_eq!((total.rank_ms, cost.unpriced_ms()), (7_201_000, 1_000));
        assert!((total.paid - 0.6).abs() < 1e-12 && (total.on_demand - 2.4).abs() < 1e-12);
        assert!((cost.saved_fraction().expect("priced") - 0.75).abs() < 1e-12);
        assert_eq!((cost.spot.rank_ms, cost.on_demand.rank_ms), (7_200_000, 1_000));
        assert_eq!(Cost::default().saved_fraction(), None);
    }
}
