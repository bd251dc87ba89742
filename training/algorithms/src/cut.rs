//! How the ranks of a tensor group divide the parameters of a model (Shoeybi et al. 2019).
//!
//! Every parameter says how it can be cut, and the rest follows from that here. A rank has one box of
//! the tensor, or one of each segment. Its flat buffers hold these boxes one after another, each row
//! by row, so that each is one piece of memory for a checkpoint. The rank's blocks take the segments
//! side by side, as in the whole tensor.

use std::ops::Range;

use burn::tensor::Tensor;

use crate::block::Cut;
use crate::parameters::{Entry, Table};
use ops::Flat;

/// A box of a tensor: a range of one dimension, and all of the others.
type Piece = (usize, Range<usize>);

impl Table {
    /// The table of one of `ranks` that divide the parameters among them.
    pub fn divided(mut self, ranks: usize) -> Self {
        self.len = 0;
        self.frozen = self.frozen.map(|frozen| frozen.divided(ranks).into());
        for entry in &mut self.entries {
            if let Cut::ByHeads(heads, cut) = &entry.spec.cut {
                entry.spec.cut =
                    if heads.is_multiple_of(ranks) { (**cut).clone() } else { Cut::Whole };
            }
            entry.ranks = if entry.spec.cut == Cut::Whole { 1 } else { ranks };
            entry.range = self.len..self.len + entry.spec.elements() / entry.ranks;
            self.len = entry.range.end;
        }
        self
    }

    /// Whether it has all elements of the model.
    pub fn is_whole(&self) -> bool {
        self.entries.iter().all(|entry| entry.ranks == 1)
    }
}

impl Entry {
    /// The boxes of the whole tensor that the rank at `place` of its group has, in the order of its
    /// flat buffers.
    pub fn boxes(&self, place: usize) -> Vec<Piece> {
        let shape = &self.spec.shape;
        match &self.spec.cut {
            Cut::Columns(widths) if self.ranks > 1 => {
                segments(shape, widths, (place, self.ranks)).collect()
            }
            Cut::Rows => vec![(0, share(0, shape[0], (place, self.ranks)))],
            _ => vec![(0, 0..shape[0])],
        }
    }

    /// The elements of the whole tensor that a rank has, in the order of its flat buffers.
    pub(crate) fn runs(&self, place: usize) -> impl Iterator<Item = Range<usize>> {
        runs(self.spec.shape.clone(), self.boxes(place))
    }

    /// Puts `values` into the whole tensor: what the rank at `place` has from its element `first` on, in
    /// the order of its flat buffers.
    pub fn join(&self, whole: &mut [f32], place: usize, first: usize, values: &[f32]) {
        let mut end = 0;
        for run in self.runs(place) {
            let start = end;
            end += run.len();
            let (from, to) = (start.max(first), end.min(first + values.len()));
            if from < to {
                let target = run.start + from - start..run.start + to - start;
                whole[target].copy_from_slice(&values[from - first..to - first]);
            }
        }
    }

    /// The elements of a tensor as this rank's blocks take it, in the order of flat buffers.
    pub(crate) fn flat(&self, tensor: Tensor<1>) -> Flat {
        let flat = Flat::from(tensor);
        self.own_segments().map(|widths| flat.to_segments(&widths)).unwrap_or(flat)
    }

    /// The tensor that this rank's blocks take, from the elements in the order of flat buffers.
    pub fn tensor(&self, flat: Flat) -> Tensor<1> {
        self.own_segments().map(|widths| flat.to_matrix(&widths)).unwrap_or(flat).tensor()
    }

    /// This rank's columns of each segment, if the two orders differ.
    fn own_segments(&self) -> Option<Vec<usize>> {
        let widths: Vec<usize> = self.boxes(0).iter().map(|(_, range)| range.len()).collect();
        (widths.len() > 1 && self.range.len() > widths.iter().sum()).then_some(widths)
    }
}

/// The share of a rank at a place among some ranks.
fn share(first: usize, length: usize, (place, ranks): (usize, usize)) -> Range<usize> {
    let own = length / ranks;
    first + place * own..first + (place + 1) * own
}

/// A rank's share of every segment of the last dimension.
fn segments(
    shape: &[usize],
    widths: &[usize],
    rank: (usize, usize),
) -> impl Iterator<Item = Piece> {
    let last = shape.len() - 1;
    widths.iter().scan(0, move |first, width| {
        *first += width;
        Some((last, share(*first - width, *width, rank)))
    })
}

/// The elements of boxes, as ranges of the flattened tensor.
fn runs(shape: Vec<usize>, boxes: Vec<Piece>) -> impl Iterator<Item = Range<usize>> {
    boxes.into_iter().flat_map(move |(dimension, range)| {
        let inner: usize = shape[dimension + 1..].iter().product();
        let (rows, row) = (shape[..dimension].iter().product(), shape[dimension] * inner);
        (0..rows).map(move |index: usize| {
            index * row + range.start * inner..index * row + range.end * inner
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::{Init, ParamSpec};

    #[test]
    fn what_was_cut_can_be_joined_again() {
        let spec = |name: &str, shape: &[usize], cut| ParamSpec {
            cut,
            shape: shape.to_vec(),
            ..ParamSpec::vector(name.into(), 0, Init::Normal { std: 1.0 })
        };
        let table = Table::new([vec![
            spec("norm", &[6], Cut::Whole),
            spec("bias", &[16], Cut::Columns(vec![8, 4, 4])),
            spec("qkv", &[3, 16], Cut::Columns(vec![8, 4, 4])),
            spec("output", &[8, 3], Cut::Rows),
        ]]);
        for ranks in [1, 2, 4] {
            let divided = table.clone().divided(ranks);
            for (whole, entry) in table.entries.iter().zip(&divided.entries) {
                let expected = whole.initial(1, 0);
                let mut joined = vec![f32::NAN; expected.len()];
                for place in 0..ranks {
                    let flat = entry.initial(1, place);
                    assert_eq!(flat.len(), entry.range.len());
                    let tensor = entry.tensor(flat.clone().into());
                    assert_eq!(entry.flat(tensor).read(), flat);
                    for (index, values) in flat.chunks(5).enumerate() {
                        entry.join(&mut joined, place, 5 * index, values);
                    }
                }
                assert_eq!(joined, expected, "{} over {ranks} ranks", whole.spec.name);
            }
        }
        // The first row of the second of two ranks: its queries, keys and values side by side.
        let qkv = &table.clone().divided(2).entries[2];
        let whole = table.entries[2].initial(1, 0);
        let tensor = ops::tensor_into_vec(qkv.tensor(qkv.initial(1, 1).into()));
        assert_eq!(tensor[..8], [&whole[4..8], &whole[10..12], &whole[14..16]].concat());
    }
}
