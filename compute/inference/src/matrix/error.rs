//! The errors of weight matrices.

use crate::format::{EncodeError, WeightFormat};

/// A weight matrix cannot be built or converted.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum MatrixError {
    /// A row does not fill a whole number of blocks.
    #[error("{format} needs each row to have a multiple of {block_size} numbers, found {inputs}")]
    PartialBlock {
        /// The matrix's format.
        format: WeightFormat,
        /// The number of weights in a block.
        block_size: usize,
        /// The length of a row.
        inputs: usize,
    },
    /// The matrix would be empty or too large to address.
    #[error("a matrix cannot have the shape {shape:?}")]
    InvalidShape {
        /// The numbers of outputs and inputs.
        shape: [usize; 2],
    },
    /// The data's length does not match the shape.
    #[error("a matrix of shape {shape:?} in {format} needs {expected} bytes, found {found}")]
    LengthMismatch {
        /// The matrix's format.
        format: WeightFormat,
        /// The numbers of outputs and inputs.
        shape: [usize; 2],
        /// The required number of bytes.
        expected: usize,
        /// The given number of bytes.
        found: usize,
    },
    /// The weights cannot be encoded in the target format.
    #[error(transparent)]
    Encode(#[from] EncodeError),
}
