//! Matrices of weights, and their products with rows of activations.
//!
//! A matrix is stored in *panels* of 16 outputs, so that the lanes of a vector are outputs. Each
//! output is then one sum over the inputs in a fixed order, and its bits depend neither on the other
//! rows of a batch, nor on the threads, nor on the instruction set.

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

pub(crate) use lanes::{Instructions, Lanes, vectorised, with_lanes};
pub use product::multiply;
#[cfg(target_arch = "x86_64")]
pub(crate) use x86::Vnni;

pub use self::error::MatrixError;
use crate::{Bytes, Format};

const PANEL: usize = 16;

/// One row of weights for each output. A shape is always `[outputs, inputs]`. Clones share the weights.
#[derive(Clone, Debug)]
pub struct Matrix {
    format: Format,
    outputs: usize,
    inputs: usize,
    panels: Bytes,
}

impl Matrix {
    /// The outputs of a panel. The last panel is filled up with zeros.
    pub const PANEL: usize = PANEL;

    /// The bytes of all panels.
    ///
    /// # Errors
    /// If no matrix of this format has this shape.
    pub fn size(format: Format, shape: [usize; 2]) -> Result<usize, MatrixError> {
        let ([outputs, inputs], (numbers, size)) = (shape, format.block());
        if !inputs.is_multiple_of(numbers) {
            return Err(MatrixError::PartialBlock { format, block_size: numbers, inputs });
        }
        [outputs.div_ceil(PANEL), inputs / numbers]
            .into_iter()
            .try_fold(PANEL * size, usize::checked_mul)
            .filter(|&size| size > 0)
            .ok_or(MatrixError::InvalidShape { shape })
    }

    /// Uses stored panels without a copy. They are read fastest if they begin at a multiple of 64.
    ///
    /// # Errors
    /// If their length does not fit the shape.
    pub fn new(format: Format, shape: [usize; 2], panels: Bytes) -> Result<Self, MatrixError> {
        check_length(format, shape, Self::size(format, shape)?, &panels)?;
        Ok(Self { format, outputs: shape[0], inputs: shape[1], panels })
    }

    /// Packs one row after another, as GGUF and Hugging Face store them.
    ///
    /// # Errors
    /// If their length does not fit the shape.
    pub fn from_rows(format: Format, shape: [usize; 2], rows: &[u8]) -> Result<Self, MatrixError> {
        let row = row_size(format, shape, rows)?;
        Self::by_panel(format, shape, |first, panel| {
            panel::pack(format, &rows[first * row..shape[0].min(first + PANEL) * row], panel);
            Ok(())
        })
    }

    /// Packs little-endian f32 that are stored as `[inputs, outputs]`.
    ///
    /// # Errors
    /// If their length does not fit the shape.
    pub fn from_columns(shape: [usize; 2], columns: &[u8]) -> Result<Self, MatrixError> {
        row_size(Format::F32, shape, columns)?;
        Self::by_panel(Format::F32, shape, |first, panel| {
            let length = 4 * PANEL.min(shape[0] - first);
            for (to, column) in panel.chunks_mut(4 * PANEL).zip(columns.chunks(4 * shape[0])) {
                to[..length].copy_from_slice(&column[4 * first..][..length]);
            }
            Ok(())
        })
    }

    /// The same weights, rounded to another format.
    ///
    /// # Errors
    /// If [`Format::encode`] cannot write them.
    pub fn convert(&self, format: Format) -> Result<Self, MatrixError> {
        if format == self.format {
            return Ok(self.clone());
        }
        Self::by_panel(format, [self.outputs, self.inputs], |first, panel| {
            panel::pack(format, &format.encode(&self.decode(first..first + PANEL))?, panel);
            Ok(())
        })
    }

    /// `fill` gets each panel with its first output.
    fn by_panel(
        format: Format,
        shape: [usize; 2],
        fill: impl Fn(usize, &mut [u8]) -> Result<(), MatrixError>,
    ) -> Result<Self, MatrixError> {
        let size = Self::size(format, shape)?;
        let panels = Bytes::filled(size, |panels| {
            let mut panels = panels.chunks_mut(size / shape[0].div_ceil(PANEL)).enumerate();
            panels.try_for_each(|(index, panel)| fill(index * PANEL, panel))
        })?;
        Self::new(format, shape, panels)
    }

    /// How the weights are stored.
    pub fn format(&self) -> Format {
        self.format
    }

    /// The number of rows.
    pub fn outputs(&self) -> usize {
        self.outputs
    }

    /// The length of a row.
    pub fn inputs(&self) -> usize {
        self.inputs
    }

    /// The bytes that [`Self::new`] takes.
    pub fn panels(&self) -> &Bytes {
        &self.panels
    }

    /// Reads the weights of one output, such as the embedding of a token.
    ///
    /// # Panics
    /// If there is no such output, or `into` is not as long as a row.
    pub fn row(&self, output: usize, into: &mut [f32]) {
        assert!(output < self.outputs, "no row {output} in a matrix of {}", self.outputs);
        into.copy_from_slice(&self.decode(output..output + 1));
    }

    /// All weights, row by row.
    pub fn values(&self) -> Vec<f32> {
        let mut values = Vec::with_capacity(self.outputs * self.inputs);
        for first in (0..self.outputs).step_by(PANEL) {
            values.extend(self.decode(first..first + PANEL));
        }
        values
    }

    /// Those of these rows that exist. They are all in one panel.
    fn decode(&self, rows: Range<usize>) -> Vec<f32> {
        let (size, first) = (self.offset(self.inputs), rows.start % PANEL);
        let lanes = first..first + rows.end.min(self.outputs) - rows.start;
        let panel = &self.panels[rows.start / PANEL * size..][..size];
        self.format.decode(&panel::unpack(self.format, panel, lanes))
    }

    /// Where the weights of an input begin in a panel.
    fn offset(&self, input: usize) -> usize {
        let (numbers, size) = self.format.block();
        input / numbers * size * PANEL
    }
}

/// The bytes of a row, if `bytes` has the length of all rows.
fn row_size(format: Format, shape: [usize; 2], bytes: &[u8]) -> Result<usize, MatrixError> {
    let row = Matrix::size(format, shape)? / shape[0].next_multiple_of(PANEL);
    check_length(format, shape, shape[0] * row, bytes).map(|()| row)
}

fn check_length(
    format: Format,
    shape: [usize; 2],
    size: usize,
    bytes: &[u8],
) -> Result<(), MatrixError> {
    match bytes.len() {
        found if found == size => Ok(()),
        found => Err(MatrixError::LengthMismatch { format, shape, expected: size, found }),
    }
}
