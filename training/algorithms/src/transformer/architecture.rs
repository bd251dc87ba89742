//! Defines a language model's architecture and derives its parameters.

use serde::{Deserialize, Serialize};

use crate::block::{Init, ParamSpec, Sharding};
use crate::sizes::TransformerSizes;
use crate::transformer::family::ModelFamily;
use ops::HeadLayout;

/// The standard deviation of the initial weights, as in GPT-2.
const INIT_STD: f32 = 0.02;

/// A language model's dimensions and options. Fields omitted from `model.json` default to GPT-2's
/// behavior.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Architecture {
    /// Transformer layers.
    pub(crate) layers: usize,
    /// The hidden size.
    pub(crate) width: usize,
    /// Attention heads per layer.
    pub(crate) heads: usize,
    /// The maximum context length in tokens.
    pub(crate) sequence_length: usize,
    /// The vocabulary size.
    pub(crate) vocabulary: usize,
    /// The number of key/value heads, which must divide `heads`. 0 means the same as `heads`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) key_value_heads: usize,
    /// The dimension of each head. 0 means `width / heads`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) head_size: usize,
    /// The MLP's hidden size. 0 means the family's default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) mlp_width: usize,
    /// Whether the output head shares its weights with the token embeddings.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) tied: bool,
    /// The model family, which determines the layer structure.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) family: ModelFamily,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Architecture {
    /// Twice the depth of the deepest published models. Limits what a corrupt `model.json` can
    /// allocate.
    pub(crate) const MAX_LAYERS: usize = 256;
    /// Equal to the largest supported width.
    pub(crate) const MAX_HEAD_SIZE: usize = 65_536;

    /// Checks that the dimensions are consistent.
    pub(crate) fn validate(self) -> Result<Self, String> {
        let Self { width, heads, .. } = self;
        let smallest =
            self.layers.min(width).min(heads).min(self.sequence_length).min(self.vocabulary);
        if smallest == 0 {
            return Err(format!("a size is 0 in {self:?}"));
        }
        if self.layers > Self::MAX_LAYERS {
            return Err(format!("layers = {}, expected at most {}", self.layers, Self::MAX_LAYERS));
        }
        if self.head_size == 0 && !width.is_multiple_of(heads) {
            return Err(format!(
                "width = {width} is not a multiple of heads = {heads}: every head has the same size"
            ));
        }

        let HeadLayout { kv_heads, head_dim, .. } = self.attention_heads();
        if !heads.is_multiple_of(kv_heads) {
            return Err(format!(
                "heads = {heads} is not a multiple of key_value_heads = {kv_heads}: each \
                 key-value head must serve the same number of heads"
            ));
        }
        if self.family == ModelFamily::Gpt2 && kv_heads != heads {
            return Err(format!(
                "key_value_heads = {kv_heads} and family = \"gpt2\": only \"llama\" supports fewer key-value heads than heads"
            ));
        }
        if head_dim > Self::MAX_HEAD_SIZE {
            return Err(format!(
                "head_size = {head_dim}, expected at most {}",
                Self::MAX_HEAD_SIZE
            ));
        }
        if self.family == ModelFamily::Gpt2 && heads * head_dim != width {
            return Err(format!(
                "head_size = {head_dim} and family = \"gpt2\": its head size is always width / heads"
            ));
        }
        if self.family != ModelFamily::Gpt2 && !head_dim.is_multiple_of(2) {
            let name = if self.head_size == 0 { "width / heads" } else { "head_size" };
            return Err(format!(
                "{name} = {head_dim} is odd: rotary embeddings rotate pairs of features"
            ));
        }
        Ok(self)
    }

    /// Returns the attention head layout, with defaults resolved.
    pub(crate) fn attention_heads(&self) -> HeadLayout {
        let kv_heads = if self.key_value_heads == 0 { self.heads } else { self.key_value_heads };
        let head_dim = if self.head_size == 0 { self.width / self.heads } else { self.head_size };
        HeadLayout { query_heads: self.heads, kv_heads, head_dim }
    }

    /// Returns the MLP's hidden size, with the default resolved.
    pub(crate) fn mlp_width(&self) -> usize {
        match (self.mlp_width, self.family) {
            (0, ModelFamily::Gpt2) => 4 * self.width,
            // At this size, the three SwiGLU matrices have as many parameters as GPT-2's two.
            (0, ModelFamily::Llama(_)) => (8 * self.width).div_ceil(3).next_multiple_of(8),
            (width, _) => width,
        }
    }

    pub(super) fn embedding_params(&self) -> Vec<ParamSpec> {
        let table = |name: &str, rows: usize, sharding: Sharding| ParamSpec {
            decay: false,
            sharding,
            ..matrix_spec(&format!("embedding.{name}.weight"), rows, self.width, INIT_STD)
        };
        let mut params = vec![table("tokens", self.vocabulary, Sharding::Rows)];
        if self.family == ModelFamily::Gpt2 {
            params.push(table("positions", self.sequence_length, Sharding::Replicated));
        }
        params
    }

    pub(super) fn layer_params(&self, index: usize) -> Vec<ParamSpec> {
        let width = self.width;
        let mlp_width = self.mlp_width();
        let has_bias = self.family.has_biases();
        let has_qkv_bias = self.family.has_qkv_bias();
        // For SwiGLU, the up projection fuses two matrices of equal width: the gate and the values.
        let up_widths =
            if self.family == ModelFamily::Gpt2 { vec![mlp_width] } else { vec![mlp_width; 2] };
        // Every layer adds two branches to the residual stream. Scaling their weights down keeps
        // the stream's variance independent of the depth (GPT-2, section 2.3).
        let residual_std = INIT_STD / (2.0 * self.layers as f32).sqrt();
        let name = |part: &str| format!("layers.{index}.{part}");

        let mut params = Vec::new();
        params.extend(norm_params(&name("attention.norm"), width, has_bias));
        let HeadLayout { query_heads, kv_heads, head_dim } = self.attention_heads();
        let qkv_widths = [query_heads, kv_heads, kv_heads].map(|heads| heads * head_dim).to_vec();
        let by_heads = |param: ParamSpec| ParamSpec {
            sharding: Sharding::ByHeads(kv_heads, Box::new(param.sharding)),
            ..param
        };
        params.extend(
            column_parallel_params(
                &name("attention.qkv"),
                width,
                qkv_widths,
                INIT_STD,
                has_qkv_bias,
            )
            .map(by_heads),
        );
        if self.family.qk_norm_epsilon().is_some() {
            params.extend(norm_params(&name("attention.query_norm"), head_dim, false));
            params.extend(norm_params(&name("attention.key_norm"), head_dim, false));
        }
        let output = row_parallel_params(
            &name("attention.output"),
            query_heads * head_dim,
            width,
            residual_std,
            has_bias,
        );
        params.extend(output.map(by_heads));

        params.extend(norm_params(&name("mlp.norm"), width, has_bias));
        params.extend(column_parallel_params(
            &name("mlp.up"),
            width,
            up_widths,
            INIT_STD,
            has_bias,
        ));
        params.extend(row_parallel_params(
            &name("mlp.down"),
            mlp_width,
            width,
            residual_std,
            has_bias,
        ));
        params
    }

    pub(super) fn head_params(&self) -> Vec<ParamSpec> {
        let mut params: Vec<_> =
            norm_params("head.norm", self.width, self.family.has_biases()).collect();
        if self.tied {
            params.push(self.embedding_params().swap_remove(0));
        } else {
            params.extend(column_parallel_params(
                "head.output",
                self.width,
                vec![self.vocabulary],
                INIT_STD,
                false,
            ));
        }
        params
    }
}

