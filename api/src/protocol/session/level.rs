//! Compatibility levels, which a worker and its leader exchange when a session opens.
//!
//! The level rises when a release sends something that the release before it cannot read. A rolling
//! upgrade spans two levels, and both sides refuse a peer below that.

use serde::{Deserialize, Serialize};

/// The level of this release. It adds profiles, FP8, revised transforms, and the choice of data
/// files by Python algorithms.
pub const CURRENT_LEVEL: u32 = 9;
/// The lowest level that a peer may have: that of release 749135a6.
pub const OLDEST_LEVEL: u32 = 8;

/// The kind of collective operations that a job's ranks use.
///
/// It is sent as a number, because ranks of level 8 expect one: 3 for flat, and 8 or more for
/// hierarchical.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u32", into = "u32")]
pub enum Collectives {
    /// Needs less GPU memory, but sends more bytes.
    Flat,
    /// Sums within each host first.
    Hierarchical,
}

const FLAT_CODE: u32 = 3;
const HIERARCHICAL_CODE: u32 = 8;

impl From<u32> for Collectives {
    fn from(code: u32) -> Self {
        if code <= FLAT_CODE { Self::Flat } else { Self::Hierarchical }
    }
}

impl From<Collectives> for u32 {
    fn from(collectives: Collectives) -> Self {
        match collectives {
            Collectives::Flat => FLAT_CODE,
            Collectives::Hierarchical => HIERARCHICAL_CODE,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ids::Generation;
    use crate::protocol::session::RankOrder;

    #[test]
    fn the_peers_order_has_the_form_that_level_8_uses() {
        let order = |collectives| RankOrder::Peers {
            generation: Generation(1),
            addresses: Vec::new(),
            collectives,
        };
        assert_eq!(json!(order(Collectives::Flat))["level"], 3);
        assert_eq!(json!(order(Collectives::Hierarchical))["level"], 8);

        // A leader of level 8 sends the lowest level of the gang's workers, or 3.
        for (level, collectives) in
            [(3, Collectives::Flat), (8, Collectives::Hierarchical), (9, Collectives::Hierarchical)]
        {
            let sent = json!({"order": "peers", "generation": 1, "addresses": [], "level": level});
            let received: RankOrder = serde_json::from_value(sent).expect("an order");
            assert_eq!(received, order(collectives));
        }
    }
}
