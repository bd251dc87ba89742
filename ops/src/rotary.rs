//! Rotary position embeddings (Su et al. 2021): turns queries and keys by an angle that grows with the
//! position, so that their product depends on the distance between them.
//!
//! The i-th element of a head is turned together with the one half a head after it, as in Hugging
//! Face's `transformers`.

use std::sync::Arc;

use burn::backend::flex::FlexTensor;
use burn::tensor::{Tensor, TensorData};

use crate::attention::Heads;
use crate::fused::{FusedOp, apply, input, is_fusable, values_mut};
use crate::parallel::by_rows;
use crate::vectorized;

/// Cosine and sine of the angles of some positions, half as many per position as a head has
/// elements.
pub type Turns = Arc<[[f32; 2]]>;

/// Turns the queries and keys of `packed`, which is laid out as for
/// [`causal_attention`](crate::causal_attention). Each sequence has as many rows as `turns` has
/// positions.
pub fn rotary(packed: Tensor<2>, heads: Heads, turns: Turns) -> Tensor<2> {
    if is_fusable(&packed) {
        return apply(Rotary { heads, turns }, [input(packed)]);
    }
    composed(packed, heads, &turns)
}

pub(crate) fn composed(packed: Tensor<2>, heads: Heads, turns: &Turns) -> Tensor<2> {
    let ([rows, width], half) = (packed.dims(), heads.size / 2);
    let positions = turns.len() / half;
    let part = |i: usize| {
        let values: Vec<f32> = turns.iter().map(|turn| turn[i]).collect();
        let data = TensorData::new(values, [1, positions, 1, half]);
        Tensor::<4>::from_data(data, &packed.device())
    };
    let (cosines, sines) = (part(0), part(1));
    let turned = heads.queries + heads.keys;
    let halves = packed.clone().narrow(1, 0, turned * heads.size);
    let halves = halves.reshape([rows / positions, positions, turned, heads.size]).chunk(2, 3);
    let [a, b] = [halves[0].clone(), halves[1].clone()];
    let first = a.clone() * cosines.clone() - b.clone() * sines.clone();
    let both = Tensor::cat(vec![first, b * cosines + a * sines], 3);
    let rest = packed.narrow(1, turned * heads.size, width - turned * heads.size);
    Tensor::cat(vec![both.reshape([rows, turned * heads.size]), rest], 1)
}

#[derive(Clone, Debug)]
struct Rotary {
    heads: Heads,
    turns: Turns,
}

impl Rotary {
    /// `direction` is 1, or -1 to turn back.
    fn turn(&self, packed: &mut FlexTensor, direction: f32) {
        let Heads { queries, keys, size } = self.heads;
        let turned = (queries + keys) * size;
        let (half, width) = (size / 2, turned + keys * size);
        by_rows(values_mut(packed), width, |first, rows| {
            vectorized!({
                for (row, values) in rows.chunks_exact_mut(width).enumerate() {
                    let turns = &self.turns[(first + row) * half % self.turns.len()..][..half];
                    for head in values[..turned].chunks_exact_mut(size) {
                        let (first, second) = head.split_at_mut(half);
                        for ((a, b), &[cosine, sine]) in first.iter_mut().zip(second).zip(turns) {
                            let sine = direction * sine;
                            (*a, *b) = (*a * cosine - *b * sine, *b * cosine + *a * sine);
                        }
                    }
                }
            });
        });
    }
}

impl FusedOp<1> for Rotary {
    type Saved = ();

    fn forward(&self, [packed]: &[FlexTensor; 1], _keep: bool) -> (FlexTensor, ()) {
        let mut out = packed.clone();
        self.turn(&mut out, 1.0);
        (out, ())
    }

    fn backward(
        &self,
        (): (),
        mut gradient: FlexTensor,
        _wanted: [bool; 1],
    ) -> [Option<FlexTensor>; 1] {
        self.turn(&mut gradient, -1.0);
        [Some(gradient)]
    }
}
