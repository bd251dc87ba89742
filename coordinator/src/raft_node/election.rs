//! Derives repeatable election timeouts from a seed.

use api::NodeId;

/// Returns a pseudo-random timeout in `ticks..2 * ticks`.
pub(super) fn election_timeout(seed: u64, node: NodeId, term: u64, ticks: usize) -> usize {
    let draw = splitmix64(splitmix64(seed ^ splitmix64(node.0)) ^ term);
    ticks + (draw % ticks as u64) as usize
}

/// The output function of SplitMix64 (Steele, Lea, Flood 2014).
fn splitmix64(seed: u64) -> u64 {
    let z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeouts_are_repeatable_in_range_and_rarely_tie() {
        let mut ties = 0;
        for term in 0..1000 {
            let draw = |node| election_timeout(42, NodeId(node), term, 10);
            assert_eq!(draw(1), draw(1));
            assert!((1..=3).all(|node| (10..20).contains(&draw(node))), "term {term}");
            ties += usize::from(draw(1) == draw(2));
        }

        // One in ten, as for independent draws.
        assert!((50..150).contains(&ties), "{ties} ties in 1000 terms");
    }
}
