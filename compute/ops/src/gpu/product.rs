//! Matrix multiplication in the GPU's compute precision.

use cuda::{Buffer, Element, Matrix};

use super::GpuValues;

/// A matrix in row-major order, or its transpose.
#[derive(Clone, Debug)]
pub(super) struct MatmulOperand {
    values: GpuValues,
    /// The row length in memory, before any transposition.
    columns: usize,
    is_transposed: bool,
}

impl MatmulOperand {
    /// Wraps row-major values, copying them only if they need converting to the compute precision.
    pub(super) fn new(values: impl Into<GpuValues>, columns: usize) -> Self {
        Self { values: values.into().into_compute_precision(), columns, is_transposed: false }
    }

    /// Returns the transpose without copying.
    pub(super) fn transposed(self) -> Self {
        Self { is_transposed: !self.is_transposed, ..self }
    }

    fn to_matrix<T: Element>(&self, values: &Buffer<T>) -> Matrix<T> {
        let matrix = Matrix::new(values.clone(), self.columns);
        if self.is_transposed { matrix.transposed() } else { matrix }
    }

    /// Returns the number of elements in `self · right`.
    fn product_len(&self, right: &Self) -> usize {
        // The result has the rows of `self` and the columns of `right`. Transposing swaps the two.
        let extent = |operand: &Self, is_columns| match is_columns {
            true => operand.columns,
            false => operand.values.len() / operand.columns,
        };
        extent(self, self.is_transposed) * extent(right, !right.is_transposed)
    }
}

/// Returns `left · right` in f32.
pub(super) fn matmul_f32(left: &MatmulOperand, right: &MatmulOperand) -> Buffer {
    let out = left.values.gpu().alloc_uninit(left.product_len(right));
    matmul_into(left, right, &out, false);
    out
}

/// Returns `left · right` in the operands' type.
pub(super) fn matmul(left: &MatmulOperand, right: &MatmulOperand) -> GpuValues {
    let out = left.values.uninit_like(left.product_len(right));
    match &out {
        GpuValues::Bf16(out) => matmul_into(left, right, out, false),
        GpuValues::F32(out) | GpuValues::F32WithBf16Copy(out, _) => {
            matmul_into(left, right, out, false)
        }
    }
    out
}

/// Computes `out = left · right`, or `out += left · right` if `accumulate` is set.
pub(super) fn matmul_into<T: Element>(
    left: &MatmulOperand,
    right: &MatmulOperand,
    out: &Buffer<T>,
    accumulate: bool,
) {
    match (&left.values, &right.values) {
        (GpuValues::F32(a), GpuValues::F32(b)) => {
            out.gpu().matmul([&left.to_matrix(a), &right.to_matrix(b)], out, accumulate);
        }
        (GpuValues::Bf16(a), GpuValues::Bf16(b)) => {
            out.gpu().matmul([&left.to_matrix(a), &right.to_matrix(b)], out, accumulate);
        }
        _ => panic!("the precision must not change during a pass"),
    }
}
