//! A stack of LSTM layers and a linear head, with an explicit backward pass.
//!
//! Each layer is one matrix. An LSTM layer's input row is its previous hidden state, the output of
//! the layer below, and a 1 for the bias. Its outputs are the input, forget and output gates and
//! the cell candidate. The head has no hidden state.

use std::ops::Range;

use ops::{Addend, Matrix, RightOperand, exp, vectorized};

use super::likelihood::OUTPUT_COUNT;
use crate::adam::flush_to_zero;
use crate::random::SeededRng;

/// The shape and location of one layer's weight matrix.
pub(super) struct LayerLayout {
    pub weight_range: Range<usize>,
    pub inputs: usize,
    pub outputs: usize,
    /// The input columns that come from the layer below, or from the features.
    input_columns: Range<usize>,
}

/// The layout of all layers in the flat weight vector.
pub(super) struct LstmNetwork {
    cells: usize,
    /// The LSTM layers, followed by the head.
    pub layers: Vec<LayerLayout>,
}

impl LstmNetwork {
    pub fn new(features: usize, cells: usize, depth: usize) -> Self {
        let mut end = 0;
        let layer = |index| {
            let (recurrent_size, outputs) =
                if index < depth { (cells, 4 * cells) } else { (0, OUTPUT_COUNT) };
            let input_columns =
                recurrent_size..recurrent_size + if index == 0 { features } else { cells };
            let inputs = input_columns.end + 1;
            let start = end;
            end += inputs * outputs;
            LayerLayout { weight_range: start..end, inputs, outputs, input_columns }
        };
        Self { cells, layers: (0..=depth).map(layer).collect() }
    }

    pub fn weight_count(&self) -> usize {
        self.layers[self.layers.len() - 1].weight_range.end
    }

    pub fn initialize(&self, weights: &mut [f32], rng: &mut SeededRng) {
        let bound = 1.0 / (self.cells as f32).sqrt();
        weights[..self.weight_count()].fill_with(|| bound * (2.0 * rng.uniform() as f32 - 1.0));

        // Initialize the forget gate's bias to 1, so that cells start out retaining their state.
        for layer in &self.layers[..self.layers.len() - 1] {
            weights[layer.weight_range.end - 3 * self.cells..][..self.cells].fill(1.0);
        }
    }

    /// Packs the weight matrices for [`ActivationTape::forward`].
    pub fn pack<'a>(&self, weights: &'a [f32]) -> Vec<RightOperand<'a>> {
        self.layers.iter().map(|layer| RightOperand::prepacked(layer.matrix(weights))).collect()
    }

    /// Packs the transposed weight matrices for [`ActivationTape::backward`].
    pub fn pack_transposed<'a>(&self, weights: &'a [f32]) -> Vec<RightOperand<'a>> {
        self.layers
            .iter()
            .map(|layer| RightOperand::prepacked(layer.matrix(weights).transposed()))
            .collect()
    }
}

impl LayerLayout {
    fn matrix<'a>(&self, weights: &'a [f32]) -> Matrix<'a> {
        Matrix::dense(&weights[self.weight_range.clone()], self.outputs)
    }
}

/// One layer's activations, for each time step and batch row.
#[derive(Clone)]
struct LayerActivations {
    inputs: Vec<f32>,
    /// Post-activation outputs. The backward pass overwrites them with the pre-activation gradient.
    outputs: Vec<f32>,
    /// The cell state before each time step, and after the last.
    cell_state: Vec<f32>,
    /// The tanh of the cell state after each time step.
    cell_tanh: Vec<f32>,
    /// The factors that dropout applies to the layer's output. Empty without dropout.
    dropout_mask: Vec<f32>,
}

/// Records the activations of a batch of rows for the last `slots` time steps.
pub(super) struct ActivationTape<'a> {
    network: &'a LstmNetwork,
    rows: usize,
    slots: usize,
    layer_activations: Vec<LayerActivations>,
    /// Selects each value's activation function: 1 for sigmoid and 2 for tanh, using
    /// `tanh(x) = 2 * sigmoid(2x) - 1`. The entries for each row's gates and candidate come first,
    /// followed by those for the cell states.
    gains: Vec<f32>,
}

impl<'a> ActivationTape<'a> {
    pub fn new(network: &'a LstmNetwork, rows: usize, slots: usize) -> Self {
        let allocate_layer = |layer: &LayerLayout| {
            let mut inputs = vec![0.0; slots * rows * layer.inputs];
            let state_size = rows * layer.input_columns.start;
            inputs
                .chunks_exact_mut(layer.inputs)
                .for_each(|row| row[layer.input_columns.end] = 1.0);
            let outputs = vec![0.0; slots * rows * layer.outputs];
            let [cell_state, cell_tanh] =
                [slots + 1, slots].map(|slots| vec![0.0; slots * state_size]);
            LayerActivations { inputs, outputs, cell_state, cell_tanh, dropout_mask: Vec::new() }
        };

        let mut gains =
            [vec![1.0; 3 * network.cells], vec![2.0; network.cells]].concat().repeat(rows);
        gains.resize(5 * network.cells * rows, 2.0);
        Self {
            network,
            rows,
            slots,
            layer_activations: network.layers.iter().map(allocate_layer).collect(),
            gains,
        }
    }

