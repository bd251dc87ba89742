//! RMS norms over the queries and the keys of each attention head, as in Qwen3.

use burn::backend::Flex;
use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;

use crate::attention::HeadLayout;
use crate::flat::FlatBuffer;
use crate::fused::{FusedOp, OpInput, apply_op, op_input};
use crate::gpu;
use crate::norm::Norm;
use crate::stack::Stack;
use crate::tensor_group::TensorGroup;

/// Normalises the queries and keys in `qkv`, which is laid out as for
/// [`causal_attention`](crate::causal_attention). Both weights are `[heads.head_dim]` and shared by
/// all heads, including those on other ranks of `group`.
pub fn head_norms(
    qkv: Tensor<2>,
    heads: HeadLayout,
    [query_weight, key_weight]: [Tensor<1>; 2],
    epsilon: f32,
    group: &TensorGroup,
    stack: Stack,
) -> Tensor<2> {
    let inputs = [op_input(qkv), op_input(query_weight), op_input(key_weight)];
    let group = group.clone();
    match inputs.iter().find_map(OpInput::gpu) {
        Some(gpu) => {
            let norm = gpu::norm::GpuNorm { gpu, subtract_mean: false, epsilon };
            apply_op(HeadNorms { norm, heads, group }, inputs)
        }
        None => apply_op(
            HeadNorms { norm: Norm { subtract_mean: false, epsilon, stack }, heads, group },
            inputs,
        ),
    }
}

#[derive(Clone, Debug)]
struct HeadNorms<N> {
    /// The device's row-wise norm operation.
    norm: N,
    heads: HeadLayout,
    group: TensorGroup,
}

impl<N> HeadNorms<N> {
    fn widths(&self) -> [usize; 3] {
        let HeadLayout { query_heads, kv_heads, head_dim } = self.heads;
        [query_heads, kv_heads, kv_heads].map(|count| count * head_dim)
    }

    /// Splits `qkv` into queries, keys and values, each with one row per token and head.
    fn split_qkv(&self, qkv: FlexTensor) -> [FlexTensor; 3] {
        let segments = to_flat(qkv).to_segments(&self.widths());
        let rows = segments.len() / self.heads.qkv_width();
        let mut end = 0;
        self.widths().map(|width| {
            end += rows * width;
            reshape_to_matrix(segments.view(end - rows * width..end), self.heads.head_dim)
        })
    }

    fn merge_qkv(&self, parts: [FlexTensor; 3]) -> FlexTensor {
        reshape_to_matrix(
            FlatBuffer::concat(parts.map(to_flat)).to_matrix(&self.widths()),
            self.heads.qkv_width(),
        )
    }
}

impl<N: FusedOp<2>> FusedOp<3> for HeadNorms<N> {
    type Saved = [N::Saved; 2];

    fn forward(
        &self,
        inputs: &[FlexTensor; 3],
        save_for_backward: bool,
    ) -> (FlexTensor, Self::Saved) {
        let [queries, keys, values] = self.split_qkv(inputs[0].clone());
        let (queries, query_state) =
            self.norm.forward(&[queries, inputs[1].clone()], save_for_backward);
        let (keys, key_state) = self.norm.forward(&[keys, inputs[2].clone()], save_for_backward);
        (self.merge_qkv([queries, keys, values]), [query_state, key_state])
    }

    fn backward(
        &self,
        [query_state, key_state]: Self::Saved,
        gradient: FlexTensor,
        needs_gradient: [bool; 3],
    ) -> [Option<FlexTensor>; 3] {
        let [queries, keys, values] = self.split_qkv(gradient);
        let [[queries, query_weight], [keys, key_weight]] =
            [(query_state, queries), (key_state, keys)].map(|(saved, gradient)| {
                self.norm.backward(saved, gradient, [true; 2]).map(|result| result.expect("wanted"))
            });

        let qkv = Some(self.merge_qkv([queries, keys, values]));
        if !needs_gradient[1..].contains(&true) {
            return [qkv, None, None];
        }

        // Use a single all-reduce for both weights. All ranks must make their all-reduces in the
        // same order, and with two separate operations that order would be up to burn.
        let sums =
            self.group.all_reduce(FlatBuffer::concat([query_weight, key_weight].map(to_flat)));
        let head_dim = self.heads.head_dim;
        let weight_gradient =
            |start: usize| Some(into_primitive(sums.view(start..start + head_dim).into_tensor()));
        [qkv, weight_gradient(0), weight_gradient(head_dim)]
    }
}

fn to_flat(tensor: FlexTensor) -> FlatBuffer {
    match tensor.layout().shape().len() {
        1 => Tensor::<1>::from_primitive::<Flex>(tensor).into(),
        _ => Tensor::<2>::from_primitive::<Flex>(tensor).into(),
    }
}

fn reshape_to_matrix(values: FlatBuffer, width: usize) -> FlexTensor {
    let rows = values.len() / width;
    into_primitive(values.into_tensor().reshape([rows, width]))
}

fn into_primitive<const D: usize>(tensor: Tensor<D>) -> FlexTensor {
    tensor.try_into_primitive::<Flex>().expect("burn has no other backend here")
}
