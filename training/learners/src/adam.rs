//! The Adam optimizer (Kingma and Ba, 2015) over flat slices. It works element by element, so
//! results are bit-identical on any CPU.

/// The constants for one Adam update.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AdamStep {
    betas: [f32; 2],
    /// `1 / (1 - beta1^t)` and `1 / sqrt(1 - beta2^t)`.
    bias_corrections: [f32; 2],
    /// Added to the square root of the second moment.
    pub epsilon: f32,
}

impl AdamStep {
    /// The standard decay rates of the two moments.
    pub const BETAS: [f32; 2] = [0.9, 0.999];

    /// Computes the constants for the step that follows `updates` earlier ones.
    pub fn new(betas: [f32; 2], updates: u64) -> Self {
        let [first_correction, second_correction] =
            betas.map(|beta| 1.0 - libm::pow(beta.into(), updates as f64 + 1.0));
        Self {
            betas,
            bias_corrections: [first_correction, second_correction.sqrt()]
                .map(|it| (1.0 / it) as f32),
            epsilon: 1e-8,
        }
    }

    /// Updates the moments of one weight. Returns the bias-corrected first moment, and
    /// `1 / (sqrt(v) + epsilon)`, where `v` is the bias-corrected second moment.
    #[inline(always)]
    pub fn update_moments(
        self,
        first_moment: &mut f32,
        second_moment: &mut f32,
        gradient: f32,
    ) -> (f32, f32) {
        *first_moment =
            flush_to_zero(*first_moment * self.betas[0] + gradient * (1.0 - self.betas[0]));
        *second_moment = flush_to_zero(
            *second_moment * self.betas[1] + gradient * gradient * (1.0 - self.betas[1]),
        );
        (
            *first_moment * self.bias_corrections[0],
            1.0 / (second_moment.sqrt() * self.bias_corrections[1] + self.epsilon),
        )
    }

    /// Applies one Adam step to `weights`, using `scale * gradient + decay * weights` as the
    /// gradient. `moments` holds all first moments, followed by all second moments.
    ///
    /// # Panics
    /// Panics unless `gradient` is as long as `weights`, and `moments` twice as long.
    pub fn update(
        self,
        weights: &mut [f32],
        moments: &mut [f32],
        gradient: &[f32],
        [learning_rate, scale, decay]: [f32; 3],
    ) {
        assert!(gradient.len() == weights.len() && moments.len() == 2 * weights.len(), "sizes fit");
        let (first_moments, second_moments) = moments.split_at_mut(weights.len());
        let elements = weights.iter_mut().zip(first_moments).zip(second_moments).zip(gradient);
        ops::vectorized!(for (((weight, first_moment), second_moment), gradient) in elements {
            let (mean, factor) = self.update_moments(
                first_moment,
                second_moment,
                scale * gradient + decay * *weight,
            );
            *weight -= learning_rate * mean * factor;
        });
    }
}

/// Rounds tiny values to zero. A moment without gradients would decay to subnormals, which are a
/// hundred times slower on CPUs.
#[inline(always)]
pub(crate) fn flush_to_zero(value: f32) -> f32 {
    if value.abs() < 1e-30 { 0.0 } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_step_equals_the_learning_rate_and_later_steps_converge() {
        let mut weights = [0.0_f32; 2];
        let mut moments = [0.0; 4];
        for updates in 0..1000 {
            let gradient = [100.0 * (weights[0] - 3.0), 0.01 * (weights[1] + 1.0)];
            let adam = AdamStep::new(AdamStep::BETAS, updates);
            adam.update(&mut weights, &mut moments, &gradient, [0.1, 1.0, 0.0]);
            assert!(updates > 0 || (weights[0] - 0.1).abs() + (weights[1] + 0.1).abs() < 1e-5);
        }
        assert!((weights[0] - 3.0).abs() + (weights[1] + 1.0).abs() < 1e-3, "{weights:?}");
    }
}
