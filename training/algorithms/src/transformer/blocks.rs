//! The blocks of the language model: embedding, layers, head. Between blocks an activation is
//! `[batch, sequence · width]`; inside a block it has one row per position.
//!
//! Dropout acts on the embedding and on both residual branches, not on attention weights.

use burn::tensor::Tensor;

use crate::block::{Block, ForwardContext, Loss, Model, ParamSpec};
use crate::transformer::adapter::{LayerAdapter, LayerMatrix};
use crate::transformer::architecture::Architecture;
use crate::transformer::family::ModelFamily;
use data::BlockInput;
use ops::{
    Activation, FlatBuffer, HeadLayout, LoraPair, Mode, Quantisation, QuantisedFormat,
    RotaryAngles, Stack, StoredMatrix, TensorGroup,
};

/// How each kind of matrix is quantised. By default, none is.
#[derive(Clone, Copy, Default)]
pub(super) struct MatrixStorage {
    token_table: Option<Quantisation>,
    layers: Option<Quantisation>,
    output_layer: Option<Quantisation>,
}

impl MatrixStorage {
    /// As in an import, the output layer has 8 bits, because its errors reach the logits directly.
    pub(super) fn quantised(format: QuantisedFormat, is_tied: bool) -> Self {
        let output_layer = Quantisation { format: QuantisedFormat::Int8, is_table: is_tied };
        let own_table = Quantisation { format, is_table: true };
        Self {
            token_table: Some(if is_tied { output_layer } else { own_table }),
            layers: Some(Quantisation { format, is_table: false }),
            output_layer: Some(output_layer),
        }
    }
}

/// Sets the quantisation of the matrices among `specs`.
fn quantise_matrices(specs: &mut [ParamSpec], quantisation: Option<Quantisation>) {
    for spec in specs.iter_mut().filter(|spec| spec.shape.len() > 1) {
        spec.quantisation = quantisation;
    }
}

/// The weight and optional bias of a linear layer or norm.
#[derive(Clone, Copy)]
struct WeightAndBias<'a> {
    weight: &'a Tensor<1>,
    bias: Option<&'a Tensor<1>>,
    quantisation: Option<Quantisation>,
}

