//! AdamW and SGD over flat buffers. Updates are elementwise, so the result does not depend on the
//! thread count, the sharding or the device.

use rayon::prelude::*;

use crate::flat::FlatBuffer;
use crate::{gpu, vectorized};

/// The number of elements that one task updates.
const CHUNK_SIZE: usize = 1 << 16;

/// An update rule with the constants of one step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum UpdateFormula {
    /// Adam with decoupled weight decay.
    AdamW {
        /// The learning rate, divided by the bias correction of the first moment.
        step_size: f32,
        /// Decay of the first moment.
        beta1: f32,
        /// Decay of the second moment.
        beta2: f32,
        /// The inverse square root of the second moment's bias correction.
        inverse_sqrt_correction: f32,
        /// Added to the square root of the second moment.
        epsilon: f32,
    },
    /// Stochastic gradient descent, with momentum if there is a first moment.
    Sgd {
        /// The learning rate.
        learning_rate: f32,
        /// The fraction of the previous update that carries over.
        momentum: f32,
    },
}

impl UpdateFormula {
    /// Updates the weights `w` and their moments `m` and `v`, which are empty if the rule does not
    /// use them. Shared buffers are copied first.
    ///
    /// `gradient_parts` covers the weights in order. Each entry holds a gradient, which is
    /// multiplied by `gradient_scale`, and the factor by which weight decay multiplies those
    /// weights.
    ///
    /// # Panics
    /// If the lengths do not match.
    pub fn apply(
        self,
        [w, m, v]: [&mut FlatBuffer; 3],
        gradient_parts: &[(FlatBuffer, f32)],
        gradient_scale: f32,
    ) {
        let len: usize = gradient_parts.iter().map(|(gradient, _)| gradient.len()).sum();
        let moments_match = match self {
            Self::AdamW { .. } => m.len() == len && v.len() == len,
            Self::Sgd { .. } => m.len() == len || m.is_empty(),
        };
        assert!(
            w.len() == len && moments_match,
            "the state has the {len} elements of the gradients"
        );

        if let Some(gpu) = w.gpu() {
            return gpu::apply_update(gpu, self, [w, m, v], gradient_parts, gradient_scale);
        }

        match self {
            Self::AdamW { step_size, beta1, beta2, inverse_sqrt_correction, epsilon } => {
                update_on_cpu(
                    [w, m, v],
                    gradient_parts,
                    gradient_scale,
                    #[inline(always)]
                    move |[w, m, v], g, decay_factor| {
                        let m = m * beta1 + g * (1.0 - beta1);
                        let v = v * beta2 + g * g * (1.0 - beta2);
                        [
                            w * decay_factor
                                - m / (v.sqrt() * inverse_sqrt_correction + epsilon) * step_size,
                            m,
                            v,
                        ]
                    },
                )
            }
            Self::Sgd { learning_rate, .. } if m.is_empty() => update_on_cpu(
                [w],
                gradient_parts,
                gradient_scale,
                #[inline(always)]
                move |[w], g, decay_factor| [w * decay_factor - g * learning_rate],
            ),
            Self::Sgd { learning_rate, momentum } => update_on_cpu(
                [w, m],
                gradient_parts,
                gradient_scale,
                #[inline(always)]
                move |[w, m], g, decay_factor| {
                    let m = m * momentum + g;
                    [w * decay_factor - m * learning_rate, m]
                },
            ),
        }
    }
}

/// Applies an update on the CPU. `update_element` computes a new weight and its moments from their
/// current values, the gradient and the decay factor.
fn update_on_cpu<const N: usize>(
    state: [&mut FlatBuffer; N],
    gradient_parts: &[(FlatBuffer, f32)],
    gradient_scale: f32,
    update_element: impl Fn([f32; N], f32, f32) -> [f32; N] + Copy + Sync,
) {
    let gradients: Vec<_> = gradient_parts
        .iter()
        .map(|(gradient, decay_factor)| (gradient.read(), *decay_factor))
        .collect();
    let mut remaining_state = state.map(FlatBuffer::host_slice_mut);
    let mut tasks = Vec::new();
    for (gradient, decay_factor) in &gradients {
        for gradient in gradient.chunks(CHUNK_SIZE) {
            let state_chunks = remaining_state
                .each_mut()
                .map(|remaining| remaining.split_off_mut(..gradient.len()).unwrap_or_default());
            tasks.push((state_chunks, gradient, *decay_factor));
        }
    }

    tasks.into_par_iter().for_each(|(state, gradient, decay_factor)| {
        vectorized!(update_slices(update_element, state, gradient, gradient_scale, decay_factor));
    });
}

#[inline(always)]
fn update_slices<const N: usize>(
    update_element: impl Fn([f32; N], f32, f32) -> [f32; N],
    state: [&mut [f32]; N],
    gradient: &[f32],
    gradient_scale: f32,
    decay_factor: f32,
) {
    for (i, g) in gradient.iter().enumerate() {
        let mut values = [0.0; N];
        for buffer in 0..N {
            values[buffer] = state[buffer][i];
        }
        let values = update_element(values, g * gradient_scale, decay_factor);
        for buffer in 0..N {
            state[buffer][i] = values[buffer];
        }
    }
}
