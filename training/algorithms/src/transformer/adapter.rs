//! Describes low-rank adapters (LoRA, Hu et al. 2021) and declares their parameters.
//!
//! As in PEFT, each `transformers` linear layer gets its own pair of matrices, even where Cohort
//! fuses several such layers into one matrix.

use std::collections::BTreeSet;
use std::ops::Range;

use burn::tensor::Tensor;
use serde::{Deserialize, Serialize};

use super::architecture::Architecture;
use super::family::ModelFamily;
use super::layout::transformers_layout;
use super::parameters::TransformerConfig;
use crate::block::{Init, ParamSpec, Sharding};
use crate::weights::ADAPTER_PREFIX;
use ops::{LoraPair, Mode, TensorGroup};

/// The adapter name that selects the model without any adapter.
pub(super) const BASE_MODEL_NAME: &str = "base";
/// The highest supported LoRA rank.
pub(super) const MAX_RANK: usize = 1024;
/// The maximum number of adapters per model.
const MAX_ADAPTERS: usize = 256;
const MAX_NAME_LEN: usize = 64;

/// A linear layer that an adapter can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum LoraTarget {
    #[serde(rename = "q_proj")]
    Q,
    #[serde(rename = "k_proj")]
    K,
    #[serde(rename = "v_proj")]
    V,
    #[serde(rename = "o_proj")]
    O,
    #[serde(rename = "gate_proj")]
    Gate,
    #[serde(rename = "up_proj")]
    Up,
    #[serde(rename = "down_proj")]
    Down,
    #[serde(rename = "c_attn")]
    Attn,
    #[serde(rename = "attn.c_proj")]
    AttnProj,
    #[serde(rename = "c_fc")]
    Fc,
    #[serde(rename = "mlp.c_proj")]
    MlpProj,
}

/// A weight matrix in a transformer layer. It may fuse several targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LayerMatrix {
    Qkv,
    Output,
    Up,
    Down,
}

impl LoraTarget {
    /// Returns the targets that a model family has.
    pub(super) fn for_family(family: ModelFamily) -> &'static [Self] {
        match family {
            ModelFamily::Gpt2 => &[Self::Attn, Self::AttnProj, Self::Fc, Self::MlpProj],
            ModelFamily::Llama(_) => {
                &[Self::Q, Self::K, Self::V, Self::O, Self::Gate, Self::Up, Self::Down]
            }
        }
    }

    /// Returns the name used in PEFT's `target_modules`.
    pub(super) fn name(self) -> String {
        let name = serde_json::to_value(self).unwrap_or_default();
        name.as_str().unwrap_or_default().to_owned()
    }

    /// Joins the targets' names with commas.
    pub(super) fn join_names<'a>(targets: impl IntoIterator<Item = &'a Self>) -> String {
        targets.into_iter().map(|target| target.name()).collect::<Vec<_>>().join(",")
    }

    /// Returns the fused matrix that contains this target, and the target's index within it.
    fn matrix_and_segment(self) -> (LayerMatrix, usize) {
        match self {
            Self::Q | Self::Attn => (LayerMatrix::Qkv, 0),
            Self::K => (LayerMatrix::Qkv, 1),
            Self::V => (LayerMatrix::Qkv, 2),
            Self::O | Self::AttnProj => (LayerMatrix::Output, 0),
            Self::Gate | Self::Fc => (LayerMatrix::Up, 0),
            Self::Up => (LayerMatrix::Up, 1),
            Self::Down | Self::MlpProj => (LayerMatrix::Down, 0),
        }
    }
}

impl LayerMatrix {
    fn param_name(self) -> &'static str {
        ["attention.qkv", "attention.output", "mlp.up", "mlp.down"][self as usize]
    }

    /// Returns whether tensor parallelism shards this matrix by outputs rather than by inputs.
    fn is_column_parallel(self) -> bool {
        matches!(self, Self::Qkv | Self::Up)
    }
}

/// An adapter in `model.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LoraConfig {
    pub(super) rank: usize,
    pub(super) alpha: f64,
    /// Whether `alpha` is divided by the square root of the rank (Kalajdzievski 2023).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) rslora: bool,
    pub(super) targets: BTreeSet<LoraTarget>,
}