/// A layer's parameters by role, in the order of [`Architecture::layer_params`].
struct LayerParams<'a> {
    architecture: Architecture,
    /// The tensor-parallel group across which the matrices are sharded.
    group: &'a TensorGroup,
    /// The group across which attention is sharded. This is a single rank if the heads do not
    /// divide evenly.
    attention_group: TensorGroup,
    stack: Stack,
    attention_norm: WeightAndBias<'a>,
    qkv: WeightAndBias<'a>,
    /// The weights and epsilon of the per-head query and key norms.
    head_norms: Option<([&'a Tensor<1>; 2], f32)>,
    output: WeightAndBias<'a>,
    mlp_norm: WeightAndBias<'a>,
    up: WeightAndBias<'a>,
    down: WeightAndBias<'a>,
    /// An adapter, its tensors, and the mode that controls its dropout.
    adapter: Option<(&'a LayerAdapter, &'a [Tensor<1>], Mode)>,
}

impl<'a> LayerParams<'a> {
    fn new(
        architecture: Architecture,
        params: &'a [Tensor<1>],
        quantisation: Option<Quantisation>,
        context: &'a ForwardContext,
    ) -> Self {
        let group = &context.group;
        let mut params = params.iter();
        let mut next_part = |has_bias: bool| {
            let weight = params.next().expect("every part has a weight");
            WeightAndBias {
                weight,
                bias: if has_bias { params.next() } else { None },
                quantisation: None,
            }
        };
        let matrix = |part: WeightAndBias<'a>| WeightAndBias { quantisation, ..part };
        let has_bias = architecture.family.has_biases();
        let has_qkv_bias = architecture.family.has_qkv_bias();

        Self {
            architecture,
            group,
            attention_group: match architecture.attention_heads().kv_heads % group.rank_count() {
                0 => group.clone(),
                _ => TensorGroup::single_rank(),
            },
            stack: context.stack,
            attention_norm: next_part(has_bias),
            qkv: matrix(next_part(has_qkv_bias)),
            head_norms: (architecture.family.qk_norm_epsilon())
                .map(|epsilon| ([next_part(false).weight, next_part(false).weight], epsilon)),
            output: matrix(next_part(has_bias)),
            mlp_norm: next_part(has_bias),
            up: matrix(next_part(has_bias)),
            down: matrix(next_part(has_bias)),
            adapter: None,
        }
    }

    /// Attaches an adapter. `tensors` follows the order of [`LayerAdapter::params`].
    fn with_adapter(self, adapter: &'a LayerAdapter, tensors: &'a [Tensor<1>], mode: Mode) -> Self {
        Self { adapter: Some((adapter, tensors, mode)), ..self }
    }

    fn lora_updates(&self, matrix: LayerMatrix, group: &TensorGroup) -> Vec<LoraPair> {
        let updates = self
            .adapter
            .map(|(adapter, tensors, mode)| adapter.updates(tensors, matrix, group, mode));
        updates.unwrap_or_default()
    }

    /// Returns this rank's attention heads.
    fn heads(&self) -> HeadLayout {
        self.architecture.attention_heads().shard(self.attention_group.rank_count())
    }

    /// Runs layer `index`. `attend` computes attention from the fused queries, keys and values.
    fn forward(
        &self,
        x: Tensor<2>,
        angles: Option<&RotaryAngles>,
        attend: impl FnOnce(Tensor<2>) -> Tensor<2>,
        index: usize,
        dropout: f32,
        mode: Mode,
    ) -> Tensor<2> {
        let add_branch = |x, input, weights, matrix, group, name: &str| {
            let dropout = (dropout, &*format!("layers.{index}.{name}"), mode);
            let updates = self.lora_updates(matrix, group);
            add_row_parallel_linear([x, input], weights, updates, group, dropout, self.stack)
        };

        let attended = attend(self.project_qkv(x.clone(), angles));
        let group = &self.attention_group;
        let x = add_branch(x, attended, self.output, LayerMatrix::Output, group, "attention");
        add_branch(x.clone(), self.mlp_hidden(x), self.down, LayerMatrix::Down, self.group, "mlp")
    }

    /// Computes each row's queries, keys and values, applying RoPE if `angles` is given.
    fn project_qkv(&self, x: Tensor<2>, angles: Option<&RotaryAngles>) -> Tensor<2> {
        let normed = apply_norm(self.architecture.family, x, self.attention_norm, self.stack);
        let normed = ops::enter_tensor_parallel(normed, &self.attention_group);
        let updates = self.lora_updates(LayerMatrix::Qkv, &self.attention_group);
        let qkv = apply_linear(normed, self.qkv, updates, Activation::None, self.stack);

        let qkv = match self.head_norms {
            None => qkv,
            Some((weights, epsilon)) => {
                let weights = weights.map(Tensor::clone);
                ops::head_norms(
                    qkv,
                    self.heads(),
                    weights,
                    epsilon,
                    &self.attention_group,
                    self.stack,
                )
            }
        };
        match angles {
            None => qkv,
            Some(angles) => ops::rotary(qkv, self.heads(), angles.clone()),
        }
    }

    fn mlp_hidden(&self, x: Tensor<2>) -> Tensor<2> {
        let family = self.architecture.family;
        let activation = match family {
            ModelFamily::Gpt2 => Activation::Gelu,
            ModelFamily::Llama(_) => Activation::SwiGlu,
        };

        let normed = ops::enter_tensor_parallel(
            apply_norm(family, x, self.mlp_norm, self.stack),
            self.group,
        );
        let updates = self.lora_updates(LayerMatrix::Up, self.group);
        apply_linear(normed, self.up, updates, activation, self.stack)
    }
}

/// Ends a residual branch: applies a linear layer to `x`, whose columns are sharded, sums the result
/// across ranks, and adds it to `residual`. `dropout` is as for [`ops::add_branch`].
fn add_row_parallel_linear(
    [residual, x]: [Tensor<2>; 2],
    WeightAndBias { weight, bias, quantisation }: WeightAndBias<'_>,
    updates: Vec<LoraPair>,
    group: &TensorGroup,
    dropout: (f32, &str, Mode),
    stack: Stack,
) -> Tensor<2> {
    let is_whole = group.rank_count() == 1;
    if is_whole && updates.is_empty() && quantisation.is_none() && dropout.0 == 0.0 {
        return ops::add_linear(residual, x, weight.clone(), bias.cloned(), stack);
    }

    // With several ranks, the bias is added only once, after the sum. A GPU also adds it late,
    // together with the residual.
    let adds_bias_early = is_whole && !FlatBuffer::from(x.clone()).is_on_device();
    let (early_bias, late_bias) = if adds_bias_early { (bias, None) } else { (None, bias) };
    let weights = WeightAndBias { weight, bias: early_bias, quantisation };
    let branch = apply_linear(x, weights, updates, Activation::None, stack);
    let branch = ops::leave_tensor_parallel(branch, group);
    ops::add_branch(residual, branch, late_bias.cloned(), Some(dropout), stack)
}

fn apply_norm(
    family: ModelFamily,
    x: Tensor<2>,
    WeightAndBias { weight, bias, .. }: WeightAndBias<'_>,
    stack: Stack,
) -> Tensor<2> {
    match (family, bias) {
        (ModelFamily::Llama(llama), _) => {
            ops::rms_norm(x, weight.clone(), llama.norm_epsilon as f32, stack)
        }
        (ModelFamily::Gpt2, bias) => {
            let bias = bias.expect("a layer norm has a bias");
            ops::layer_norm(x, weight.clone(), bias.clone(), stack)
        }
    }
}

fn apply_linear(
    x: Tensor<2>,
    WeightAndBias { weight, bias, quantisation }: WeightAndBias<'_>,
    updates: Vec<LoraPair>,
    activation: Activation,
    stack: Stack,
) -> Tensor<2> {
    let weight = StoredMatrix { values: weight.clone(), quantisation };
    ops::lora_linear(x, weight, bias.cloned(), activation, updates, stack)
}

/// Applies the final norm. Returns the input of the output layer, and that layer's weight for this
/// rank's vocabulary shard. `params` holds the head's parameters.
fn prepare_output_layer(
    architecture: Architecture,
    params: &[Tensor<1>],
    storage: MatrixStorage,
    x: Tensor<2>,
    group: &TensorGroup,
) -> (Tensor<2>, Tensor<1>) {
    let [scale, shift @ .., weight] = params else { panic!("a head has a norm and a weight") };
    let normed = apply_norm(
        architecture.family,
        x,
        WeightAndBias { weight: scale, bias: shift.first(), quantisation: None },
        Stack::SINGLE,
    );
    let weight = StoredMatrix { values: weight.clone(), quantisation: storage.output_layer };
    (ops::enter_tensor_parallel(normed, group), weight.widen(architecture.width))
}

/// Builds the embedding block: token embeddings, plus position embeddings if the family has them.
pub(super) fn embedding(architecture: Architecture, dropout: f32, storage: MatrixStorage) -> Block {
    let width = architecture.width;
    let mut specs = architecture.embedding_params();
    specs[0].quantisation = storage.token_table;
    Block::new(specs, move |params, input, context| {
        let BlockInput::Tokens(tokens) = input else { panic!("a language model takes tokens") };
        let [batch, sequence_length] = tokens.dims();
        let sequences = context.sequences(batch, sequence_length);
        let x = ops::embedding(
            tokens,
            StoredMatrix { values: params[0].clone(), quantisation: storage.token_table },
            params.get(1).map(|positions| (positions.clone(), &sequences)),
            width,
            &context.group,
        );
        ops::dropout(x, dropout, "embedding", context.mode, Stack::SINGLE)
            .reshape([batch, sequence_length * width])
    })
}

/// Builds a pre-norm transformer layer: attention, then an MLP, each with a residual connection.
/// The block takes the layer's tensors first, then those of the adapter.
pub(super) fn layer(
    architecture: Architecture,
    index: usize,
    dropout: f32,
    adapter: Option<LayerAdapter>,
    storage: MatrixStorage,
) -> Block {
    let width = architecture.width;
    let mut specs = architecture.layer_params(index);
    quantise_matrices(&mut specs, storage.layers);
    let base_param_count = specs.len();
    Block::new(specs, move |tensors, input, context| {
        let mode = context.mode;
        let x = input.features();
        let [batch, features] = x.dims();
        let sequence_length = features / width;

        let mut params =
            LayerParams::new(architecture, &tensors[..base_param_count], storage.layers, context);
        if let Some(adapter) = &adapter {
            params = params.with_adapter(adapter, &tensors[base_param_count..], mode);
        }

        let heads = params.heads();
        let sequences = context.sequences(batch, sequence_length);
        let angles = architecture.family.rotary_angles(heads.head_dim, sequences.max_length());
        let angles = angles.map(|angles| angles.with_sequences(&sequences));

        let x = x.reshape([batch * sequence_length, width]);
        let attend = |qkv| ops::causal_attention(qkv, &sequences, heads);
        params.forward(x, angles.as_ref(), attend, index, dropout, mode).reshape([batch, features])
    })
    .stackable()
}

/// Builds the head: the final norm and the next-token logits.
pub(super) fn head(architecture: Architecture, storage: MatrixStorage) -> Block {
    let width = architecture.width;
    let mut specs = architecture.head_params();
    quantise_matrices(&mut specs, storage.output_layer);
    Block::new(specs, move |params, input, context| {
        let x = input.features();
        let [batch, features] = x.dims();
        let sequence_length = features / width;
        let x = x.reshape([batch * sequence_length, width]);
        let (normed, weight) =
            prepare_output_layer(architecture, params, storage, x, &context.group);
        let logits = match architecture.tied {
            true => ops::linear_transposed(normed, weight),
            false => ops::linear(normed, weight, None, Activation::None, Stack::SINGLE),
        };
        let [_, vocabulary_size] = logits.dims();
        logits.reshape([batch, sequence_length * vocabulary_size])
    })
    .with_fused_loss(move |params, x, targets, ForwardContext { group, .. }| {
        let (normed, weight) = prepare_output_layer(architecture, params, storage, x, group);
        let (sum, correct_count) =
            ops::output_loss(normed, weight, architecture.tied, targets, group);
        Loss { sum, correct_count }
    })
}

impl Architecture {
    /// Builds the blocks `embedding`, `layers.0`, …, `head`.
    pub(crate) fn build_model(&self, dropout: f32) -> Model {
        let storage = MatrixStorage::default();
        let mut blocks = vec![embedding(*self, dropout, storage)];
        blocks.extend((0..self.layers).map(|index| layer(*self, index, dropout, None, storage)));
        blocks.push(head(*self, storage));
        Model { blocks }
    }
}
