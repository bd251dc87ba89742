//! The sizes and switches of a language model and the parameters that follow from them.

use serde::{Deserialize, Serialize};

use crate::block::{Cut, Init, ParamSpec};
use crate::sizes::TransformerSizes;
use crate::transformer::family::Family;
use ops::Heads;

/// Standard deviation of initial weights, as GPT-2.
const STD: f32 = 0.02;

/// The sizes and switches of a language model. Those that `model.json` leaves out have their default,
/// which gives a GPT-2.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Architecture {
    /// Transformer layers.
    pub(crate) layers: usize,
    /// Features per position.
    pub(crate) width: usize,
    /// Attention heads per layer.
    pub(crate) heads: usize,
    /// Longest context in tokens.
    pub(crate) sequence_length: usize,
    /// Different tokens.
    pub(crate) vocabulary: usize,
    /// Heads of keys and values, a divisor of `heads`; 0: as many as `heads`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) key_value_heads: usize,
    /// Features of each head; 0: `width` / `heads`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) head_size: usize,
    /// Features inside the perceptron; 0: as the family has them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) mlp_width: usize,
    /// Whether the table of token embeddings is also the weight of the head.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) tied: bool,
    /// What the layers are made of.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) family: Family,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Architecture {
    /// Most layers: twice the deepest published models. Bounds what a damaged `model.json` builds.
    pub(crate) const LAYERS_MAX: usize = 256;
    /// Most features of a head: the largest width.
    pub(crate) const HEAD_SIZE_MAX: usize = 65_536;

    /// The sizes, if they fit each other.
    pub(crate) fn checked(self) -> Result<Self, String> {
        let Self { width, heads, .. } = self;
        let smallest =
            self.layers.min(width).min(heads).min(self.sequence_length).min(self.vocabulary);
        if smallest == 0 {
            return Err(format!("a size is 0 in {self:?}"));
        }
        if self.layers > Self::LAYERS_MAX {
            return Err(format!("layers = {}, expected at most {}", self.layers, Self::LAYERS_MAX));
        }
        if self.head_size == 0 && !width.is_multiple_of(heads) {
            return Err(format!(
                "width = {width} is not a multiple of heads = {heads}: every head has the same size"
            ));
        }
        let Heads { keys, size, .. } = self.attention();
        if !heads.is_multiple_of(keys) {
            return Err(format!(
                "heads = {heads} is not a multiple of key_value_heads = {keys}: as many heads share \
                 each of them"
            ));
        }
        if self.family == Family::Gpt2 && keys != heads {
            return Err(format!(
                "key_value_heads = {keys} and family = \"gpt2\": only \"llama\" has fewer than heads"
            ));
        }
        if size > Self::HEAD_SIZE_MAX {
            return Err(format!("head_size = {size}, expected at most {}", Self::HEAD_SIZE_MAX));
        }
        if self.family == Family::Gpt2 && heads * size != width {
            return Err(format!(
                "head_size = {size} and family = \"gpt2\": its heads have width / heads features"
            ));
        }
        if self.family != Family::Gpt2 && !size.is_multiple_of(2) {
            let name = if self.head_size == 0 { "width / heads" } else { "head_size" };
            return Err(format!("{name} = {size} is odd: rotary positions turn pairs of features"));
        }
        Ok(self)
    }

    /// The heads of every layer.
    pub(crate) fn attention(&self) -> Heads {
        let keys = if self.key_value_heads == 0 { self.heads } else { self.key_value_heads };
        let size = if self.head_size == 0 { self.width / self.heads } else { self.head_size };
        Heads { queries: self.heads, keys, size }
    }

    /// Features inside the perceptron.
    pub(crate) fn mlp_width(&self) -> usize {
        match (self.mlp_width, self.family) {
            (0, Family::Gpt2) => 4 * self.width,
            // With its third matrix, the perceptron has as many parameters as a GPT-2's.
            (0, Family::Llama(_)) => (8 * self.width).div_ceil(3).next_multiple_of(8),
            (given, _) => given,
        }
    }

    pub(super) fn embedding_params(&self) -> Vec<ParamSpec> {
        let table = |name: &str, rows: usize, cut: Cut| ParamSpec {
            decay: false,
            cut,
            ..weight(&format!("embedding.{name}.weight"), rows, self.width, STD)
        };
        let mut params = vec![table("tokens", self.vocabulary, Cut::Rows)];
        if self.family == Family::Gpt2 {
            params.push(table("positions", self.sequence_length, Cut::Whole));
        }
        params
    }

    pub(super) fn layer_params(&self, index: usize) -> Vec<ParamSpec> {
        let (width, inner) = (self.width, self.mlp_width());
        let (bias, qkv_bias) = (self.family.has_biases(), self.family.has_qkv_bias());
        // SwiGLU multiplies the first half by the second.
        let up = if self.family == Family::Gpt2 { vec![inner] } else { vec![inner; 2] };
        // Every layer adds two branches to the residual stream. This keeps its variance the same at
        // every depth (GPT-2, section 2.3).
        let residual = STD / (2.0 * self.layers as f32).sqrt();
        let name = |part: &str| format!("layers.{index}.{part}");
        let mut params = Vec::new();
        params.extend(norm(&name("attention.norm"), width, bias));
        let Heads { queries, keys, size } = self.attention();
        let packed = [queries, keys, keys].map(|heads| heads * size).to_vec();
        let by_heads =
            |param: ParamSpec| ParamSpec { cut: Cut::ByHeads(keys, Box::new(param.cut)), ..param };
        params.extend(columns(&name("attention.qkv"), width, packed, STD, qkv_bias).map(by_heads));
        if self.family.qk_norm().is_some() {
            params.extend(norm(&name("attention.query_norm"), size, false));
            params.extend(norm(&name("attention.key_norm"), size, false));
        }
        let output = rows(&name("attention.output"), queries * size, width, residual, bias);
        params.extend(output.map(by_heads));
        params.extend(norm(&name("mlp.norm"), width, bias));
        params.extend(columns(&name("mlp.up"), width, up, STD, bias));
        params.extend(rows(&name("mlp.down"), inner, width, residual, bias));
        params
    }

    pub(super) fn head_params(&self) -> Vec<ParamSpec> {
        let mut params: Vec<_> = norm("head.norm", self.width, self.family.has_biases()).collect();
        if self.tied {
            params.push(self.embedding_params().swap_remove(0));
        } else {
            params.extend(columns("head.output", self.width, vec![self.vocabulary], STD, false));
        }
        params
    }
}