/// A LoRA pair: the low-rank factors `a` and `b` for one target in one layer.
pub(super) struct AdapterMatrices {
    pub(super) target: LoraTarget,
    pub(super) matrix: LayerMatrix,
    /// The base matrix that the pair adapts.
    pub(super) weight: ParamSpec,
    /// The output columns of `weight` that the pair adapts.
    pub(super) columns: Range<usize>,
    /// The module name in `transformers`, such as `model.layers.0.self_attn.q_proj`.
    pub(super) module: String,
    /// `[inputs, rank]`.
    pub(super) a: ParamSpec,
    /// `[rank, columns]`.
    pub(super) b: ParamSpec,
}

impl LoraConfig {
    /// Returns the scale applied to each pair's product.
    pub(super) fn scale(&self) -> f32 {
        let rank = self.rank as f64;
        (self.alpha / if self.rslora { rank.sqrt() } else { rank }) as f32
    }

    /// Checks that the adapter is valid for a model of this family.
    pub(super) fn validate(&self, family: ModelFamily) -> Result<(), String> {
        let supported_targets = LoraTarget::for_family(family);
        if !(1..=MAX_RANK).contains(&self.rank) {
            Err(format!("its rank is {}, expected 1 to {MAX_RANK}", self.rank))
        } else if !self.scale().is_finite() {
            Err(format!("its alpha is {:e}, which is too large", self.alpha))
        } else if self.targets.is_empty()
            || self.targets.iter().any(|it| !supported_targets.contains(it))
        {
            let actual_targets = LoraTarget::join_names(&self.targets);
            let supported_targets = LoraTarget::join_names(supported_targets);
            Err(format!(
                "its targets are `{actual_targets}`, expected one or more of {supported_targets}"
            ))
        } else {
            Ok(())
        }
    }

    /// Returns one layer's pairs, ordered by matrix and column. `name` is the adapter's name.
    pub(super) fn pairs(
        &self,
        name: &str,
        architecture: &Architecture,
        layer: usize,
    ) -> Vec<AdapterMatrices> {
        let params = architecture.layer_params(layer);
        let build_pair = |&target: &LoraTarget| {
            let (matrix, index) = target.matrix_and_segment();
            let weight_name = format!("layers.{layer}.{}.weight", matrix.param_name());
            let weight =
                params.iter().find(|spec| spec.name == weight_name).expect("a layer has it");

            let hf_layout = transformers_layout(architecture, weight);
            let width =
                |(_, shape): &(String, Vec<usize>)| shape[usize::from(!hf_layout.transposed)];
            let first_column: usize = hf_layout.tensors[..index].iter().map(width).sum();
            let inputs = weight.shape[0];
            let outputs = width(&hf_layout.tensors[index]);

            let [a_sharding, b_sharding] = factor_shardings(&weight.sharding, outputs);
            let spec = |factor: &str, shape: [usize; 2], init, sharding| ParamSpec {
                name: format!("{ADAPTER_PREFIX}{name}.layers.{layer}.{}.{factor}", target.name()),
                shape: shape.into(),
                init,
                decay: true,
                sharding,
                quantisation: None,
            };
            let bound = (inputs as f32).sqrt().recip();
            AdapterMatrices {
                target,
                matrix,
                weight: weight.clone(),
                columns: first_column..first_column + outputs,
                module: hf_layout.tensors[index].0.trim_end_matches(".weight").to_owned(),
                a: spec("a", [inputs, self.rank], Init::Uniform { bound }, a_sharding),
                // Starting `b` at zero makes a new adapter a no-op.
                b: spec("b", [self.rank, outputs], Init::Zeros, b_sharding),
            }
        };
        self.targets.iter().map(build_pair).collect()
    }

    /// Returns the pairs for all layers.
    pub(super) fn all_pairs(
        &self,
        name: &str,
        architecture: &Architecture,
    ) -> Vec<AdapterMatrices> {
        (0..architecture.layers).flat_map(|layer| self.pairs(name, architecture, layer)).collect()
    }

    /// Builds the part of the adapter that applies to one layer.
    pub(super) fn for_layer(
        &self,
        name: &str,
        architecture: &Architecture,
        layer: usize,
        dropout: f32,
    ) -> LayerAdapter {
        let pairs = self.pairs(name, architecture, layer);
        LayerAdapter { pairs, layer, scale: self.scale(), dropout }
    }
}

/// Returns how `a` and `b` are sharded, given the base matrix's sharding. At least one of them is
/// replicated.
fn factor_shardings(sharding: &Sharding, outputs: usize) -> [Sharding; 2] {
    match sharding {
        Sharding::Replicated => [Sharding::Replicated, Sharding::Replicated],
        Sharding::Rows => [Sharding::Rows, Sharding::Replicated],
        Sharding::Columns(widths) if widths.iter().sum::<usize>() == outputs => {
            [Sharding::Replicated, sharding.clone()]
        }
        Sharding::Columns(_) => [Sharding::Replicated, Sharding::Columns(vec![outputs])],
        Sharding::ByHeads(heads, sharding) => factor_shardings(sharding, outputs)
            .map(|sharding| Sharding::ByHeads(*heads, Box::new(sharding))),
    }
}

