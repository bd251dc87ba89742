//! A stack of LSTM layers and a linear head, with the gradient.
//!
//! Each is one matrix. The input of an LSTM layer is a row of its own last output, the values from below, and a 1 for the bias.
//! Its outputs are the input, forget and output gates, and the candidate. The head has no last output.

use std::ops::Range;

use ops::{Factor, Matrix, Plus, exp, vectorized};

use super::likelihood::OUTPUTS;
use crate::adam::flushed;
use crate::random::Random;

/// One matrix.
pub(super) struct Layer {
    pub place: Range<usize>,
    pub inputs: usize,
    pub outputs: usize,
    /// The values from below, among the inputs.
    below: Range<usize>,
}

/// Where the matrices lie among the weights.
pub(super) struct Network {
    cells: usize,
    /// The head is the last.
    pub layers: Vec<Layer>,
}

impl Network {
    pub fn new(features: usize, cells: usize, depth: usize) -> Self {
        let mut end = 0;
        let layer = |index| {
            let (own, outputs) = if index < depth { (cells, 4 * cells) } else { (0, OUTPUTS) };
            let below = own..own + if index == 0 { features } else { cells };
            let (inputs, start) = (below.end + 1, end);
            end += inputs * outputs;
            Layer { place: start..end, inputs, outputs, below }
        };
        Self { cells, layers: (0..=depth).map(layer).collect() }
    }

    pub fn weights(&self) -> usize {
        self.layers[self.layers.len() - 1].place.end
    }

    pub fn initialize(&self, weights: &mut [f32], random: &mut Random) {
        let bound = 1.0 / (self.cells as f32).sqrt();
        weights[..self.weights()].fill_with(|| bound * (2.0 * random.unit() as f32 - 1.0));
        // At first a cell remembers.
        for layer in &self.layers[..self.layers.len() - 1] {
            weights[layer.place.end - 3 * self.cells..][..self.cells].fill(1.0);
        }
    }

    /// The matrices, ready for [`Tape::forward`].
    pub fn pack<'a>(&self, weights: &'a [f32]) -> Vec<Factor<'a>> {
        self.layers.iter().map(|layer| Factor::kept(layer.matrix(weights))).collect()
    }

    /// The matrices, ready for [`Tape::backward`].
    pub fn pack_transposed<'a>(&self, weights: &'a [f32]) -> Vec<Factor<'a>> {
        self.layers.iter().map(|layer| Factor::kept(layer.matrix(weights).transposed())).collect()
    }
}

impl Layer {
    fn matrix<'a>(&self, weights: &'a [f32]) -> Matrix<'a> {
        Matrix::dense(&weights[self.place.clone()], self.outputs)
    }
}

/// The values of one layer, for each time and row.
#[derive(Clone)]
struct Track {
    inputs: Vec<f32>,
    /// After the activation. The backward pass replaces them by the gradient before it.
    outputs: Vec<f32>,
    /// The memory before each time, and after the last.
    memory: Vec<f32>,
    /// The tanh of the memory after each time.
    squashed: Vec<f32>,
    /// What dropout has multiplied the layer's output by; empty without dropout.
    kept: Vec<f32>,
}

/// Some rows on their way through time. Only the last `slots` times are remembered.
pub(super) struct Tape<'a> {
    network: &'a Network,
    rows: usize,
    slots: usize,
    tracks: Vec<Track>,
    /// 1 for each gate, and 2 for each candidate and then for each memory, since tanh(x) = 2 sigmoid(2x) - 1.
    gains: Vec<f32>,
}