    /// Samples the dropout masks that apply between LSTM layers.
    pub fn sample_dropout(&mut self, rate: f32, rng: &mut SeededRng) {
        // Compare 16-bit random numbers against this threshold. Each `u64` supplies four.
        let limit = (rate * 65_536.0) as u16;
        let depth = self.layer_activations.len() - 1;
        for activations in self.layer_activations[..depth - 1].iter_mut().filter(|_| rate > 0.0) {
            let random_bits: Vec<u64> =
                (0..activations.cell_tanh.len().div_ceil(4)).map(|_| rng.next_u64()).collect();
            let draws = bytemuck::cast_slice::<_, u16>(&random_bits);
            let factor = 1.0 / (1.0 - rate);
            activations.dropout_mask =
                draws.iter().map(|draw| if *draw < limit { 0.0 } else { factor }).collect();
        }
    }

    /// Copies a single-row, single-slot tape to `rows` rows.
    pub fn broadcast(&self, rows: usize) -> Self {
        let mut tape = Self::new(self.network, rows, 1);
        for (activations, source) in tape.layer_activations.iter_mut().zip(&self.layer_activations)
        {
            activations.inputs = source.inputs.repeat(rows);
            activations.cell_state = source.cell_state[..source.cell_tanh.len()].repeat(2 * rows);
        }
        tape
    }

    /// Returns the buffer that the caller fills with a row's features.
    pub fn features_mut(&mut self, time: usize, row: usize) -> &mut [f32] {
        let layer = &self.network.layers[0];
        let position = time % self.slots * self.rows + row;
        &mut self.layer_activations[0].inputs[position * layer.inputs..]
            [layer.input_columns.clone()]
    }

    /// Returns the head's outputs. The caller overwrites them with their gradient before the
    /// backward pass.
    pub fn outputs_mut(&mut self, time: usize, row: usize) -> &mut [f32] {
        let head = self.layer_activations.len() - 1;
        let position = time % self.slots * self.rows + row;
        &mut self.layer_activations[head].outputs[position * OUTPUT_COUNT..][..OUTPUT_COUNT]
    }

