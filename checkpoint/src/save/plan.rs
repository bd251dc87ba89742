//! Decides which rank writes each tensor that several ranks hold.

use std::ops::Range;

/// Partitions tensors with the given lengths into one contiguous run per rank, minimizing the
/// largest run. The last ranks may get none.
///
/// This is linear partitioning, by binary search for the smallest possible capacity.
pub fn partition_tensors(lengths: &[usize], world_size: u32) -> Vec<Range<usize>> {
    let rank_count = world_size.max(1) as usize;
    let largest = lengths.iter().copied().max().unwrap_or(0) as u128;
    let total: u128 = lengths.iter().map(|l| *l as u128).sum();

    let mut low = largest;
    let mut high = total.max(largest);
    while low < high {
        let middle = low + (high - low) / 2;
        if pack_greedily(lengths, middle).len() <= rank_count {
            high = middle;
        } else {
            low = middle + 1;
        }
    }

    let mut shares = pack_greedily(lengths, low);
    shares.resize(rank_count, lengths.len()..lengths.len());
    shares
}

/// Divides the lengths into runs of at most `capacity` each. Every single length must fit.
fn pack_greedily(lengths: &[usize], capacity: u128) -> Vec<Range<usize>> {
    let mut runs = Vec::new();
    let mut start = 0;
    let mut run_size = 0u128;
    for (index, length) in lengths.iter().enumerate() {
        if run_size + *length as u128 > capacity && index > start {
            runs.push(start..index);
            start = index;
            run_size = 0;
        }
        run_size += *length as u128;
    }

    if start < lengths.len() {
        runs.push(start..lengths.len());
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_tensor_has_one_writer_and_the_largest_share_is_minimal() {
        // Each case is (tensor lengths, world size, expected size of the largest share).
        let cases: [(&[usize], u32, usize); 7] = [
            (&[], 3, 0),
            (&[5], 1, 5),
            (&[5], 4, 5),
            (&[1, 1, 1, 1], 2, 2),
            (&[10, 1, 1, 1, 10], 3, 10),
            (&[4, 4, 4, 4, 4, 4], 4, 8),
            (&[0, 0, 7, 0], 2, 7),
        ];

        for (lengths, world_size, optimum) in cases {
            let shares = partition_tensors(lengths, world_size);
            assert_eq!(shares.len(), world_size as usize, "{lengths:?}");
            let covered: Vec<usize> = shares.iter().cloned().flatten().collect();
            assert_eq!(covered, (0..lengths.len()).collect::<Vec<_>>(), "{lengths:?}");
            let sum = |share: &Range<usize>| lengths[share.clone()].iter().sum::<usize>();
            let largest = shares.iter().map(sum).max().expect("one share at least");
            assert_eq!(largest, optimum, "{lengths:?} over {world_size}");
        }
    }
}
