//! Derives each step's samples and seeds. Checkpoints rely on these functions never changing.

use crate::settings::Settings;

/// What a seed is for.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Shuffle = 0,
    Training = 1,
    Update = 2,
    Validation = 3,
}

/// Derives an independent seed for item `index` of a step or an epoch.
pub(crate) fn derive_seed(seed: u64, purpose: Purpose, round: u64, index: u64) -> u64 {
    [purpose as u64, round, index].into_iter().fold(mix(seed), |hash, part| mix(hash ^ part))
}

/// One round of SplitMix64.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// Caches the current epoch's permutation.
#[derive(Default)]
pub(crate) struct SampleOrder {
    epoch: Option<u64>,
    indices: Vec<usize>,
}

impl SampleOrder {
    /// Returns the microbatches of a step, which counts from 1. A short batch has fewer of them,
    /// rather than smaller ones, because batch norm needs enough samples.
    pub(crate) fn microbatches(&mut self, settings: &Settings, step: u64) -> Vec<&[usize]> {
        let epoch = (step - 1) / settings.steps_per_epoch();
        if self.epoch != Some(epoch) {
            self.start_epoch(settings, epoch);
        }

        let start = ((step - 1) % settings.steps_per_epoch()) as usize * settings.global_batch;
        let size = settings.global_batch.min(settings.samples - start);
        let count = (size * settings.microbatches as usize).div_ceil(settings.global_batch);
        let batch = &self.indices[start..start + size];
        (0..count).map(|part| &batch[part * size / count..(part + 1) * size / count]).collect()
    }

    fn start_epoch(&mut self, settings: &Settings, epoch: u64) {
        self.epoch = Some(epoch);
        self.indices.clear();
        self.indices.extend(0..settings.samples);

        if settings.shuffle {
            for last in 1..settings.samples as u64 {
                let other = derive_seed(settings.seed, Purpose::Shuffle, epoch, last) % (last + 1);
                self.indices.swap(last as usize, other as usize);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_epoch_uses_every_sample_once() {
        for seed in 0..300 {
            let samples = 1 + mix(seed) as usize % 90;
            let batch = 1 + mix(seed + 1000) as usize % 40;
            let count = 1 + mix(seed + 2000) as usize % batch;
            let settings = Settings::new(samples, batch).microbatches(count as u32).seed(seed);

            let mut seen = Vec::new();
            for step in 1..=settings.steps_per_epoch() {
                let mut order = SampleOrder::default();
                let parts = order.microbatches(&settings, step + settings.steps_per_epoch());
                assert!(parts.len() <= count);
                assert!(parts.iter().all(|part| (1..=batch.div_ceil(count)).contains(&part.len())));
                seen.extend(parts.concat());
            }
            seen.sort_unstable();
            assert_eq!(seen, Vec::from_iter(0..samples), "seed {seed}");
        }
    }
}
