//! Image augmentation as a pure function of (seed, step, microbatch, position), so that a sample
//! gets the same transform on any rank and after any restart.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use crate::images::geometry::ImageShape;
use ops::StepKey;

/// The augmentations to apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AugmentOptions {
    /// Maximum random shift in pixels, in each direction. The uncovered border is filled with 0,
    /// the mean of the normalised data.
    pub shift: u32,
    /// Whether to flip images horizontally with probability 0.5.
    pub flip: bool,
}

impl AugmentOptions {
    /// Returns whether all augmentations are off.
    pub fn is_disabled(&self) -> bool {
        *self == Self::default()
    }

    /// Augments one normalised `planes` × `height` × `width` image in place. `scratch` is a buffer
    /// that is reused between calls.
    pub fn apply(
        &self,
        key: StepKey,
        position: u64,
        ImageShape { channels: planes, height, width }: ImageShape,
        image: &mut [f32],
        scratch: &mut Vec<f32>,
    ) {
        assert_eq!(image.len(), planes * height * width, "the image has its shape");

        let mut rng = sample_rng(key, position);
        let offset_count = 2 * self.shift + 1;
        // Always draw all three random numbers, so that one option does not change the effect of
        // another.
        let shift_down = random_below(&mut rng, offset_count) as isize - self.shift as isize;
        let shift_right = random_below(&mut rng, offset_count) as isize - self.shift as isize;
        let is_mirrored = random_below(&mut rng, 2) == 1 && self.flip;
        if (shift_down, shift_right, is_mirrored) == (0, 0, false) {
            return;
        }

        scratch.clear();
        scratch.extend_from_slice(image);
        for plane in 0..planes {
            for row in 0..height {
                for column in 0..width {
                    let source_row = row as isize - shift_down;
                    let source_column = column as isize - shift_right;
                    let is_inside = (0..height as isize).contains(&source_row)
                        && (0..width as isize).contains(&source_column);
                    let index = (plane * height + row) * width + column;
                    image[index] = if is_inside {
                        let row = source_row as usize;
                        let column = source_column as usize;
                        let column = if is_mirrored { width - 1 - column } else { column };
                        scratch[(plane * height + row) * width + column]
                    } else {
                        0.0
                    };
                }
            }
        }
    }
}

/// Seeds the RNG for one position in one microbatch.
fn sample_rng(key: StepKey, position: u64) -> ChaCha8Rng {
    let mut hasher = blake3::Hasher::new_derive_key("cohort image augmentation 1");
    for number in [key.seed, key.step, key.microbatch, position] {
        hasher.update(&number.to_le_bytes());
    }
    ChaCha8Rng::from_seed(*hasher.finalize().as_bytes())
}

/// Draws a number below `bound`. The bias of at most bound / 2^32 does not matter for training.
fn random_below(rng: &mut ChaCha8Rng, bound: u32) -> u32 {
    ((u64::from(rng.next_u32()) * u64::from(bound)) >> 32) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHAPE: ImageShape = ImageShape { channels: 2, height: 3, width: 4 };

    fn test_image() -> Vec<f32> {
        (1..=24).map(|v| v as f32).collect()
    }

    fn augment_test_image(options: AugmentOptions, key: StepKey, position: u64) -> Vec<f32> {
        let mut image = test_image();
        options.apply(key, position, SHAPE, &mut image, &mut vec![9.0; 3]);
        image
    }

    #[test]
    fn augmentation_is_determined_by_the_whole_key_and_position() {
        let options = AugmentOptions { shift: 2, flip: true };
        let key = StepKey { seed: 1, step: 2, microbatch: 3 };
        let other_keys = [
            StepKey { seed: 9, ..key },
            StepKey { step: 9, ..key },
            StepKey { microbatch: 9, ..key },
        ];

        let augment_batch =
            |key| (0..32).map(|p| augment_test_image(options, key, p)).collect::<Vec<_>>();
        assert_eq!(augment_batch(key), augment_batch(key));
        for other in other_keys {
            assert_ne!(augment_batch(key), augment_batch(other));
        }

        let distinct: std::collections::BTreeSet<String> =
            augment_batch(key).iter().map(|image| format!("{image:?}")).collect();
        assert!(distinct.len() > 16, "32 positions gave {} images", distinct.len());
    }

    #[test]
    fn all_shifts_and_both_mirrors_occur_and_move_whole_planes() {
        let options = AugmentOptions { shift: 1, flip: true };
        let mut seen_transforms = std::collections::BTreeSet::new();
        for step in 0..400 {
            let augmented_image =
                augment_test_image(options, StepKey { seed: 0, step, microbatch: 0 }, 0);
            let transforms = (-1..=1).flat_map(|d| (-1..=1).map(move |r| (d, r)));
            let transforms = transforms.flat_map(|(d, r)| [(d, r, false), (d, r, true)]);
            let matches: Vec<_> = transforms
                .filter(|&(down, right, is_mirrored)| {
                    reference_transform(down, right, is_mirrored) == augmented_image
                })
                .collect();
            assert_eq!(matches.len(), 1, "step {step} gave {augmented_image:?}");
            seen_transforms.insert(matches[0]);
        }
        // 3 vertical shifts × 3 horizontal shifts × 2 mirror states.
        assert_eq!(seen_transforms.len(), 18, "only {seen_transforms:?} occurred");

        let unchanged_image = augment_test_image(
            AugmentOptions::default(),
            StepKey { seed: 0, step: 0, microbatch: 0 },
            0,
        );
        assert_eq!(unchanged_image, test_image());
    }

    /// Applies a transform by scattering source pixels, whereas `apply` gathers them.
    fn reference_transform(shift_down: i32, shift_right: i32, is_mirrored: bool) -> Vec<f32> {
        let mut out = vec![0.0; 24];
        for (index, value) in test_image().into_iter().enumerate() {
            let plane = index / 12;
            let row = index / 4 % 3;
            let column = index % 4;
            let column = if is_mirrored { 3 - column } else { column };
            let row = row as i32 + shift_down;
            let column = column as i32 + shift_right;
            if (0..3).contains(&row) && (0..4).contains(&column) {
                out[plane * 12 + row as usize * 4 + column as usize] = value;
            }
        }
        out
    }
}
