//! A matrix that is stored in its own type: a tensor of bytes with the panels of its parts.

use inference::{Bytes, Format, Matrix, MatrixError, Pool, multiply};
use serde::{Deserialize, Serialize};

/// Each part starts at a line of the processor's cache.
pub(super) const ALIGNMENT: usize = 64;

/// What the bytes of a tensor are.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Packing {
    inputs: usize,
    /// Type and outputs of each. The parts of a fused layer can have different types.
    parts: Vec<(String, usize)>,
    /// Whether the parameter's shape is `[outputs, inputs]`, as that of embeddings, and not the reverse.
    pub(super) is_table: bool,
}

impl Packing {
    pub(crate) fn new(inputs: usize, parts: &[(Format, usize)], is_table: bool) -> Self {
        let parts = parts.iter().map(|(format, outputs)| (format.name().into(), *outputs));
        Self { inputs, parts: parts.collect(), is_table }
    }

    /// That of the parameter.
    pub(super) fn shape(&self) -> [usize; 2] {
        let outputs = self.parts.iter().fold(0, |sum: usize, part| sum.saturating_add(part.1));
        if self.is_table { [outputs, self.inputs] } else { [self.inputs, outputs] }
    }

    /// How many of its numbers have this type.
    pub(super) fn numbers(&self, format: Format) -> u128 {
        let parts = self.parts.iter().filter(|(name, _)| name == format.name());
        parts.map(|(_, outputs)| *outputs as u128 * self.inputs as u128).sum()
    }

    /// Type, shape and bytes of each part.
    fn sizes(&self) -> Result<Vec<(Format, [usize; 2], usize)>, String> {
        let size = |(name, outputs): &(String, usize)| {
            let unknown = || format!("has the type `{name}`, which this release does not know");
            let (format, shape) =
                (Format::named(name).ok_or_else(unknown)?, [*outputs, self.inputs]);
            Ok((format, shape, Matrix::size(format, shape).map_err(damaged)?))
        };
        self.parts.iter().map(size).collect()
    }

    /// The length of the tensor.
    pub(super) fn bytes(&self) -> Result<usize, String> {
        let add = |sum: usize, (_, _, bytes): &(_, _, usize)| {
            sum.checked_add(bytes.checked_next_multiple_of(ALIGNMENT)?)
        };
        self.sizes()?.iter().try_fold(0, add).ok_or_else(|| "is too large".into())
    }

    /// Its parts, which share the bytes.
    pub(super) fn matrices(&self, bytes: &Bytes) -> Result<Vec<Matrix>, String> {
        let expected = self.bytes()?;
        if bytes.len() != expected {
            return Err(format!("has {} bytes, expected {expected}", bytes.len()));
        }
        let mut start = 0;
        let part = |(format, shape, size): (Format, [usize; 2], usize)| {
            let panels = bytes.slice(start..start + size);
            start += size.next_multiple_of(ALIGNMENT);
            Matrix::new(format, shape, panels).map_err(damaged)
        };
        self.sizes()?.into_iter().map(part).collect()
    }

    /// The elements of the parameter.
    pub(super) fn values(&self, bytes: &Bytes) -> Result<Vec<f32>, String> {
        let (parts, [height, width]) = (self.matrices(bytes)?, self.shape());
        let rows = parts.iter().flat_map(|part| (0..part.outputs()).map(move |at| (part, at)));
        let (rows, mut values) = (Vec::from_iter(rows), vec![0.0; height * width]);
        if self.is_table {
            rows.iter()
                .zip(values.chunks_mut(width))
                .for_each(|((part, at), to)| part.row(*at, to));
            return Ok(values);
        }
        // Several rows at a time, so that the transposition writes whole lines of the cache.
        let mut band = vec![0.0; Matrix::PANEL * self.inputs];
        for (first, rows) in (0..).step_by(Matrix::PANEL).zip(rows.chunks(Matrix::PANEL)) {
            rows.iter()
                .zip(band.chunks_mut(self.inputs))
                .for_each(|((part, at), to)| part.row(*at, to));
            for (input, to) in values.chunks_mut(width).enumerate() {
                for row in 0..rows.len() {
                    to[first + row] = band[row * self.inputs + input];
                }
            }
        }
        Ok(values)
    }
}

fn damaged(problem: MatrixError) -> String {
    format!("is damaged: {problem}")
}

/// Refuses a matrix with a weight that is NaN or infinite. Only those give NaN in a product with zeros,
/// which is much faster than reading each number.
pub(crate) fn check_finite(matrix: &Matrix) -> Result<(), String> {
    let (mut row, mut sums) = (vec![0.0; matrix.inputs()], vec![0.0; matrix.outputs()]);
    multiply(&Pool::new(1), &row, std::slice::from_ref(matrix), &mut sums);
    let Some(output) = sums.iter().position(|sum| !sum.is_finite()) else { return Ok(()) };
    matrix.row(output, &mut row);
    Err(format!("holds {}", row.into_iter().find(|it| !it.is_finite()).unwrap_or(f32::NAN)))
}