    pub fn forward(&mut self, packed_weights: &[RightOperand<'_>], time: usize) {
        let rows = self.rows;
        let slots = self.slots;
        let LstmNetwork { cells, layers } = self.network;
        let slot = time % slots;
        let next_slot = (time + 1) % slots;
        let size = rows * cells;
        for (index, layer) in layers.iter().enumerate() {
            let (activations, upper_activations) = self.layer_activations[index..].split_at_mut(1);
            let LayerActivations { inputs, outputs, cell_state, cell_tanh, dropout_mask } =
                &mut activations[0];
            let outputs = nth_chunk_mut(outputs, slot, rows * layer.outputs);
            let left =
                Matrix::dense(nth_chunk_mut(inputs, slot, rows * layer.inputs), layer.inputs);
            multiply(&left, &packed_weights[index], outputs, layer.outputs);

            let Some((upper_activations, upper_layer)) =
                upper_activations.first_mut().zip(layers.get(index + 1))
            else {
                break;
            };
            let (previous_state, next_state) =
                cell_state[slot * size..][..2 * size].split_at_mut(size);
            let cell_tanh = nth_chunk_mut(cell_tanh, slot, size);
            let mut hidden = vec![0.0; size];
            vectorized!(lstm_cell_forward(
                *cells,
                outputs,
                &self.gains,
                previous_state,
                next_state,
                cell_tanh,
                &mut hidden
            ));

            // With a single slot (inference), the new state overwrites the old one in place.
            if slots == 1 {
                previous_state.copy_from_slice(next_state);
            }
            if slots == 1 || next_slot > 0 {
                copy_into_columns(
                    &hidden,
                    nth_chunk_mut(inputs, next_slot, rows * layer.inputs),
                    layer.inputs,
                    0..*cells,
                );
            }

            if !dropout_mask.is_empty() {
                hidden
                    .iter_mut()
                    .zip(nth_chunk_mut(dropout_mask, slot, size))
                    .for_each(|(value, scale)| *value *= *scale);
            }
            let target =
                nth_chunk_mut(&mut upper_activations.inputs, slot, rows * upper_layer.inputs);
            copy_into_columns(
                &hidden,
                target,
                upper_layer.inputs,
                upper_layer.input_columns.clone(),
            );
        }
    }

    /// Backpropagates through time and accumulates the weight gradient in `gradient`. Returns the
    /// gradient of each row's first `embedding_features` features, summed over time.
    pub fn backward(
        mut self,
        transposed_weights: &[RightOperand<'_>],
        embedding_features: usize,
        gradient: &mut [f32],
    ) -> Vec<f32> {
        let rows = self.rows;
        let LstmNetwork { cells, layers } = self.network;
        let size = rows * cells;

        // Each layer needs the gradients of its first `widths[layer]` inputs and of its cell state.
        let mut widths: Vec<usize> = layers.iter().map(|layer| layer.input_columns.end).collect();
        widths[0] = cells + embedding_features;
        let mut input_gradients: Vec<_> =
            widths.iter().map(|width| vec![0.0; rows * width]).collect();
        let mut state_gradients = vec![vec![0.0; size]; layers.len()];
        let mut hidden_gradient = vec![0.0; size];
        let mut feature_gradient = vec![0.0; rows * embedding_features];

        for slot in (0..self.slots).rev() {
            for (index, (layer, activations)) in
                layers.iter().zip(&mut self.layer_activations).enumerate().rev()
            {
                let outputs = nth_chunk_mut(&mut activations.outputs, slot, rows * layer.outputs);
                if let Some(upper_layer) = layers.get(index + 1) {
                    hidden_gradient.fill(0.0);
                    add_from_columns(
                        &input_gradients[index + 1],
                        widths[index + 1],
                        upper_layer.input_columns.clone(),
                        &mut hidden_gradient,
                    );
                    if !activations.dropout_mask.is_empty() {
                        let dropout_mask = nth_chunk_mut(&mut activations.dropout_mask, slot, size);
                        hidden_gradient
                            .iter_mut()
                            .zip(dropout_mask)
                            .for_each(|(value, scale)| *value *= *scale);
                    }
                    add_from_columns(
                        &input_gradients[index],
                        widths[index],
                        0..*cells,
                        &mut hidden_gradient,
                    );
                    let previous_state = &activations.cell_state[slot * size..];
                    let cell_tanh = &activations.cell_tanh[slot * size..];
                    let state_gradient = &mut state_gradients[index];
                    vectorized!(lstm_cell_backward(
                        *cells,
                        outputs,
                        previous_state,
                        cell_tanh,
                        &hidden_gradient,
                        state_gradient
                    ));
                }

                let left = Matrix::dense(outputs, layer.outputs);
                multiply(
                    &left,
                    &transposed_weights[index],
                    &mut input_gradients[index],
                    widths[index],
                );
            }
            if embedding_features > 0 {
                add_from_columns(
                    &input_gradients[0],
                    widths[0],
                    *cells..widths[0],
                    &mut feature_gradient,
                );
            }
        }

        for (layer, activations) in layers.iter().zip(&self.layer_activations) {
            let left = Matrix::dense(&activations.inputs, layer.inputs).transposed();
            let mut rows: Vec<_> =
                gradient[layer.weight_range.clone()].chunks_mut(layer.outputs).collect();
            RightOperand::new(Matrix::dense(&activations.outputs, layer.outputs)).multiply(
                &left,
                Addend::ExistingOutput,
                &mut rows,
            );
        }
        feature_gradient
    }
}

fn nth_chunk_mut(values: &mut [f32], index: usize, size: usize) -> &mut [f32] {
    &mut values[index * size..][..size]
}

/// Writes the first `width` columns of `left * right` to `out`.
fn multiply(left: &Matrix<'_>, right: &RightOperand<'_>, out: &mut [f32], width: usize) {
    right.multiply(left, Addend::Zero, &mut out.chunks_mut(width).collect::<Vec<_>>());
}

/// Copies `rows` into the given columns of `wide`.
fn copy_into_columns(rows: &[f32], wide: &mut [f32], width: usize, columns: Range<usize>) {
    for (row, wide) in rows.chunks_exact(columns.len()).zip(wide.chunks_exact_mut(width)) {
        wide[columns.clone()].copy_from_slice(row);
    }
}

/// Adds the given columns of `wide` to `rows`.
fn add_from_columns(wide: &[f32], width: usize, columns: Range<usize>, rows: &mut [f32]) {
    let rows = rows.chunks_exact_mut(columns.len()).zip(wide.chunks_exact(width));
    vectorized!(for (row, wide) in rows {
        row.iter_mut().zip(&wide[columns.clone()]).for_each(|(sum, value)| *sum += value);
    });
}

/// Applies sigmoid (gain 1) or tanh (gain 2) with the widest SIMD registers. The operation is
/// elementwise, so results do not depend on register width.
fn apply_activations(values: &mut [f32], gains: &[f32]) {
    pulp::Arch::new().dispatch(
        #[inline(always)]
        || {
            for (value, gain) in values.iter_mut().zip(gains) {
                // Without clamping, a closed gate would be a subnormal number.
                let clamped = if *value < -30.0 { -30.0 } else { *value };
                *value = gain / (1.0 + exp(-gain * clamped)) + (1.0 - gain);
            }
        },
    );
}

/// Activates the gates, and computes the new cell state and hidden state.
#[inline(always)]
fn lstm_cell_forward(
    cells: usize,
    gates: &mut [f32],
    gains: &[f32],
    previous_state: &[f32],
    next_state: &mut [f32],
    cell_tanh: &mut [f32],
    hidden: &mut [f32],
) {
    apply_activations(gates, gains);
    let rows = previous_state.chunks_exact(cells).zip(next_state.chunks_exact_mut(cells));
    for (gates, (previous_state, next_state)) in gates.chunks_exact(4 * cells).zip(rows) {
        let [input, forget, candidate] = [0, 1, 3].map(|gate| &gates[gate * cells..][..cells]);
        for position in 0..cells {
            next_state[position] =
                forget[position] * previous_state[position] + input[position] * candidate[position];
        }
    }

    cell_tanh.copy_from_slice(next_state);
    apply_activations(cell_tanh, &gains[gates.len()..]);
    let rows = cell_tanh.chunks_exact(cells).zip(hidden.chunks_exact_mut(cells));
    for (gates, (cell_tanh, hidden)) in gates.chunks_exact(4 * cells).zip(rows) {
        for ((hidden, gate), cell_tanh) in hidden.iter_mut().zip(&gates[2 * cells..]).zip(cell_tanh)
        {
            *hidden = gate * cell_tanh;
        }
    }
}

/// Overwrites the gates with their pre-activation gradient, and propagates `state_gradient` back
/// one step.
#[inline(always)]
fn lstm_cell_backward(
    cells: usize,
    gates: &mut [f32],
    previous_state: &[f32],
    cell_tanh: &[f32],
    hidden_gradient: &[f32],
    state_gradient: &mut [f32],
) {
    for (row, gates) in gates.chunks_exact_mut(4 * cells).enumerate() {
        let saved_values = [previous_state, cell_tanh, hidden_gradient];
        let vectorized_cells = cells / 8 * 8;
        for position in (0..vectorized_cells).step_by(8) {
            gates_backward::<8>(
                &mut gates[position..],
                cells,
                saved_values,
                state_gradient,
                row * cells + position,
            );
        }
        for position in vectorized_cells..cells {
            gates_backward::<1>(
                &mut gates[position..],
                cells,
                saved_values,
                state_gradient,
                row * cells + position,
            );
        }
    }
}

/// Runs the backward pass for `N` cells starting at `first`. Copies the values into fixed-size
/// arrays, because the compiler does not vectorize a loop over so many separate slices.
#[inline(always)]
fn gates_backward<const N: usize>(
    gates: &mut [f32],
    cells: usize,
    [previous_state, cell_tanh, hidden_gradient]: [&[f32]; 3],
    state_gradient: &mut [f32],
    first: usize,
) {
    let previous_state = load_array::<N>(previous_state, first);
    let cell_tanh = load_array::<N>(cell_tanh, first);
    let hidden_gradient = load_array::<N>(hidden_gradient, first);
    let mut carried_gradient = load_array::<N>(state_gradient, first);
    let mut input = load_array::<N>(gates, 0);
    let mut forget = load_array::<N>(gates, cells);
    let mut output = load_array::<N>(gates, 2 * cells);
    let mut candidate = load_array::<N>(gates, 3 * cells);

    for position in 0..N {
        let i = input[position];
        let f = forget[position];
        let o = output[position];
        let g = candidate[position];
        let total_gradient = flush_to_zero(
            carried_gradient[position]
                + hidden_gradient[position] * o * (1.0 - cell_tanh[position] * cell_tanh[position]),
        );
        input[position] = total_gradient * g * i * (1.0 - i);
        forget[position] = total_gradient * previous_state[position] * f * (1.0 - f);
        output[position] = hidden_gradient[position] * cell_tanh[position] * o * (1.0 - o);
        candidate[position] = total_gradient * i * (1.0 - g * g);
        carried_gradient[position] = total_gradient * f;
    }

    gates[..N].copy_from_slice(&input);
    gates[cells..][..N].copy_from_slice(&forget);
    gates[2 * cells..][..N].copy_from_slice(&output);
    gates[3 * cells..][..N].copy_from_slice(&candidate);
    state_gradient[first..][..N].copy_from_slice(&carried_gradient);
}

#[inline(always)]
fn load_array<const N: usize>(values: &[f32], first: usize) -> [f32; N] {
    let mut copy = [0.0; N];
    copy.copy_from_slice(&values[first..][..N]);
    copy
}
