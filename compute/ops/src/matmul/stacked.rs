//! The weight gradient of stacked microbatches: a matrix product whose inner dimension is summed
//! for each microbatch on its own.

use rayon::prelude::*;

use super::{Addend, Matrix, RightOperand, product, split_columns};
use crate::parallel::uninitialized_vec;
use crate::stack::Stack;

/// The rows and columns of the output that a task computes. The sums of its microbatches then stay
/// in the L2 cache. Results do not depend on these values.
const TASK_SHAPE: [usize; 2] = [192, 192];

/// Computes `a · b` for each microbatch's columns of `a` and rows of `b`, and adds the products.
pub(crate) fn stacked_product(a: &Matrix<'_>, b: &Matrix<'_>, stack: Stack) -> Vec<f32> {
    if stack.microbatches() == 1 {
        return product(a, b, None);
    }

    let [task_rows, task_columns] = TASK_SHAPE;
    let width = b.column_offsets.len();
    let mut out = uninitialized_vec(a.row_offsets.len() * width);

    out.par_chunks_mut(task_rows * width).enumerate().for_each(|(row_block, out)| {
        let mut out: Vec<&mut [f32]> = out.chunks_mut(width).collect();
        let first_row = row_block * task_rows;
        let a = a.submatrix(first_row..first_row + out.len(), 0..a.column_offsets.len());

        let column_blocks = split_columns(&mut out, task_columns).into_par_iter().enumerate();
        column_blocks.for_each(|(column_block, out)| {
            let first_column = column_block * task_columns;
            let columns = out[0].len();
            let b = b.submatrix(0..b.row_offsets.len(), first_column..first_column + columns);

            let sum = stack.sum(|microbatch| microbatch_product(&a, &b, stack, microbatch));
            for (row, sums) in out.into_iter().zip(sum.chunks(columns)) {
                row.copy_from_slice(sums);
            }
        });
    });
    out
}

fn microbatch_product(a: &Matrix<'_>, b: &Matrix<'_>, stack: Stack, microbatch: usize) -> Vec<f32> {
    let rows = a.row_offsets.len();
    let columns = b.column_offsets.len();
    let terms = stack.part_range(microbatch, b.row_offsets.len());

    let mut out = uninitialized_vec(rows * columns);
    RightOperand::new(b.submatrix(terms.clone(), 0..columns)).multiply(
        &a.submatrix(0..rows, terms),
        Addend::Zero,
        &mut out.chunks_mut(columns).collect::<Vec<_>>(),
    );
    out
}
