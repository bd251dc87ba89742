//! Frozen matrices that stay in 4 or 8 bits, and are widened for each use (QLoRA, Dettmers et al.
//! 2023).
//!
//! As in serving, a *block* holds the weights of 32 inputs for one output, in GGUF's format: an f16
//! scale, and then the integers. A table stores the blocks of each row one after another. An
//! `[inputs, outputs]` matrix stores each 32 rows as the first byte of every column's block, then
//! every second byte, and so on, so that neighbouring columns are widened together.
//!
//! The bytes fill the 32-bit *words* of a [`FlatBuffer`], which can be copied and sent like any other.

use burn::tensor::Tensor;
use half::f16;

use crate::flat::FlatBuffer;
use crate::gpu;
use crate::parallel::{build_in_chunks, build_rows};
use crate::vectorized;

const BLOCK_LEN: usize = QuantisedFormat::BLOCK_LEN;
const SCALE_BYTES: usize = size_of::<f16>();
const WORD_BYTES: usize = size_of::<f32>();

/// The format of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuantisedFormat {
    /// GGUF's Q4_0.
    Int4,
    /// GGUF's Q8_0.
    Int8,
}

impl QuantisedFormat {
    /// The number of weights that share a scale.
    pub const BLOCK_LEN: usize = 32;

    /// Returns the size of a block, including its scale.
    pub fn block_bytes(self) -> usize {
        match self {
            Self::Int4 => SCALE_BYTES + BLOCK_LEN / 2,
            Self::Int8 => SCALE_BYTES + BLOCK_LEN,
        }
    }

    /// Returns which byte of a block holds the weight at `index`.
    #[inline(always)]
    fn byte_index(self, index: usize) -> usize {
        match self {
            Self::Int4 => SCALE_BYTES + index % (BLOCK_LEN / 2),
            Self::Int8 => SCALE_BYTES + index,
        }
    }

    /// Returns the weight at `index` before scaling, given the byte that holds it.
    #[inline(always)]
    fn integer(self, index: usize, byte: u8) -> f32 {
        match self {
            Self::Int4 if index < BLOCK_LEN / 2 => f32::from(byte & 15) - 8.0,
            Self::Int4 => f32::from(byte >> 4) - 8.0,
            Self::Int8 => f32::from(byte.cast_signed()),
        }
    }
}

/// How a matrix is quantised. Its inputs must be a multiple of [`QuantisedFormat::BLOCK_LEN`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quantisation {
    /// The format of the blocks.
    pub format: QuantisedFormat,
    /// Whether the matrix holds `[outputs, inputs]`, like an embedding table.
    pub is_table: bool,
}

impl Quantisation {
    /// Returns the number of words that hold `weight_count` weights.
    pub fn word_count(self, weight_count: usize) -> usize {
        (weight_count / BLOCK_LEN * self.format.block_bytes()).div_ceil(WORD_BYTES)
    }

    fn weight_count(self, word_count: usize) -> usize {
        word_count * WORD_BYTES / self.format.block_bytes() * BLOCK_LEN
    }

    /// Converts a position or a size from rows and columns of weights to those of bytes.
    fn in_bytes(self, [rows, columns]: [usize; 2]) -> [usize; 2] {
        let bytes = |weights: usize| weights / BLOCK_LEN * self.format.block_bytes();
        if self.is_table { [rows, bytes(columns)] } else { [bytes(rows), columns] }
    }

    /// Quantises a row-major part of a matrix, which consists of whole blocks. `encode_blocks`
    /// converts consecutive weights to GGUF's blocks.
    ///
    /// # Errors
    /// If `encode_blocks` fails.
    pub fn encode<E>(
        self,
        part: &[f32],
        columns: usize,
        encode_blocks: impl Fn(&[f32]) -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        if self.is_table {
            return encode_blocks(part);
        }

        let mut bytes = Vec::with_capacity(WORD_BYTES * self.word_count(part.len()));
        for rows in part.chunks(BLOCK_LEN * columns) {
            let blocks = encode_blocks(&transpose(rows, columns))?;
            bytes.extend(transpose(&blocks, self.format.block_bytes()));
        }
        Ok(bytes)
    }

    /// Copies an encoded part, whose first row and column are `corner`, to its matrix.
    pub fn place(
        self,
        (part, part_columns): (&[u8], usize),
        corner: [usize; 2],
        (words, columns): (&mut [f32], usize),
    ) {
        let [row, column] = self.in_bytes(corner);
        let [part_width, width] = [part_columns, columns].map(|len| self.in_bytes([0, len])[1]);
        let bytes: &mut [u8] = bytemuck::cast_slice_mut(words);
        for (source, target) in part.chunks(part_width).zip(bytes.chunks_mut(width).skip(row)) {
            target[column..][..part_width].copy_from_slice(source);
        }
    }

