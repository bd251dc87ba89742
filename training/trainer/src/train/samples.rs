//! The sample ledger verifies that each epoch sees every sample exactly once, however often ranks
//! fail or are replaced.
//!
//! Each rank counts and hashes samples at the point where it feeds them to the model. The sums go
//! through the same reduction as the loss, so samples from a discarded step do not count.
//!
//! Hashes are added, so neither order nor rank matters. Each hash has 32 bits, which keeps a step's
//! sum exact in an `f64`. A complete epoch's sum must equal the sum over all samples. If one sample
//! is missing and another is duplicated, the check misses it with probability 2⁻³².

use std::ops::RangeInclusive;

use api::samples::SampleTally;

/// Each epoch has a sample count and a sum of hashes.
const SUMS_PER_EPOCH: usize = 2;

/// The position of a step's samples in the stream of epochs.
#[derive(Clone, Copy, Debug)]
pub struct StepSamples {
    /// The number of samples in the dataset. At least 1.
    pub dataset_len: u64,
    /// Samples drawn before the step.
    pub first: u64,
    /// The number of samples in the step.
    pub count: u64,
    /// Whether the data are a mixture. Its sources have epochs of their own, which are not verified.
    pub is_mixture: bool,
}

impl StepSamples {
    /// Returns the epochs that the step's samples come from.
    fn epochs(&self) -> RangeInclusive<u64> {
        self.first / self.dataset_len..=(self.first + self.count.max(1) - 1) / self.dataset_len
    }

    /// Returns how many sums the step needs, which is the same on every rank.
    pub fn sum_count(&self) -> usize {
        SUMS_PER_EPOCH * self.epochs().count()
    }

    /// Adds the samples `indices`, which start `offset` samples into the step, to `sums`.
    pub fn add(&self, sums: &mut [f64], offset: u64, indices: &[u64]) {
        for (position, index) in (self.first + offset..).zip(indices) {
            let epoch = position / self.dataset_len;
            let slot = SUMS_PER_EPOCH * (epoch - self.first / self.dataset_len) as usize;
            sums[slot] += 1.0;
            sums[slot + 1] += hash(epoch, *index) as f64;
        }
    }

    /// Records the all-reduced sums of a step that is about to be applied.
    ///
    /// # Errors
    /// Fails if a completed epoch did not see every sample exactly once.
    pub fn update_tally(&self, tally: &mut SampleTally, sums: &[f64]) -> Result<(), String> {
        let mut updated = *tally;
        for (epoch, sums) in self.epochs().zip(sums.as_chunks::<SUMS_PER_EPOCH>().0) {
            if epoch != updated.epoch {
                return Err(format!(
                    "step at sample {} has samples of epoch {epoch}, the ledger is in epoch {}",
                    self.first, updated.epoch
                ));
            }

            updated.count += sums[0] as u64;
            updated.digest = updated.digest.wrapping_add(sums[1] as u64);
            if self.first + self.count >= (epoch + 1) * self.dataset_len {
                self.finish_epoch(&mut updated)?;
            }
        }

        *tally = updated;
        Ok(())
    }

    fn finish_epoch(&self, tally: &mut SampleTally) -> Result<(), String> {
        let epoch = tally.epoch;
        let mut verified = tally.epochs_verified;
        if !tally.is_partial && !self.is_mixture {
            let expected =
                (0..self.dataset_len).fold(0u64, |sum, i| sum.wrapping_add(hash(epoch, i)));
            if (tally.count, tally.digest) != (self.dataset_len, expected) {
                return Err(format!(
                    "epoch {epoch} fed {} samples to the model, with digest {:x}; the {} samples \
                     of the data, each once, have digest {expected:x}: this is a bug, please \
                     report it",
                    tally.count, tally.digest, self.dataset_len
                ));
            }
            verified += 1;
        }

        *tally = SampleTally { epochs_verified: verified, epoch: epoch + 1, ..Default::default() };
        Ok(())
    }
}