impl<'a> Tape<'a> {
    pub fn new(network: &'a Network, rows: usize, slots: usize) -> Self {
        let track = |layer: &Layer| {
            let (mut inputs, own) =
                (vec![0.0; slots * rows * layer.inputs], rows * layer.below.start);
            inputs.chunks_exact_mut(layer.inputs).for_each(|row| row[layer.below.end] = 1.0);
            let outputs = vec![0.0; slots * rows * layer.outputs];
            let [memory, squashed] = [slots + 1, slots].map(|slots| vec![0.0; slots * own]);
            Track { inputs, outputs, memory, squashed, kept: Vec::new() }
        };
        let mut gains =
            [vec![1.0; 3 * network.cells], vec![2.0; network.cells]].concat().repeat(rows);
        gains.resize(5 * network.cells * rows, 2.0);
        Self { network, rows, slots, tracks: network.layers.iter().map(track).collect(), gains }
    }

    /// Drops this share of the values between two LSTM layers.
    pub fn drop_out(&mut self, rate: f32, random: &mut Random) {
        let (limit, depth) = ((rate * 65_536.0) as u16, self.tracks.len() - 1);
        for track in self.tracks[..depth - 1].iter_mut().filter(|_| rate > 0.0) {
            let words: Vec<u64> =
                (0..track.squashed.len().div_ceil(4)).map(|_| random.word()).collect();
            let (draws, factor) = (bytemuck::cast_slice::<_, u16>(&words), 1.0 / (1.0 - rate));
            track.kept =
                draws.iter().map(|draw| if *draw < limit { 0.0 } else { factor }).collect();
        }
    }

    /// Copies of a tape of one row and one slot.
    pub fn repeated(&self, rows: usize) -> Self {
        let mut tape = Self::new(self.network, rows, 1);
        for (track, one) in tape.tracks.iter_mut().zip(&self.tracks) {
            track.inputs = one.inputs.repeat(rows);
            track.memory = one.memory[..one.squashed.len()].repeat(2 * rows);
        }
        tape
    }

    /// Where the caller writes the features of a row.
    pub fn features(&mut self, time: usize, row: usize) -> &mut [f32] {
        let (layer, at) = (&self.network.layers[0], time % self.slots * self.rows + row);
        &mut self.tracks[0].inputs[at * layer.inputs..][layer.below.clone()]
    }

    /// The outputs of the head. Before the backward pass, the caller replaces them by their gradient.
    pub fn outputs(&mut self, time: usize, row: usize) -> &mut [f32] {
        let (head, at) = (self.tracks.len() - 1, time % self.slots * self.rows + row);
        &mut self.tracks[head].outputs[at * OUTPUTS..][..OUTPUTS]
    }