fn matrix_spec(name: &str, rows: usize, columns: usize, std: f32) -> ParamSpec {
    ParamSpec {
        name: name.into(),
        shape: vec![rows, columns],
        init: Init::Normal { std },
        decay: true,
        sharding: Sharding::Replicated,
        quantisation: None,
    }
}

/// Declares a linear layer sharded by outputs, which form segments of the given widths.
fn column_parallel_params(
    name: &str,
    inputs: usize,
    widths: Vec<usize>,
    std: f32,
    has_bias: bool,
) -> impl Iterator<Item = ParamSpec> {
    let outputs = widths.iter().sum();
    let sharding = Sharding::Columns(widths);
    let bias = ParamSpec::vector(format!("{name}.bias"), outputs, Init::Zeros);
    let weight = matrix_spec(&format!("{name}.weight"), inputs, outputs, std);
    let params = [weight].into_iter().chain(has_bias.then_some(bias));
    params.map(move |param| ParamSpec { sharding: sharding.clone(), ..param })
}

/// Declares a linear layer sharded by inputs, whose outputs are summed across ranks.
fn row_parallel_params(
    name: &str,
    inputs: usize,
    outputs: usize,
    std: f32,
    has_bias: bool,
) -> impl Iterator<Item = ParamSpec> + use<> {
    let bias = ParamSpec::vector(format!("{name}.bias"), outputs, Init::Zeros);
    let weight = matrix_spec(&format!("{name}.weight"), inputs, outputs, std);
    [ParamSpec { sharding: Sharding::Rows, ..weight }].into_iter().chain(has_bias.then_some(bias))
}

fn norm_params(name: &str, width: usize, has_bias: bool) -> impl Iterator<Item = ParamSpec> {
    let bias = ParamSpec::vector(format!("{name}.bias"), width, Init::Zeros);
    let weight = ParamSpec::vector(format!("{name}.weight"), width, Init::Ones);
    [weight].into_iter().chain(has_bias.then_some(bias))
}

impl From<Architecture> for TransformerSizes {
    fn from(architecture: Architecture) -> Self {
        Self {
            layers: architecture.layers,
            width: architecture.width,
            heads: architecture.heads,
            key_value_heads: architecture.attention_heads().kv_heads,
            head_size: architecture.attention_heads().head_dim,
            has_qk_norm: architecture.family.qk_norm_epsilon().is_some(),
            mlp_width: architecture.mlp_width(),
            has_gated_mlp: architecture.family != ModelFamily::Gpt2,
            vocabulary: architecture.vocabulary,
            has_tied_embeddings: architecture.tied,
            sequence_length: architecture.sequence_length,
            adapter_params_per_layer: 0,
            frozen_format: None,
        }
    }
}