/// Returns a tally that starts after `samples_drawn` unverified samples.
pub fn tally_starting_at(samples_drawn: u64, dataset_len: u64) -> SampleTally {
    SampleTally {
        epoch: samples_drawn / dataset_len,
        is_partial: !samples_drawn.is_multiple_of(dataset_len),
        ..Default::default()
    }
}

/// Hashes an epoch and a sample to 32 bits, using the MurmurHash3 finaliser (Appleby, 2011).
fn hash(epoch: u64, sample: u64) -> u64 {
    let mut x = sample ^ epoch.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    x = (x ^ (x >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    (x ^ (x >> 33)) >> 32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::train::order::SampleOrder;

    /// Simulates `steps` steps split across `ranks`, lets `tamper` modify rank 0's samples, and
    /// returns the final tally.
    fn simulate_tally(
        dataset_len: u64,
        global_batch: u64,
        steps: u64,
        ranks: u64,
        mut tamper: impl FnMut(u64, &mut Vec<u64>),
    ) -> Result<SampleTally, String> {
        let mut order = SampleOrder::new(3, dataset_len);
        let mut tally = SampleTally::default();
        for step in 0..steps {
            let samples = StepSamples {
                dataset_len,
                first: step * global_batch,
                count: global_batch,
                is_mixture: false,
            };
            let mut sums = vec![0.0; samples.sum_count()];
            for rank in 0..ranks {
                let from = global_batch * rank / ranks;
                let to = global_batch * (rank + 1) / ranks;
                let mut indices = order.samples(samples.first + from, to - from);
                if rank == 0 {
                    tamper(step, &mut indices);
                }
                samples.add(&mut sums, from, &indices);
            }
            samples.update_tally(&mut tally, &sums)?;
        }
        Ok(tally)
    }

    #[test]
    fn whole_passes_are_verified_for_any_batch_and_ranks() {
        for (dataset_len, global_batch, steps) in
            [(100, 10, 25), (101, 8, 50), (7, 64, 9), (1, 1, 4), (5, 5, 3)]
        {
            let single_rank =
                simulate_tally(dataset_len, global_batch, steps, 1, |_, _| {}).expect("each once");
            assert_eq!(
                single_rank.epochs_verified,
                steps * global_batch / dataset_len,
                "{dataset_len} {global_batch}"
            );
            assert_eq!(single_rank.count, steps * global_batch % dataset_len);
            assert_eq!(
                simulate_tally(dataset_len, global_batch, steps, 3, |_, _| {}),
                Ok(single_rank)
            );
        }
    }

    #[test]
    fn duplicated_or_missing_sample_is_detected() {
        let swapped = |step: u64, indices: &mut Vec<u64>| {
            if step == 4 {
                indices[0] = (indices[0] + 1) % 101;
            }
        };
        let error = simulate_tally(101, 8, 50, 2, swapped).expect_err("one came twice");
        assert!(error.starts_with("epoch 0 fed 101 samples"), "{error}");

        let dropped = |step: u64, indices: &mut Vec<u64>| {
            if step == 20 {
                indices.pop();
            }
        };
        let error = simulate_tally(101, 8, 50, 2, dropped).expect_err("one is missing");
        assert!(error.starts_with("epoch 1 fed 100 samples"), "{error}");
    }

    #[test]
    fn an_incomplete_pass_is_not_verified() {
        let dataset_len = 10;
        let global_batch = 4;
        let mut tally = tally_starting_at(8, dataset_len);
        let mut order = SampleOrder::new(3, dataset_len);
        for step in 2..8 {
            let samples = StepSamples {
                dataset_len,
                first: step * global_batch,
                count: global_batch,
                is_mixture: false,
            };
            let mut sums = vec![0.0; samples.sum_count()];
            samples.add(&mut sums, 0, &order.samples(samples.first, global_batch));
            samples.update_tally(&mut tally, &sums).expect("each once");
        }
        assert_eq!((tally.epochs_verified, tally.epoch, tally.count), (2, 3, 2));
    }
}
