//! Describes how a packed matrix is stored in a byte tensor. The matrix is split along its outputs
//! into parts, each with its own number format. Each part is laid out in panels, the groups of rows
//! that the `inference` kernels read.

use inference::{Matrix, MatrixError, SharedBytes, ThreadPool, WeightFormat, multiply};
use serde::{Deserialize, Serialize};

/// Each part is aligned to a CPU cache line.
pub(super) const ALIGNMENT: usize = 64;

/// The layout of a packed matrix's bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MatrixPacking {
    inputs: usize,
    /// The format name and output count of each part. The parts of a fused layer can differ in
    /// format.
    parts: Vec<(String, usize)>,
    /// Whether the shape is `[outputs, inputs]`, as in an embedding table, instead of
    /// `[inputs, outputs]`.
    pub(super) is_table: bool,
}

impl MatrixPacking {
    pub(crate) fn new(inputs: usize, parts: &[(WeightFormat, usize)], is_table: bool) -> Self {
        let parts = parts.iter().map(|(format, outputs)| (format.name().into(), *outputs));
        Self { inputs, parts: parts.collect(), is_table }
    }

    /// Returns the parameter's logical shape.
    pub(super) fn shape(&self) -> [usize; 2] {
        let outputs = self.parts.iter().fold(0, |sum: usize, part| sum.saturating_add(part.1));
        if self.is_table { [outputs, self.inputs] } else { [self.inputs, outputs] }
    }

    /// Returns the number of elements stored in `format`.
    pub(super) fn element_count(&self, format: WeightFormat) -> u128 {
        let parts = self.parts.iter().filter(|(name, _)| name == format.name());
        parts.map(|(_, outputs)| *outputs as u128 * self.inputs as u128).sum()
    }

    /// Returns the format, shape and byte size of each part.
    pub(super) fn part_layouts(&self) -> Result<Vec<(WeightFormat, [usize; 2], usize)>, String> {
        let part_layout = |(name, outputs): &(String, usize)| {
            let unknown_format =
                || format!("has the type `{name}`, which this release does not know");
            let format = WeightFormat::from_name(name).ok_or_else(unknown_format)?;
            let shape = [*outputs, self.inputs];
            Ok((format, shape, Matrix::packed_size(format, shape).map_err(corruption_message)?))
        };
        self.parts.iter().map(part_layout).collect()
    }

    /// Returns the tensor's size, including alignment padding.
    pub(super) fn byte_length(&self) -> Result<usize, String> {
        let add_padded_size = |sum: usize, (_, _, bytes): &(_, _, usize)| {
            sum.checked_add(bytes.checked_next_multiple_of(ALIGNMENT)?)
        };
        self.part_layouts()?
            .iter()
            .try_fold(0, add_padded_size)
            .ok_or_else(|| "is too large".into())
    }

    /// Fails unless the parts take up exactly `found` bytes.
    pub(super) fn check_length(&self, found: usize) -> Result<(), String> {
        let expected = self.byte_length()?;
        if found != expected {
            return Err(format!("has {found} bytes, expected {expected}"));
        }
        Ok(())
    }

    /// Returns the parts as matrices that share `bytes` without copying.
    pub(super) fn matrices(&self, bytes: &SharedBytes) -> Result<Vec<Matrix>, String> {
        self.check_length(bytes.len())?;

        let mut start = 0;
        let part = |(format, shape, size): (WeightFormat, [usize; 2], usize)| {
            let panels = bytes.slice(start..start + size);
            start += size.next_multiple_of(ALIGNMENT);
            Matrix::new(format, shape, panels).map_err(corruption_message)
        };
        self.part_layouts()?.into_iter().map(part).collect()
    }

    /// Returns the format that all parts have, or f32 if they differ.
    pub(super) fn common_format(&self) -> Result<WeightFormat, String> {
        let formats = self.part_layouts()?.into_iter().map(|(format, _, _)| format);
        let common =
            formats.reduce(|left, right| if left == right { left } else { WeightFormat::F32 });
        Ok(common.unwrap_or(WeightFormat::F32))
    }
}

fn corruption_message(problem: MatrixError) -> String {
    format!("is damaged: {problem}")
}

/// Rejects a matrix that contains NaN or infinity. Multiplying by a zero vector gives NaN exactly
/// where a row has such a weight, and is much faster than decoding every element.
pub(crate) fn check_finite(matrix: &Matrix) -> Result<(), String> {
    let mut row = vec![0.0; matrix.inputs()];
    let mut sums = vec![0.0; matrix.outputs()];
    multiply(&ThreadPool::new(1), &row, std::slice::from_ref(matrix), &mut sums);
    let Some(output) = sums.iter().position(|sum| !sum.is_finite()) else { return Ok(()) };
    matrix.read_row(output, &mut row);
    Err(format!("contains {}", row.into_iter().find(|it| !it.is_finite()).unwrap_or(f32::NAN)))
}
