//! Weight matrices and their multiplication with rows of activations.
//!
//! A matrix is stored in *panels* of 16 outputs, with one output per SIMD lane. Each output is
//! therefore a single sum over the inputs in a fixed order, and is bit-identical for any batch,
//! thread count and instruction set.
//!
//! Training has its own product (`compute/ops/src/matmul.rs`). The two have only the multiply-add
//! step of a register tile in common, and neither can replace the other:
//!
//! - Training adds up partial sums of 384 terms, and its bits depend on that. Here, one sum covers
//!   all inputs, so a task can stream whole panels from memory.
//! - Training packs f32 operands for each product, in panels of up to 64 columns. Here, the
//!   weights are memory-mapped in their stored layout, and f16 and bf16 are widened in registers.
//! - A training tile always has 6 rows. Decoding one token has a single row, and reads four panels
//!   at once to use the memory bandwidth.
//! - On a CPU without fused multiply-add, training rounds twice. Here, it is emulated, so that all
//!   CPUs give the same result.

mod error;
mod floats;
mod integers;
mod lanes;
mod panel;
mod product;
#[cfg(test)]
mod tests;
#[cfg(target_arch = "x86_64")]
mod x86;

use std::ops::Range;

pub(crate) use lanes::{InstructionSet, SimdLanes, with_best_simd, with_lanes};
pub use product::multiply;
#[cfg(target_arch = "x86_64")]
pub(crate) use x86::Vnni;

pub use self::error::MatrixError;
use crate::{SharedBytes, WeightFormat};

const PANEL_WIDTH: usize = 16;

/// A weight matrix with one row per output. Shapes are always `[outputs, inputs]`. Clones share the
/// weights.
#[derive(Clone, Debug)]
pub struct Matrix {
    format: WeightFormat,
    outputs: usize,
    inputs: usize,
    panels: SharedBytes,
}

impl Matrix {
    /// Outputs per panel. The last panel is padded with zeros.
    pub const PANEL_WIDTH: usize = PANEL_WIDTH;

    /// Returns the total size of the panels in bytes.
    ///
    /// # Errors
    /// If the shape is invalid for this format.
    pub fn packed_size(format: WeightFormat, shape: [usize; 2]) -> Result<usize, MatrixError> {
        let [outputs, inputs] = shape;
        let (block_len, block_bytes) = format.block_layout();
        if !inputs.is_multiple_of(block_len) {
            return Err(MatrixError::PartialBlock { format, block_size: block_len, inputs });
        }

        [outputs.div_ceil(PANEL_WIDTH), inputs / block_len]
            .into_iter()
            .try_fold(PANEL_WIDTH * block_bytes, usize::checked_mul)
            .filter(|&size| size > 0)
            .ok_or(MatrixError::InvalidShape { shape })
    }

    /// Wraps packed panels without copying. Reads are fastest if they are 64-byte aligned.
    ///
    /// # Errors
    /// If the length of `panels` does not match the shape.
    pub fn new(
        format: WeightFormat,
        shape: [usize; 2],
        panels: SharedBytes,
    ) -> Result<Self, MatrixError> {
        check_length(format, shape, Self::packed_size(format, shape)?, &panels)?;
        Ok(Self { format, outputs: shape[0], inputs: shape[1], panels })
    }

    /// Packs row-major weights, as stored by GGUF and Hugging Face.
    ///
    /// # Errors
    /// If the length of `rows` does not match the shape.
    pub fn from_rows(
        format: WeightFormat,
        shape: [usize; 2],
        rows: &[u8],
    ) -> Result<Self, MatrixError> {
        let row_bytes = checked_row_bytes(format, shape, rows)?;
        Self::from_panel_fn(format, shape, |first_output, panel| {
            panel::pack(
                format,
                &rows[first_output * row_bytes
                    ..shape[0].min(first_output + PANEL_WIDTH) * row_bytes],
                panel,
            );
            Ok(())
        })
    }

    /// Packs little-endian f32 weights stored as `[inputs, outputs]`.
    ///
    /// # Errors
    /// If the length of `columns` does not match the shape.
    pub fn from_columns(shape: [usize; 2], columns: &[u8]) -> Result<Self, MatrixError> {
        Self::from_float_columns(WeightFormat::F32, shape, columns)
    }