fn weight(name: &str, rows: usize, columns: usize, std: f32) -> ParamSpec {
    ParamSpec {
        name: name.into(),
        shape: vec![rows, columns],
        init: Init::Normal { std },
        decay: true,
        cut: Cut::Whole,
    }
}

/// A dense layer whose ranks have different outputs, in segments of these widths.
fn columns(
    name: &str,
    inputs: usize,
    widths: Vec<usize>,
    std: f32,
    has_bias: bool,
) -> impl Iterator<Item = ParamSpec> {
    let outputs = widths.iter().sum();
    let cut = Cut::Columns(widths);
    let bias = ParamSpec::vector(format!("{name}.bias"), outputs, Init::Zeros);
    let weight = weight(&format!("{name}.weight"), inputs, outputs, std);
    let params = [weight].into_iter().chain(has_bias.then_some(bias));
    params.map(move |param| ParamSpec { cut: cut.clone(), ..param })
}

/// A dense layer whose ranks have different inputs and add up their outputs.
fn rows(
    name: &str,
    inputs: usize,
    outputs: usize,
    std: f32,
    has_bias: bool,
) -> impl Iterator<Item = ParamSpec> + use<> {
    let bias = ParamSpec::vector(format!("{name}.bias"), outputs, Init::Zeros);
    let weight = weight(&format!("{name}.weight"), inputs, outputs, std);
    [ParamSpec { cut: Cut::Rows, ..weight }].into_iter().chain(has_bias.then_some(bias))
}

fn norm(name: &str, width: usize, has_bias: bool) -> impl Iterator<Item = ParamSpec> {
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
            key_value_heads: architecture.attention().keys,
            head_size: architecture.attention().size,
            head_norms: architecture.family.qk_norm().is_some(),
            mlp_width: architecture.mlp_width(),
            gated: architecture.family != Family::Gpt2,
            vocabulary: architecture.vocabulary,
            tied: architecture.tied,
            sequence_length: architecture.sequence_length,
            adapter: 0,
        }
    }
}
