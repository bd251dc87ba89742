//! Dropout (Srivastava et al. 2014) whose mask is a pure function of seed, step, microbatch and
//! place in the model. So it does not depend on the rank, and is the same when a forward pass is
//! computed again.

use burn::tensor::{Tensor, TensorData};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use crate::fused::{apply, input};
use crate::mode::{Mode, StepKey};
use crate::{gpu, random};

/// Zeroes elements with probability `rate` and scales the others by 1 / (1 − rate), in training
/// only. `place` names the layer and must be unique in the model.
pub fn dropout(x: Tensor<2>, rate: f32, place: &str, mode: Mode) -> Tensor<2> {
    let Mode::Train(key) = mode else { return x };
    if rate <= 0.0 {
        return x;
    }
    let (mask, shape) = (Mask::new(rate, place, key), x.dims());
    if let Some(gpu) = input(x.clone()).gpu() {
        return apply(gpu::dropout::Dropout { gpu, mask }, [input(x)]);
    }
    let mask = TensorData::new(mask.factors(shape[0] * shape[1]), shape);
    // On the same device as `x`, whether that tracks gradients or not.
    let mask = Tensor::<2>::from_data(mask, &x.device());
    x * mask
}

/// Each element has one draw of 32 bits from ChaCha8.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mask {
    pub seed: [u8; 32],
    /// Of 2^32 equally likely draws, those below are dropped.
    pub dropped: u64,
    /// The factor of the others.
    pub scale: f32,
}

impl Mask {
    pub(crate) fn new(rate: f32, place: &str, key: StepKey) -> Self {
        let (step, microbatch) = (key.step.to_le_bytes(), key.microbatch.to_le_bytes());
        let parts = [&key.seed.to_le_bytes()[..], &step, &microbatch, place.as_bytes()];
        Self {
            seed: random::stream("cohort dropout mask", &parts).get_seed(),
            dropped: (f64::from(rate) * 4_294_967_296.0) as u64,
            scale: 1.0 / (1.0 - rate),
        }
    }

    pub(crate) fn factors(self, elements: usize) -> Vec<f32> {
        let mut generator = ChaCha8Rng::from_seed(self.seed);
        let keep = |draw: u32| if u64::from(draw) < self.dropped { 0.0 } else { self.scale };
        (0..elements).map(|_| keep(generator.next_u32())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mask_is_a_function_of_its_key_and_drops_the_asked_share() {
        let key = StepKey { seed: 1, step: 2, microbatch: 3 };
        let mask = |place, key| Mask::new(0.25, place, key).factors(100_000);
        let first = mask("layers.0.mlp", key);
        assert_eq!(first, mask("layers.0.mlp", key));
        assert_ne!(first, mask("layers.1.mlp", key));
        assert_ne!(first, mask("layers.0.mlp", StepKey { microbatch: 4, ..key }));
        let dropped = first.iter().filter(|&&x| x == 0.0).count();
        assert!((24_000..26_000).contains(&dropped), "{dropped}");
        assert!(first.iter().all(|&x| x == 0.0 || x == 1.0 / 0.75));
    }
}