    /// Works like [`Self::from_columns`] for any float format.
    ///
    /// # Errors
    /// If the length of `columns` does not match the shape.
    ///
    /// # Panics
    /// If the format is quantised.
    pub fn from_float_columns(
        format: WeightFormat,
        shape: [usize; 2],
        columns: &[u8],
    ) -> Result<Self, MatrixError> {
        assert!(!format.is_quantised(), "{format} cannot be stored by columns");
        checked_row_bytes(format, shape, columns)?;

        let (_, weight_bytes) = format.block_layout();
        Self::from_panel_fn(format, shape, |first_output, panel| {
            let start = weight_bytes * first_output;
            let length = weight_bytes * PANEL_WIDTH.min(shape[0] - first_output);
            let destinations = panel.chunks_mut(weight_bytes * PANEL_WIDTH);
            for (destination, column) in destinations.zip(columns.chunks(weight_bytes * shape[0])) {
                destination[..length].copy_from_slice(&column[start..][..length]);
            }
            Ok(())
        })
    }

    /// Converts the weights to another format.
    ///
    /// # Errors
    /// If [`WeightFormat::encode`] fails.
    pub fn convert(&self, format: WeightFormat) -> Result<Self, MatrixError> {
        if format == self.format {
            return Ok(self.clone());
        }
        Self::from_panel_fn(format, [self.outputs, self.inputs], |first_output, panel| {
            panel::pack(
                format,
                &format.encode(&self.decode_rows(first_output..first_output + PANEL_WIDTH))?,
                panel,
            );
            Ok(())
        })
    }

    /// Builds a matrix by calling `fill` with each panel's first output index and its buffer.
    fn from_panel_fn(
        format: WeightFormat,
        shape: [usize; 2],
        fill: impl Fn(usize, &mut [u8]) -> Result<(), MatrixError>,
    ) -> Result<Self, MatrixError> {
        let size = Self::packed_size(format, shape)?;
        let panels = SharedBytes::new_aligned(size, |panels| {
            let mut panels = panels.chunks_mut(size / shape[0].div_ceil(PANEL_WIDTH)).enumerate();
            panels.try_for_each(|(index, panel)| fill(index * PANEL_WIDTH, panel))
        })?;
        Self::new(format, shape, panels)
    }

    /// Returns the storage format.
    pub fn format(&self) -> WeightFormat {
        self.format
    }

    /// Returns the number of rows.
    pub fn outputs(&self) -> usize {
        self.outputs
    }

    /// Returns the length of a row.
    pub fn inputs(&self) -> usize {
        self.inputs
    }

    /// Returns the packed bytes, as accepted by [`Self::new`].
    pub fn panels(&self) -> &SharedBytes {
        &self.panels
    }

    /// Reads the weights of one output, such as the embedding of a token.
    ///
    /// # Panics
    /// If `output` is out of range, or `destination` is not exactly one row long.
    pub fn read_row(&self, output: usize, destination: &mut [f32]) {
        assert!(output < self.outputs, "no row {output} in a matrix of {}", self.outputs);
        destination.copy_from_slice(&self.decode_rows(output..output + 1));
    }

    /// Decodes all weights in row-major order.
    pub fn to_f32_vec(&self) -> Vec<f32> {
        let mut values = Vec::with_capacity(self.outputs * self.inputs);
        for first_output in (0..self.outputs).step_by(PANEL_WIDTH) {
            values.extend(self.decode_rows(first_output..first_output + PANEL_WIDTH));
        }
        values
    }

    /// Decodes `rows`, which must lie in one panel. Rows past the end of the matrix are skipped.
    fn decode_rows(&self, rows: Range<usize>) -> Vec<f32> {
        // The offset just past the last input is the size of a panel.
        let panel_bytes = self.input_offset(self.inputs);
        let first_lane = rows.start % PANEL_WIDTH;
        let lanes = first_lane..first_lane + rows.end.min(self.outputs) - rows.start;
        let panel = &self.panels[rows.start / PANEL_WIDTH * panel_bytes..][..panel_bytes];
        self.format.decode(&panel::unpack(self.format, panel, lanes))
    }

    /// Returns the byte offset of an input's weights within a panel.
    fn input_offset(&self, input: usize) -> usize {
        let (block_len, block_bytes) = self.format.block_layout();
        input / block_len * block_bytes * PANEL_WIDTH
    }
}

/// Returns the size of a row in bytes, after checking that `bytes` matches the shape.
fn checked_row_bytes(
    format: WeightFormat,
    shape: [usize; 2],
    bytes: &[u8],
) -> Result<usize, MatrixError> {
    let row_bytes = Matrix::packed_size(format, shape)? / shape[0].next_multiple_of(PANEL_WIDTH);
    check_length(format, shape, shape[0] * row_bytes, bytes).map(|()| row_bytes)
}

fn check_length(
    format: WeightFormat,
    shape: [usize; 2],
    expected_bytes: usize,
    bytes: &[u8],
) -> Result<(), MatrixError> {
    match bytes.len() {
        actual_bytes if actual_bytes == expected_bytes => Ok(()),
        actual_bytes => Err(MatrixError::LengthMismatch {
            format,
            shape,
            expected: expected_bytes,
            found: actual_bytes,
        }),
    }
}