    /// Returns a matrix's row-major values, on the same device. A GPU rounds them to its precision.
    pub(crate) fn widen(self, words: &FlatBuffer, inputs: usize) -> FlatBuffer {
        let outputs = self.weight_count(words.len()) / inputs;
        let format = self.format;
        match (words.gpu_buffer(), self.is_table) {
            (Some(words), true) => gpu::quantised::widen_table(format, words, [outputs, inputs]),
            (Some(words), false) => gpu::quantised::widen_matrix(format, words, [inputs, outputs]),
            (None, true) => {
                widen_rows(format, &words.read(), &Vec::from_iter((0..outputs).map(Some)), inputs)
            }
            (None, false) => widen_matrix(format, &words.read(), [inputs, outputs]),
        }
    }
}

/// A flattened weight matrix, which may be quantised.
#[derive(Clone, Debug)]
pub struct StoredMatrix {
    /// The weights, or the words of their blocks.
    pub values: Tensor<1>,
    /// A quantised matrix gets no gradient.
    pub quantisation: Option<Quantisation>,
}

impl From<Tensor<1>> for StoredMatrix {
    fn from(values: Tensor<1>) -> Self {
        Self { values, quantisation: None }
    }
}

impl StoredMatrix {
    pub(crate) fn weight_count(&self) -> usize {
        let [len] = self.values.dims();
        self.quantisation.map_or(len, |quantisation| quantisation.weight_count(len))
    }

    /// Returns the weights of a matrix with this many inputs.
    pub fn widen(self, inputs: usize) -> Tensor<1> {
        let Some(quantisation) = self.quantisation else { return self.values };
        quantisation.widen(&FlatBuffer::from(self.values), inputs).into_tensor()
    }

    /// Like [`crate::gather_rows`]. The other rows of a quantised table are not widened.
    pub(crate) fn gather_rows(self, width: usize, rows: Vec<Option<usize>>) -> Tensor<2> {
        let Some(Quantisation { format, is_table }) = self.quantisation else {
            return crate::gather_rows(self.values, width, rows);
        };
        assert!(is_table, "only a table has rows of whole blocks");

        let words = FlatBuffer::from(self.values);
        let values = match words.gpu_buffer() {
            Some(words) => gpu::quantised::look_up(format, words, &rows, width),
            None => widen_rows(format, &words.read(), &rows, width),
        };
        values.into_tensor().reshape([rows.len(), width])
    }
}

fn transpose<T: Copy>(matrix: &[T], columns: usize) -> Vec<T> {
    let mut out = Vec::with_capacity(matrix.len());
    for column in 0..columns {
        out.extend(matrix[column..].iter().step_by(columns).copied());
    }
    out
}

fn widen_matrix(format: QuantisedFormat, words: &[f32], [rows, columns]: [usize; 2]) -> FlatBuffer {
    let bytes: &[u8] = bytemuck::cast_slice(words);
    let (values, _) = build_in_chunks(rows * columns, BLOCK_LEN * columns, |block_row, out| {
        let blocks = &bytes[block_row * format.block_bytes() * columns..];
        let byte_of_each = |index: usize| &blocks[index * columns..][..columns];
        let scales = byte_of_each(0).iter().zip(byte_of_each(1));
        let scales: Vec<f32> =
            scales.map(|(&low, &high)| f16::from_le_bytes([low, high]).to_f32()).collect();

        for (index, row) in out.chunks_exact_mut(columns).enumerate() {
            let integers = byte_of_each(format.byte_index(index));
            vectorized!(for ((out, scale), &byte) in row.iter_mut().zip(&scales).zip(integers) {
                *out = scale * format.integer(index, byte);
            });
        }
    });
    values.into()
}

/// Widens some rows of a table. `None` gives a row of zeros.
fn widen_rows(
    format: QuantisedFormat,
    words: &[f32],
    rows: &[Option<usize>],
    width: usize,
) -> FlatBuffer {
    let bytes: &[u8] = bytemuck::cast_slice(words);
    let block_bytes = format.block_bytes();
    let (values, _) = build_rows(rows.len(), width, |first_row, out| {
        for (row, out) in rows[first_row..].iter().zip(out.chunks_exact_mut(width)) {
            let Some(row) = row else {
                out.fill(0.0);
                continue;
            };

            let blocks = bytes[row * width / BLOCK_LEN * block_bytes..].chunks_exact(block_bytes);
            let (out, _) = out.as_chunks_mut::<BLOCK_LEN>();
            vectorized!(for (out, block) in out.iter_mut().zip(blocks) {
                let scale = f16::from_le_bytes([block[0], block[1]]).to_f32();
                for (index, out) in out.iter_mut().enumerate() {
                    *out = scale * format.integer(index, block[format.byte_index(index)]);
                }
            });
        }
    });
    values.into()
}
