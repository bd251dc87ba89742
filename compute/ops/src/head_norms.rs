//! RMS norms over the queries and the keys of each attention head, as in Qwen3.

use burn::backend::Flex;
use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;

use crate::attention::Heads;
use crate::flat::Flat;
use crate::fused::{FusedOp, Input, apply, input};
use crate::gpu;
use crate::norm::Norm;
use crate::tensor_group::TensorGroup;

/// Normalises the queries and keys of `packed`, which is laid out as for [`causal_attention`](crate::causal_attention).
/// The weights of the queries and of the keys are `[heads.size]`. All heads share them, also those of the other ranks of `group`.
pub fn head_norms(
    packed: Tensor<2>,
    heads: Heads,
    [queries, keys]: [Tensor<1>; 2],
    epsilon: f32,
    group: &TensorGroup,
) -> Tensor<2> {
    let (inputs, group) = ([input(packed), input(queries), input(keys)], group.clone());
    match inputs.iter().find_map(Input::gpu) {
        Some(gpu) => {
            let norm = gpu::norm::Norm { gpu, centred: false, epsilon };
            apply(HeadNorms { norm, heads, group }, inputs)
        }
        None => apply(HeadNorms { norm: Norm { centred: false, epsilon }, heads, group }, inputs),
    }
}

#[derive(Clone, Debug)]
struct HeadNorms<N> {
    /// The norm of rows on this device.
    norm: N,
    heads: Heads,
    group: TensorGroup,
}

impl<N> HeadNorms<N> {
    fn widths(&self) -> [usize; 3] {
        let Heads { queries, keys, size } = self.heads;
        [queries, keys, keys].map(|count| count * size)
    }

    /// Queries, keys and values, each with a row per token and head.
    fn apart(&self, packed: FlexTensor) -> [FlexTensor; 3] {
        let all = flat(packed).to_segments(&self.widths());
        let (rows, mut end) = (all.len() / self.heads.packed(), 0);
        self.widths().map(|width| {
            end += rows * width;
            matrix(all.view(end - rows * width..end), self.heads.size)
        })
    }

    fn together(&self, parts: [FlexTensor; 3]) -> FlexTensor {
        matrix(Flat::joined(parts.map(flat)).to_matrix(&self.widths()), self.heads.packed())
    }
}

impl<N: FusedOp<2>> FusedOp<3> for HeadNorms<N> {
    type Saved = [N::Saved; 2];

    fn forward(&self, inputs: &[FlexTensor; 3], keep: bool) -> (FlexTensor, Self::Saved) {
        let [queries, keys, values] = self.apart(inputs[0].clone());
        let (queries, of_queries) = self.norm.forward(&[queries, inputs[1].clone()], keep);
        let (keys, of_keys) = self.norm.forward(&[keys, inputs[2].clone()], keep);
        (self.together([queries, keys, values]), [of_queries, of_keys])
    }

    fn backward(
        &self,
        [of_queries, of_keys]: Self::Saved,
        gradient: FlexTensor,
        wanted: [bool; 3],
    ) -> [Option<FlexTensor>; 3] {
        let [queries, keys, values] = self.apart(gradient);
        let [[queries, query_weight], [keys, key_weight]] =
            [(of_queries, queries), (of_keys, keys)].map(|(saved, gradient)| {
                self.norm.backward(saved, gradient, [true; 2]).map(|one| one.expect("wanted"))
            });
        let packed = Some(self.together([queries, keys, values]));
        if !wanted[1..].contains(&true) {
            return [packed, None, None];
        }
        // One sum for both: the order of two would be up to burn, and must be the same on all ranks.
        let sums = self.group.sum(Flat::joined([query_weight, key_weight].map(flat)));
        let size = self.heads.size;
        let own = |first: usize| Some(primitive(sums.view(first..first + size).tensor()));
        [packed, own(0), own(size)]
    }
}

fn flat(tensor: FlexTensor) -> Flat {
    match tensor.layout().shape().len() {
        1 => Tensor::<1>::from_primitive::<Flex>(tensor).into(),
        _ => Tensor::<2>::from_primitive::<Flex>(tensor).into(),
    }
}

fn matrix(values: Flat, width: usize) -> FlexTensor {
    let rows = values.len() / width;
    primitive(values.tensor().reshape([rows, width]))
}

fn primitive<const D: usize>(tensor: Tensor<D>) -> FlexTensor {
    tensor.try_into_primitive::<Flex>().expect("burn has no other backend here")
}
