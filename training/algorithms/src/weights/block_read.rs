//! Finds the bytes that hold a rectangular block of a stored tensor, and decodes them.

use std::ops::Range;

use inference::{Matrix, SharedBytes, WeightFormat};

use super::packing::ALIGNMENT;
use super::{MatrixPacking, TensorHeader, tensor_error};
use crate::block::ParamSpec;
use crate::error::AlgorithmError;

/// Returns a parameter's `[rows, columns]`. A vector is one row.
pub(crate) fn matrix_shape(spec: &ParamSpec) -> [usize; 2] {
    match spec.shape.as_slice() {
        [] | [_] => [1, spec.element_count()],
        [rows, others @ ..] => [*rows, others.iter().product()],
    }
}

/// The plan for reading one block. As in a [`Matrix`], *outputs* are the dimension that changes
/// slowly in the file, and *inputs* are the other one. An unpacked tensor's outputs are its rows.
pub(crate) struct BlockRead<'a> {
    spec: &'a ParamSpec,
    header: &'a TensorHeader,
    outputs: Range<usize>,
    inputs: Range<usize>,
    pieces: Vec<Piece>,
}

/// A contiguous part of a row or panel. A panel's part can extend beyond the block.
struct Piece {
    bytes: Range<usize>,
    format: WeightFormat,
    outputs: Range<usize>,
    inputs: Range<usize>,
}

impl<'a> BlockRead<'a> {
    /// Plans the read. `header` must have passed [`TensorHeader::check_shape`].
    pub(crate) fn new(
        spec: &'a ParamSpec,
        header: &'a TensorHeader,
        rows: Range<usize>,
        columns: Range<usize>,
    ) -> Result<Self, AlgorithmError> {
        let [height, width] = matrix_shape(spec);
        assert!(rows.end <= height, "`{}` has the rows {rows:?}", spec.name);
        assert!(columns.end <= width, "`{}` has the columns {columns:?}", spec.name);

        let is_empty = rows.is_empty() || columns.is_empty();
        let (outputs, inputs) =
            if header.is_stored_by_columns() { (columns, rows) } else { (rows, columns) };
        let mut block = Self { spec, header, outputs, inputs, pieces: Vec::new() };
        match &header.packing {
            _ if is_empty => {}
            Some(packing) => block.add_panels(packing).map_err(tensor_error(spec))?,
            None => block.add_rows(width),
        }
        Ok(block)
    }

    fn add_rows(&mut self, width: usize) {
        let format = self.header.plain_format();
        let (_, value_bytes) = format.block_layout();
        for row in self.outputs.clone() {
            let start = (row * width + self.inputs.start) * value_bytes;
            let bytes = start..start + self.inputs.len() * value_bytes;
            let inputs = self.inputs.clone();
            self.pieces.push(Piece { bytes, format, outputs: row..row + 1, inputs });
        }
    }

    fn add_panels(&mut self, packing: &MatrixPacking) -> Result<(), String> {
        packing.check_length(self.header.byte_len())?;

        let mut part_start = 0;
        let mut part_outputs = 0..0;
        for (format, [output_count, input_count], part_bytes) in packing.part_layouts()? {
            part_outputs = part_outputs.end..part_outputs.end + output_count;

            // Quantised weights can only be decoded in whole groups.
            let (group_len, group_bytes) = format.block_layout();
            let first_input = self.inputs.start / group_len * group_len;
            let inputs = first_input..self.inputs.end.next_multiple_of(group_len);
            let offset_of = |input: usize| input / group_len * group_bytes * Matrix::PANEL_WIDTH;

            for (panel, first) in part_outputs.clone().step_by(Matrix::PANEL_WIDTH).enumerate() {
                let outputs = first..usize::min(part_outputs.end, first + Matrix::PANEL_WIDTH);
                if outputs.start < self.outputs.end && self.outputs.start < outputs.end {
                    let start = part_start + panel * offset_of(input_count);
                    let bytes = start + offset_of(inputs.start)..start + offset_of(inputs.end);
                    self.pieces.push(Piece { bytes, format, outputs, inputs: inputs.clone() });
                }
            }
            part_start += part_bytes.next_multiple_of(ALIGNMENT);
        }
        Ok(())
    }

    /// Returns the ascending ranges of the tensor's bytes that [`Self::decode`] will read.
    pub(crate) fn byte_ranges(&self) -> Vec<Range<usize>> {
        self.pieces.iter().map(|piece| piece.bytes.clone()).collect()
    }

    /// Returns the block as row-major f32. Fails if it contains NaN or infinity.
    pub(crate) fn decode(
        &self,
        mut read: impl FnMut(Range<usize>) -> Result<SharedBytes, AlgorithmError>,
    ) -> Result<Vec<f32>, AlgorithmError> {
        let mut values = vec![0.0_f32; self.outputs.len() * self.inputs.len()];
        for piece in &self.pieces {
            let bytes = read(piece.bytes.clone())?;
            let by_outputs = [piece.inputs.len(), 1];
            let (decoded, strides) = if self.header.packing.is_none() {
                (piece.format.decode(&bytes), by_outputs)
            } else if !piece.format.is_quantised() {
                // A panel of floats has the weights of all its outputs for one input after another.
                (piece.format.decode(&bytes), [1, Matrix::PANEL_WIDTH])
            } else {
                let panel =
                    Matrix::new(piece.format, [piece.outputs.len(), piece.inputs.len()], bytes)
                        .map_err(|error| tensor_error(self.spec)(format!("is damaged: {error}")))?;
                (panel.to_f32_vec(), by_outputs)
            };
            self.copy_overlap(piece, &decoded, strides, &mut values);
        }

        // Without an early exit, this loop is vectorized.
        if values.iter().fold(true, |all_finite, value| all_finite & value.is_finite()) {
            return Ok(values);
        }
        let non_finite = values.into_iter().find(|value| !value.is_finite()).unwrap_or(f32::NAN);
        Err(tensor_error(self.spec)(format!("contains {non_finite}")))
    }

    /// Copies the part of a decoded piece that lies in the block. The strides are the distances in
    /// `decoded` between two outputs and between two inputs.
    fn copy_overlap(
        &self,
        piece: &Piece,
        decoded: &[f32],
        [output_stride, input_stride]: [usize; 2],
        values: &mut [f32],
    ) {
        let first_output = piece.outputs.start.max(self.outputs.start);
        let output_count = piece.outputs.end.min(self.outputs.end) - first_output;
        let target_output = first_output - self.outputs.start;

        let skipped_outputs = first_output - piece.outputs.start;
        let skipped_inputs = self.inputs.start - piece.inputs.start;
        let source = &decoded[skipped_outputs * output_stride + skipped_inputs * input_stride..];

        if self.header.is_stored_by_columns() {
            for (input, row) in values.chunks_mut(self.outputs.len()).enumerate() {
                let target = &mut row[target_output..][..output_count];
                copy_strided(&source[input * input_stride..], output_stride, target);
            }
        } else {
            let width = self.inputs.len();
            let rows = values[target_output * width..].chunks_mut(width).take(output_count);
            for (output, row) in rows.enumerate() {
                copy_strided(&source[output * output_stride..], input_stride, row);
            }
        }
    }
}

fn copy_strided(source: &[f32], stride: usize, target: &mut [f32]) {
    if stride == 1 {
        return target.copy_from_slice(&source[..target.len()]);
    }
    for (index, value) in target.iter_mut().enumerate() {
        *value = source[index * stride];
    }
}
