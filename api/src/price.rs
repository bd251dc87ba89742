//! Host prices, and the *market* in which a host is bought: on-demand or spot.
//!
//! Prices are for one hour of the whole host, in any currency that is the same on all workers. A
//! *slot* is the capacity for one task. Its price is the host's price divided by the number of
//! slots.

use serde::{Deserialize, Serialize};

/// How a host is paid for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Market {
    /// The user keeps the host as long as needed.
    #[default]
    OnDemand,
    /// The provider can reclaim the host at any time.
    Spot,
}

api_job::impl_display_via_serde!(Market);

/// The market and the prices of a host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostPrice {
    /// The market.
    pub market: Market,
    /// Price per hour. `None` if unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub price: Option<f64>,
    /// Hourly on-demand price of the same host. For an on-demand host, it defaults to `price`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_demand: Option<f64>,
}

impl HostPrice {
    /// Returns the price of one of the host's `slots`. An invalid price counts as unknown.
    pub fn per_slot(&self, slots: u32) -> SlotRate {
        let is_valid_price = |price: &f64| price.is_finite() && *price >= 0.0;
        let on_demand = self.on_demand.or(match self.market {
            Market::OnDemand => self.price,
            Market::Spot => None,
        });
        let host_prices = self.price.filter(is_valid_price).zip(on_demand.filter(is_valid_price));

        let slot_count = f64::from(slots.max(1));
        let prices = host_prices.map(|(paid, on_demand)| Prices {
            paid: paid / slot_count,
            on_demand: on_demand / slot_count,
        });
        SlotRate { market: self.market, prices }
    }
}

/// The price of a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotRate {
    /// The market of the slot's host.
    pub market: Market,
    /// The prices. `None` if unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prices: Option<Prices>,
}

/// Prices per hour.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Prices {
    /// The price that is paid.
    pub paid: f64,
    /// The price on demand.
    pub on_demand: f64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_costs_its_part_of_the_host() {
        let spot = HostPrice { market: Market::Spot, price: Some(1.0), on_demand: Some(4.0) };
        let prices = spot.per_slot(4).prices;
        assert_eq!(prices, Some(Prices { paid: 0.25, on_demand: 1.0 }));

        let on_demand_host = HostPrice { price: Some(4.0), ..HostPrice::default() };
        assert_eq!(on_demand_host.per_slot(2).prices, Some(Prices { paid: 2.0, on_demand: 2.0 }));

        for unpriced_host in [
            HostPrice::default(),
            HostPrice { on_demand: None, ..spot },
            HostPrice { price: Some(-1.0), ..spot },
            HostPrice { on_demand: Some(f64::NAN), ..spot },
        ] {
            assert_eq!(unpriced_host.per_slot(4).prices, None, "{unpriced_host:?}");
        }
    }
}
