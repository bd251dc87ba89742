//! Adam (Kingma and Ba, 2015) over slices of the state. Element by element, so the bits do not depend on the processor.

/// The constants of one update.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Adam {
    betas: [f32; 2],
    /// 1 / the bias correction of the first moment, and 1 / the root of that of the second.
    corrections: [f32; 2],
    /// Added to the root of the second moment.
    pub epsilon: f32,
}

impl Adam {
    /// The usual decays of the two moments.
    pub const BETAS: [f32; 2] = [0.9, 0.999];

    /// For the update that follows `updates` earlier ones.
    pub fn new(betas: [f32; 2], updates: u64) -> Self {
        let [first, second] = betas.map(|beta| 1.0 - libm::pow(beta.into(), updates as f64 + 1.0));
        Self {
            betas,
            corrections: [first, second.sqrt()].map(|it| (1.0 / it) as f32),
            epsilon: 1e-8,
        }
    }

    /// Updates the moments of one weight. Returns the mean gradient, and the factor that scales it to about 1.
    #[inline(always)]
    pub fn next(self, first: &mut f32, second: &mut f32, gradient: f32) -> (f32, f32) {
        *first = flushed(*first * self.betas[0] + gradient * (1.0 - self.betas[0]));
        *second = flushed(*second * self.betas[1] + gradient * gradient * (1.0 - self.betas[1]));
        (*first * self.corrections[0], 1.0 / (second.sqrt() * self.corrections[1] + self.epsilon))
    }

    /// Updates `weights` with `scale * gradient + decay * weights`. `moments` holds all first moments, then all second ones.
    ///
    /// # Panics
    /// If the lengths do not fit.
    pub fn update(
        self,
        (weights, moments): (&mut [f32], &mut [f32]),
        gradient: &[f32],
        [rate, scale, decay]: [f32; 3],
    ) {
        assert!(gradient.len() == weights.len() && moments.len() == 2 * weights.len(), "sizes fit");
        let (first, second) = moments.split_at_mut(weights.len());
        let elements = weights.iter_mut().zip(first).zip(second).zip(gradient);
        ops::vectorized!(for (((weight, first), second), gradient) in elements {
            let (mean, factor) = self.next(first, second, scale * gradient + decay * *weight);
            *weight -= rate * mean * factor;
        });
    }
}

/// A moment without gradients decays to subnormal numbers, with which processors are a hundred times slower.
#[inline(always)]
pub(crate) fn flushed(value: f32) -> f32 {
    if value.abs() < 1e-30 { 0.0 } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_update_has_the_size_of_the_rate_and_later_ones_find_the_minimum() {
        let (mut weights, mut moments) = ([0.0_f32; 2], [0.0; 4]);
        for updates in 0..1000 {
            let gradient = [100.0 * (weights[0] - 3.0), 0.01 * (weights[1] + 1.0)];
            let adam = Adam::new(Adam::BETAS, updates);
            adam.update((&mut weights, &mut moments), &gradient, [0.1, 1.0, 0.0]);
            assert!(updates > 0 || (weights[0] - 0.1).abs() + (weights[1] + 0.1).abs() < 1e-5);
        }
        assert!((weights[0] - 3.0).abs() + (weights[1] + 1.0).abs() < 1e-3, "{weights:?}");
    }
}
