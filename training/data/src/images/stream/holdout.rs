//! Splits a stream's images into a training and a validation set. The held-out images come from all
//! parts of the data, so that they are representative even if the data are sorted.

use std::sync::Arc;

/// The images that belong to one split. Lists are sorted.
#[derive(Clone, Debug)]
pub(super) enum ImageSelection {
    AllExcept(Arc<[u64]>),
    Only(Arc<[u64]>),
}

impl ImageSelection {
    /// Converts an image's number within the split to its number within the channel.
    pub(super) fn channel_image(&self, number: u64) -> u64 {
        let excluded = match self {
            Self::Only(images) => return images[number as usize],
            Self::AllExcept(excluded) => excluded,
        };

        // Count the excluded images before the result. `excluded[i] - i` selected images precede
        // the excluded image `i`.
        let mut candidates = 0..excluded.len();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            if excluded[middle] - middle as u64 <= number {
                candidates.start = middle + 1;
            } else {
                candidates.end = middle;
            }
        }
        number + candidates.start as u64
    }
}

/// Cuts `0..total` into `count` equal parts, and picks a pseudo-random number from each. A fixed
/// stride could hit only one class, if the classes take turns. `count` must not exceed `total`.
pub(super) fn spread_evenly(count: u64, total: u64) -> impl Iterator<Item = u64> {
    (0..count).map(move |part| {
        let start = part * total / count;
        let end = (part + 1) * total / count;
        let hash = blake3::derive_key("cohort image stream sample 1", &part.to_le_bytes());
        start + u64::from_le_bytes(std::array::from_fn(|byte| hash[byte])) % (end - start)
    })
}
