//! The supported model families, GPT-2 and Llama, and Llama's rotary position embeddings (RoPE).

use std::f64::consts::TAU;
use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use ops::RotaryAngles;

/// Caches the RoPE angles for the most recently used settings and head size. Every layer and step
/// needs the same angles.
static ROTARY_ANGLE_CACHE: Mutex<Option<((Llama, usize), RotaryAngles)>> = Mutex::new(None);

/// Determines the structure of a transformer layer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ModelFamily {
    /// Layer norms, learned positions, GELU, and biases everywhere (Radford et al. 2019).
    #[default]
    Gpt2,
    /// RMS norms, rotary positions, SwiGLU, and no biases (Touvron et al. 2023).
    Llama(Llama),
}

/// The settings that vary between models in the Llama family.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Llama {
    /// Added to the mean square in norms.
    pub(crate) norm_epsilon: f64,
    /// The RoPE base. The slowest feature pair rotates by about `1 / rope_theta` per position.
    pub(crate) rope_theta: f64,
    /// The RoPE scaling for contexts longer than the original training context.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rope_scaling: Option<RopeScaling>,
    /// Whether queries, keys and values have biases, as in Qwen2.
    #[serde(default)]
    pub(crate) qkv_bias: bool,
    /// Whether the queries and keys of each head go through an RMS norm, as in Qwen3.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) qk_norm: bool,
}

/// Llama 3's RoPE scaling: low frequencies are divided by `factor`, and high frequencies are
/// unchanged. Field names match `transformers`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RopeScaling {
    pub(crate) factor: f64,
    /// Feature pairs that complete fewer rotations than this over the original context count as
    /// low-frequency.
    pub(crate) low_freq_factor: f64,
    /// Pairs with more rotations than this count as high-frequency.
    pub(crate) high_freq_factor: f64,
    /// The original context in tokens.
    pub(crate) original_max_position_embeddings: u32,
}

impl Default for Llama {
    /// Returns Llama 2's settings.
    fn default() -> Self {
        Self {
            norm_epsilon: 1e-5,
            rope_theta: 10_000.0,
            rope_scaling: None,
            qkv_bias: false,
            qk_norm: false,
        }
    }
}

impl ModelFamily {
    /// Returns whether norms and linear layers have biases.
    pub(super) fn has_biases(self) -> bool {
        self == Self::Gpt2
    }

    /// Returns whether the QKV projection has a bias.
    pub(super) fn has_qkv_bias(self) -> bool {
        match self {
            Self::Gpt2 => true,
            Self::Llama(llama) => llama.qkv_bias,
        }
    }

    /// Returns the epsilon of the per-head query and key norms, if the model has them.
    pub(crate) fn qk_norm_epsilon(self) -> Option<f32> {
        match self {
            Self::Llama(llama) if llama.qk_norm => Some(llama.norm_epsilon as f32),
            _ => None,
        }
    }

    /// Returns the RoPE angles for the first `positions` positions, or `None` if the family does
    /// not use RoPE.
    pub(super) fn rotary_angles(self, head_size: usize, positions: usize) -> Option<RotaryAngles> {
        let Self::Llama(llama) = self else { return None };
        let angle_count = positions * (head_size / 2);

        let mut cache = ROTARY_ANGLE_CACHE.lock().unwrap_or_else(PoisonError::into_inner);
        cache.take_if(|(key, angles)| *key != (llama, head_size) || angles.len() < angle_count);
        let compute =
            || ((llama, head_size), llama.compute_angles(head_size, positions.next_power_of_two()));
        Some(cache.get_or_insert_with(compute).1.prefix(angle_count))
    }
}

impl Llama {
    /// Computes the cosines and sines for the first `positions` positions.
    fn compute_angles(&self, head_size: usize, positions: usize) -> RotaryAngles {
        let frequencies = self.frequencies(head_size);
        let cos_sin_at = |position: usize| {
            let angle = move |&frequency: &f32| f64::from(frequency * position as f32);
            frequencies
                .iter()
                .map(angle)
                .map(|angle| [libm::cos(angle) as f32, libm::sin(angle) as f32])
        };
        (0..positions).flat_map(cos_sin_at).collect()
    }

    /// Returns each feature pair's rotation per position. Uses `f32`, as `transformers` does, so
    /// that distant positions get the same angles.
    pub(super) fn frequencies(&self, head_size: usize) -> Vec<f32> {
        (0..head_size / 2)
            .map(|pair| self.frequency(2.0 * pair as f64 / head_size as f64) as f32)
            .collect()
    }

    /// Returns the rotation per position for the pair at `pair_fraction`, which runs from 0
    /// (fastest) to 1.
    fn frequency(&self, pair_fraction: f64) -> f64 {
        let frequency = libm::pow(self.rope_theta, -pair_fraction);
        let Some(scaling) = self.rope_scaling else { return frequency };

        let rotations = f64::from(scaling.original_max_position_embeddings) * frequency / TAU;
        let low = scaling.low_freq_factor;
        let high = scaling.high_freq_factor;
        let unscaled_weight = ((rotations - low) / (high - low)).clamp(0.0, 1.0);
        frequency * (unscaled_weight + (1.0 - unscaled_weight) / scaling.factor)
    }
}