/// An adapter in one layer.
pub(super) struct LayerAdapter {
    pairs: Vec<AdapterMatrices>,
    layer: usize,
    scale: f32,
    dropout: f32,
}

impl LayerAdapter {
    /// Returns the `a` and `b` parameters of each pair.
    pub(super) fn params(&self) -> Vec<ParamSpec> {
        self.pairs.iter().flat_map(|pair| [pair.a.clone(), pair.b.clone()]).collect()
    }

    /// Returns the low-rank updates for a matrix sharded across `group`. `tensors` follows the
    /// order of [`Self::params`].
    pub(super) fn updates(
        &self,
        tensors: &[Tensor<1>],
        matrix: LayerMatrix,
        group: &TensorGroup,
        mode: Mode,
    ) -> Vec<LoraPair> {
        let update = |(pair, factors): (&AdapterMatrices, &[Tensor<1>; 2])| {
            let mut factors = factors.clone();
            // Each rank computes only a partial gradient for the replicated factor, so the group
            // must sum them.
            // Column parallelism replicates `a`, and row parallelism replicates `b`.
            let replicated_factor = &mut factors[usize::from(!matrix.is_column_parallel())];
            if group.rank_count() > 1 {
                let [len] = replicated_factor.dims();
                *replicated_factor =
                    ops::enter_tensor_parallel(replicated_factor.clone().reshape([1, len]), group)
                        .reshape([len]);
            }

            // Ranks that see the same inputs must use the same dropout mask.
            let (output_shard_count, input_shard) = if matrix.is_column_parallel() {
                (group.rank_count(), 0)
            } else {
                (1, group.rank_index())
            };
            let dropout_key = format!("layers.{}.{}.{input_shard}", self.layer, pair.target.name());
            let columns =
                pair.columns.start / output_shard_count..pair.columns.end / output_shard_count;
            LoraPair::new(factors, columns, self.scale).with_dropout(
                self.dropout,
                &dropout_key,
                mode,
            )
        };

        let pairs = self.pairs.iter().zip(tensors.as_chunks().0);
        pairs.filter(|(pair, _)| pair.matrix == matrix).map(update).collect()
    }
}

impl TransformerConfig {
    /// Returns the parameters of all adapters.
    pub(super) fn adapter_params(&self) -> Vec<ParamSpec> {
        let pairs =
            self.adapters.iter().flat_map(|(name, it)| it.all_pairs(name, &self.architecture));
        pairs.flat_map(|pair| [pair.a, pair.b]).collect()
    }

    /// Returns the default adapter and its name.
    pub(super) fn default_adapter_entry(&self) -> Option<(&str, &LoraConfig)> {
        let name = self.default_adapter.as_deref()?;
        Some((name, self.adapters.get(name)?))
    }

    /// Validates the adapters, their names and the default selection.
    pub(super) fn check_adapters(&self) -> Result<(), String> {
        if self.adapters.len() > MAX_ADAPTERS {
            return Err(format!(
                "{} adapters, but a model can have at most {MAX_ADAPTERS}",
                self.adapters.len()
            ));
        }

        for (name, adapter) in &self.adapters {
            let is_legal = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
            // `default` is reserved because a request uses it to select the model as deployed.
            let is_reserved = name == BASE_MODEL_NAME || name == "default";
            if is_reserved
                || !(1..=MAX_NAME_LEN).contains(&name.len())
                || !name.chars().all(is_legal)
            {
                return Err(format!(
                    "an adapter cannot be called {name:?}: use 1 to {MAX_NAME_LEN} letters, digits, `-` \
                     and `_`, and neither `{BASE_MODEL_NAME}` nor `default`"
                ));
            }
            let result = adapter.validate(self.architecture.family);
            result.map_err(|reason| format!("adapter `{name}`: {reason}"))?;
        }

        match &self.default_adapter {
            Some(name) if !self.adapters.contains_key(name) => {
                let names = self.adapters.keys().map(String::as_str).chain([BASE_MODEL_NAME]);
                let names = names.collect::<Vec<_>>().join(", ");
                Err(format!("the model has no adapter `{name}`: choose one of {names}"))
            }
            _ => Ok(()),
        }
    }
}