    pub fn forward(&mut self, factors: &[Factor<'_>], time: usize) {
        let (rows, slots, Network { cells, layers }) = (self.rows, self.slots, self.network);
        let (slot, next, size) = (time % slots, (time + 1) % slots, rows * cells);
        for (index, layer) in layers.iter().enumerate() {
            let (track, above) = self.tracks[index..].split_at_mut(1);
            let Track { inputs, outputs, memory, squashed, kept } = &mut track[0];
            let outputs = part(outputs, slot, rows * layer.outputs);
            let left = Matrix::dense(part(inputs, slot, rows * layer.inputs), layer.inputs);
            multiply(&left, &factors[index], outputs, layer.outputs);
            let Some((above, upper)) = above.first_mut().zip(layers.get(index + 1)) else { break };
            let (before, after) = memory[slot * size..][..2 * size].split_at_mut(size);
            let (squashed, mut result) = (part(squashed, slot, size), vec![0.0; size]);
            vectorized!(cell(*cells, outputs, &self.gains, before, after, squashed, &mut result));
            if slots == 1 {
                before.copy_from_slice(after);
            }
            if slots == 1 || next > 0 {
                place(&result, part(inputs, next, rows * layer.inputs), layer.inputs, 0..*cells);
            }
            if !kept.is_empty() {
                result
                    .iter_mut()
                    .zip(part(kept, slot, size))
                    .for_each(|(value, kept)| *value *= *kept);
            }
            let target = part(&mut above.inputs, slot, rows * upper.inputs);
            place(&result, target, upper.inputs, upper.below.clone());
        }
    }

    /// Goes back through all slots, and adds the gradient of the weights. Returns that of the first `learned` features of each
    /// row, summed over time.
    pub fn backward(
        mut self,
        transposed: &[Factor<'_>],
        learned: usize,
        gradient: &mut [f32],
    ) -> Vec<f32> {
        let (rows, Network { cells, layers }) = (self.rows, self.network);
        let size = rows * cells;
        // For each layer, the gradients of its inputs as far as they are needed, and of its memory.
        let mut widths: Vec<usize> = layers.iter().map(|layer| layer.below.end).collect();
        widths[0] = cells + learned;
        let mut by_inputs: Vec<_> = widths.iter().map(|width| vec![0.0; rows * width]).collect();
        let mut by_memory = vec![vec![0.0; size]; layers.len()];
        let (mut by_result, mut by_features) = (vec![0.0; size], vec![0.0; rows * learned]);
        for slot in (0..self.slots).rev() {
            for (index, (layer, track)) in layers.iter().zip(&mut self.tracks).enumerate().rev() {
                let outputs = part(&mut track.outputs, slot, rows * layer.outputs);
                if let Some(upper) = layers.get(index + 1) {
                    by_result.fill(0.0);
                    add(
                        &by_inputs[index + 1],
                        widths[index + 1],
                        upper.below.clone(),
                        &mut by_result,
                    );
                    if !track.kept.is_empty() {
                        let kept = part(&mut track.kept, slot, size);
                        by_result.iter_mut().zip(kept).for_each(|(value, kept)| *value *= *kept);
                    }
                    add(&by_inputs[index], widths[index], 0..*cells, &mut by_result);
                    let (before, squashed) =
                        (&track.memory[slot * size..], &track.squashed[slot * size..]);
                    let by_memory = &mut by_memory[index];
                    vectorized!(cell_backward(
                        *cells, outputs, before, squashed, &by_result, by_memory
                    ));
                }
                let left = Matrix::dense(outputs, layer.outputs);
                multiply(&left, &transposed[index], &mut by_inputs[index], widths[index]);
            }
            if learned > 0 {
                add(&by_inputs[0], widths[0], *cells..widths[0], &mut by_features);
            }
        }
        for (layer, track) in layers.iter().zip(&self.tracks) {
            let left = Matrix::dense(&track.inputs, layer.inputs).transposed();
            let mut rows: Vec<_> =
                gradient[layer.place.clone()].chunks_mut(layer.outputs).collect();
            Factor::new(Matrix::dense(&track.outputs, layer.outputs)).multiply(
                &left,
                Plus::Output,
                &mut rows,
            );
        }
        by_features
    }
}

fn part(values: &mut [f32], index: usize, size: usize) -> &mut [f32] {
    &mut values[index * size..][..size]
}

/// The first `width` columns of a product.
fn multiply(left: &Matrix<'_>, right: &Factor<'_>, out: &mut [f32], width: usize) {
    right.multiply(left, Plus::Nothing, &mut out.chunks_mut(width).collect::<Vec<_>>());
}

/// Copies rows into some columns of wider rows.
fn place(rows: &[f32], wide: &mut [f32], width: usize, columns: Range<usize>) {
    for (row, wide) in rows.chunks_exact(columns.len()).zip(wide.chunks_exact_mut(width)) {
        wide[columns.clone()].copy_from_slice(row);
    }
}

/// Adds some columns of wide rows to narrow ones.
fn add(wide: &[f32], width: usize, columns: Range<usize>, rows: &mut [f32]) {
    let rows = rows.chunks_exact_mut(columns.len()).zip(wide.chunks_exact(width));
    vectorized!(for (row, wide) in rows {
        row.iter_mut().zip(&wide[columns.clone()]).for_each(|(sum, value)| *sum += value);
    });
}

/// Sigmoid or tanh, with the widest registers. Element by element, so the bits do not depend on them.
fn squash(values: &mut [f32], gains: &[f32]) {
    pulp::Arch::new().dispatch(
        #[inline(always)]
        || {
            for (value, gain) in values.iter_mut().zip(gains) {
                // Without the limit, a closed gate would be a subnormal number.
                let limited = if *value < -30.0 { -30.0 } else { *value };
                *value = gain / (1.0 + exp(-gain * limited)) + (1.0 - gain);
            }
        },
    );
}

/// Activates the gates, and computes the new memory and the output.
#[inline(always)]
fn cell(
    cells: usize,
    gates: &mut [f32],
    gains: &[f32],
    before: &[f32],
    after: &mut [f32],
    squashed: &mut [f32],
    result: &mut [f32],
) {
    squash(gates, gains);
    let rows = before.chunks_exact(cells).zip(after.chunks_exact_mut(cells));
    for (gates, (before, after)) in gates.chunks_exact(4 * cells).zip(rows) {
        let [input, forget, candidate] = [0, 1, 3].map(|gate| &gates[gate * cells..][..cells]);
        for at in 0..cells {
            after[at] = forget[at] * before[at] + input[at] * candidate[at];
        }
    }
    squashed.copy_from_slice(after);
    squash(squashed, &gains[gates.len()..]);
    let rows = squashed.chunks_exact(cells).zip(result.chunks_exact_mut(cells));
    for (gates, (squashed, result)) in gates.chunks_exact(4 * cells).zip(rows) {
        for ((result, gate), squashed) in result.iter_mut().zip(&gates[2 * cells..]).zip(squashed) {
            *result = gate * squashed;
        }
    }
}

/// Replaces the gates by their gradient before the activation, and takes `by_memory` one time back.
#[inline(always)]
fn cell_backward(
    cells: usize,
    gates: &mut [f32],
    before: &[f32],
    squashed: &[f32],
    by_result: &[f32],
    by_memory: &mut [f32],
) {
    for (row, gates) in gates.chunks_exact_mut(4 * cells).enumerate() {
        let (known, whole) = ([before, squashed, by_result], cells / 8 * 8);
        for at in (0..whole).step_by(8) {
            gates_backward::<8>(&mut gates[at..], cells, known, by_memory, row * cells + at);
        }
        for at in whole..cells {
            gates_backward::<1>(&mut gates[at..], cells, known, by_memory, row * cells + at);
        }
    }
}

/// For `N` cells from `first` on. They are copied, because the compiler would not vectorise a loop over so many slices.
#[inline(always)]
fn gates_backward<const N: usize>(
    gates: &mut [f32],
    cells: usize,
    [before, squashed, by_result]: [&[f32]; 3],
    by_memory: &mut [f32],
    first: usize,
) {
    let (before, squashed) = (copied::<N>(before, first), copied::<N>(squashed, first));
    let (by_result, mut memory) = (copied::<N>(by_result, first), copied::<N>(by_memory, first));
    let (mut input, mut forget) = (copied::<N>(gates, 0), copied::<N>(gates, cells));
    let (mut output, mut candidate) =
        (copied::<N>(gates, 2 * cells), copied::<N>(gates, 3 * cells));
    for at in 0..N {
        let (i, f, o, g) = (input[at], forget[at], output[at], candidate[at]);
        let total = flushed(memory[at] + by_result[at] * o * (1.0 - squashed[at] * squashed[at]));
        input[at] = total * g * i * (1.0 - i);
        forget[at] = total * before[at] * f * (1.0 - f);
        output[at] = by_result[at] * squashed[at] * o * (1.0 - o);
        candidate[at] = total * i * (1.0 - g * g);
        memory[at] = total * f;
    }
    gates[..N].copy_from_slice(&input);
    gates[cells..][..N].copy_from_slice(&forget);
    gates[2 * cells..][..N].copy_from_slice(&output);
    gates[3 * cells..][..N].copy_from_slice(&candidate);
    by_memory[first..][..N].copy_from_slice(&memory);
}

#[inline(always)]
fn copied<const N: usize>(values: &[f32], first: usize) -> [f32; N] {
    let mut copy = [0.0; N];
    copy.copy_from_slice(&values[first..][..N]);
    copy
}
