//! Dropout (Srivastava et al. 2014) whose mask is a pure function of the seed, step, microbatch and
//! layer. The mask is therefore independent of the rank, and identical when a forward pass is
//! recomputed.

use burn::tensor::{Tensor, TensorData};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use rayon::prelude::*;

use crate::fused::{apply_op, op_input};
use crate::mode::{Mode, StepKey};
use crate::stack::Stack;
use crate::{gpu, random};

/// Zeroes elements with probability `rate` and scales the others by 1 / (1 − rate), in training
/// only. `layer_name` must be unique within the model. `mode` is that of the first microbatch.
pub fn dropout(x: Tensor<2>, rate: f32, layer_name: &str, mode: Mode, stack: Stack) -> Tensor<2> {
    let Mode::Train(key) = mode else { return x };
    if rate <= 0.0 {
        return x;
    }

    if let Some(gpu) = op_input(x.clone()).gpu() {
        let mask = DropoutMask::new(rate, layer_name, key);
        return apply_op(gpu::dropout::GpuDropout { gpu, mask }, [op_input(x)]);
    }

    let shape = x.dims();
    let microbatch_len = stack.part_len(shape[0] * shape[1]);
    let microbatch_factors = |index: usize| {
        let key = StepKey { microbatch: key.microbatch + index as u64, ..key };
        DropoutMask::new(rate, layer_name, key).factors(microbatch_len)
    };
    let factors: Vec<Vec<f32>> =
        (0..stack.microbatches()).into_par_iter().map(microbatch_factors).collect();

    let mask = TensorData::new(factors.concat(), shape);
    // Use the device of `x`, whether or not it tracks gradients.
    let mask = Tensor::<2>::from_data(mask, &x.device());
    x * mask
}

/// A mask defined by one 32-bit ChaCha8 draw per element.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DropoutMask {
    pub seed: [u8; 32],
    /// An element is dropped if its draw is below this value.
    pub drop_threshold: u64,
    /// The scale applied to the remaining elements.
    pub scale: f32,
}

impl DropoutMask {
    pub(crate) fn new(rate: f32, layer_name: &str, key: StepKey) -> Self {
        let step = key.step.to_le_bytes();
        let microbatch = key.microbatch.to_le_bytes();
        let seed_parts = [&key.seed.to_le_bytes()[..], &step, &microbatch, layer_name.as_bytes()];
        Self {
            seed: random::derive_rng("cohort dropout mask", &seed_parts).get_seed(),
            // The rate as a fraction of 2³².
            drop_threshold: (f64::from(rate) * 4_294_967_296.0) as u64,
            scale: 1.0 / (1.0 - rate),
        }
    }

    pub(crate) fn factors(self, elements: usize) -> Vec<f32> {
        let mut rng = ChaCha8Rng::from_seed(self.seed);
        let factor_for =
            |draw: u32| if u64::from(draw) < self.drop_threshold { 0.0 } else { self.scale };
        (0..elements).map(|_| factor_for(rng.next_u32())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mask_is_determined_by_its_key_and_drops_the_requested_fraction() {
        let key = StepKey { seed: 1, step: 2, microbatch: 3 };
        let mask = |layer_name, key| DropoutMask::new(0.25, layer_name, key).factors(100_000);
        let baseline = mask("layers.0.mlp", key);
        assert_eq!(baseline, mask("layers.0.mlp", key));
        assert_ne!(baseline, mask("layers.1.mlp", key));
        assert_ne!(baseline, mask("layers.0.mlp", StepKey { microbatch: 4, ..key }));

        let dropped_count = baseline.iter().filter(|&&x| x == 0.0).count();
        assert!((24_000..26_000).contains(&dropped_count), "{dropped_count}");
        assert!(baseline.iter().all(|&x| x == 0.0 || x == 1.0 / 0.75));
    }
}
