//! Divides a product among the threads and the caches.
//!
//! The rows of activations are cut into *bands*, and copied into the order in which the kernels read
//! them. A task is one band times some panels. A band that exceeds the L2 cache is multiplied in
//! several passes, each of which continues the sums of the one before.

#![allow(unsafe_code, reason = "tasks write different columns of the same rows")]

use std::array::from_fn;
use std::cell::Cell;
use std::ops::Range;

use super::floats::{self, RUN, Run};
use super::integers::{self, BLOCK, Block};
use super::lanes::Sums;
use super::{Instructions, Matrix, PANEL, vectorised, with_lanes};
use crate::Pool;
use crate::pool::Disjoint;

/// The most rows of a band.
const BAND: usize = 96;
/// The bytes of activations in one pass.
const CACHE: usize = 300 << 10;
/// A pass has a multiple of these inputs, and so whole blocks of every format.
const STEP: usize = 256;
/// Smaller tasks are not worth claiming. In weights times rows.
const LEAST_WORK: usize = 16 << 10;

/// Memory that is used again by the next product.
#[derive(Default)]
struct Scratch {
    runs: Vec<Run>,
    blocks: Vec<Block>,
    tasks: Vec<Task>,
}

thread_local!(static SCRATCH: Cell<Scratch> = Cell::default());

struct Task {
    rows: Range<usize>,
    matrix: usize,
    panels: Range<usize>,
    /// Where the matrix's outputs begin in a row of the result.
    column: usize,
}

/// Multiplies `rows` of activations with each matrix. A row of `out` gets the outputs of all matrices,
/// side by side.
///
/// # Panics
/// If the lengths do not fit the matrices.
pub fn multiply(pool: &Pool, rows: &[f32], matrices: &[Matrix], out: &mut [f32]) {
    multiply_with(Instructions::best(), pool, rows, matrices, out);
}

pub(super) fn multiply_with(
    set: Instructions,
    pool: &Pool,
    rows: &[f32],
    matrices: &[Matrix],
    out: &mut [f32],
) {
    let inputs = matrices[0].inputs;
    let (count, width) = (rows.len() / inputs, matrices.iter().map(Matrix::outputs).sum());
    assert!(matrices.iter().all(|matrix| matrix.inputs == inputs), "the inputs differ");
    assert_eq!([rows.len(), out.len()], [count * inputs, count * width], "{inputs} to {width}");
    if count == 0 {
        return;
    }
    let band = count.div_ceil(count.div_ceil(BAND)).next_multiple_of(12).min(count);
    let mut scratch = SCRATCH.take();
    let Scratch { runs, blocks, tasks } = &mut scratch;
    if matrices.iter().any(|matrix| !matrix.format.is_quantised()) {
        let copy = |numbers: &[f32], run: &mut Run| run[..numbers.len()].copy_from_slice(numbers);
        arrange(pool, rows, [band, inputs, RUN], runs, [0.0; RUN], copy);
    }
    if matrices.iter().any(|matrix| matrix.format.is_quantised()) {
        arrange(
            pool,
            rows,
            [band, inputs, BLOCK],
            blocks,
            Block::default(),
            #[inline(always)]
            |numbers, block| *block = Block::new(&numbers.as_chunks().0[0]),
        );
    }
    divide(matrices, [count, band], pool.threads(), tasks);
    let product = Product { set, runs, blocks, out: Disjoint::new(out), width };
    pool.run(tasks.len(), |index| product.compute(&tasks[index], &matrices[tasks[index].matrix]));
    SCRATCH.set(scratch);
}

/// Converts the rows in pieces of `length`. Each band gets the first piece of all its rows, then the
/// second, and so on.
fn arrange<T: Copy + Send>(
    pool: &Pool,
    rows: &[f32],
    [band, inputs, length]: [usize; 3],
    pieces: &mut Vec<T>,
    empty: T,
    convert: impl Fn(&[f32], &mut T) + Sync,
) {
    let (count, each) = (rows.len() / inputs, inputs.div_ceil(length));
    pieces.resize(pieces.len().max(count * each), empty);
    let pieces = Disjoint::new(pieces);
    let shares = (rows.len() / 4096).clamp(1, 2 * pool.threads());
    pool.run(shares, |share| {
        vectorised(
            #[inline(always)]
            || {
                for first in (0..count).step_by(band) {
                    let height = band.min(count - first);
                    for piece in each * share / shares..each * (share + 1) / shares {
                        // SAFETY: this piece of this band belongs to this share alone.
                        let to = unsafe { pieces.part(first * each + piece * height, height) };
                        let columns = piece * length..inputs.min((piece + 1) * length);
                        for (row, to) in to.iter_mut().enumerate() {
                            convert(&rows[(first + row) * inputs..][columns.clone()], to);
                        }
                    }
                }
            },
        );
    });
}

/// Lists tasks that cover the result once. Large ones come first, because a thread reads long runs of
/// memory fastest, and small ones last, so that all threads end together.
fn divide(matrices: &[Matrix], [count, band]: [usize; 2], threads: usize, tasks: &mut Vec<Task>) {
    let panels = |matrix: &Matrix| matrix.outputs.div_ceil(PANEL);
    let mut left = count.div_ceil(band) * matrices.iter().map(panels).sum::<usize>();
    let least = LEAST_WORK.div_ceil(PANEL * matrices[0].inputs * band);
    tasks.clear();
    for first in (0..count).step_by(band) {
        let mut column = 0;
        for (index, matrix) in matrices.iter().enumerate() {
            let mut start = 0;
            while start < panels(matrix) {
                let size = if threads == 1 { left } else { least.max(left / (2 * threads)) };
                let size = size.next_multiple_of(streams(matrix, band));
                let (rows, end) =
                    (first..count.min(first + band), panels(matrix).min(start + size));
                tasks.push(Task { rows, matrix: index, panels: start..end, column });
                (left, start) = (left - (end - start), end);
            }
            column += matrix.outputs;
        }
    }
}

/// The panels that a task reads side by side.
fn streams(matrix: &Matrix, rows: usize) -> usize {
    if matrix.format.is_quantised() { 1 } else { floats::streams(rows) }
}

struct Product<'a> {
    set: Instructions,
    runs: &'a [Run],
    blocks: &'a [Block],
    out: Disjoint<'a, f32>,
    width: usize,
}

impl Product<'_> {
    fn compute(&self, task: &Task, matrix: &Matrix) {
        let (format, inputs, height) = (matrix.format, matrix.inputs, task.rows.len());
        if streams(matrix, height) > 1 {
            return self.stream(task, matrix);
        }
        let (length, size) = if format.is_quantised() {
            (BLOCK, size_of::<Block>())
        } else {
            (RUN, size_of::<Run>())
        };
        let pass = (CACHE / (height * size) * length / STEP).max(1) * STEP;
        let (panels, stride) = (&*matrix.panels, matrix.offset(inputs));
        let mut sums = [Sums::default(); BAND];
        let sums = &mut sums[..height];
        for start in (0..inputs).step_by(pass) {
            let bytes = matrix.offset(start)..matrix.offset(inputs.min(start + pass));
            let piece = task.rows.start * inputs.div_ceil(length) + start / length * height;
            for panel in task.panels.clone() {
                sums.fill(Sums::default());
                if start > 0 {
                    self.each_row(task, matrix, panel, sums, |sums, out| copy(out, sums));
                }
                let weights = &panels[panel * stride..][bytes.clone()];
                if format.is_quantised() {
                    let blocks = &self.blocks[piece..];
                    with_lanes!(self.set, vnni, |lanes| integers::add(
                        lanes, format, weights, blocks, sums
                    ));
                } else {
                    let runs = &self.runs[piece..];
                    with_lanes!(self.set, |lanes| floats::add(lanes, format, weights, runs, sums));
                }
                self.each_row(task, matrix, panel, sums, |sums, out| copy(sums, out));
            }
        }
    }

    /// Cuts the panels into a few streams, and reads those side by side.
    fn stream(&self, task: &Task, matrix: &Matrix) {
        let (format, inputs, height) = (matrix.format, matrix.inputs, task.rows.len());
        let (count, stride) = (floats::streams(height), matrix.offset(inputs));
        let runs = &self.runs[task.rows.start * inputs.div_ceil(RUN)..];
        let apart = task.panels.len().div_ceil(count);
        for first in task.panels.clone().take(apart) {
            // A stream that has ended repeats the last panel.
            let panels = from_fn(|stream| (first + stream * apart).min(task.panels.end - 1));
            let weights = panels.map(|panel| &matrix.panels[panel * stride..][..stride]);
            let sums = with_lanes!(self.set, |lanes| floats::side_by_side(
                lanes, format, weights, runs, height
            ));
            for (panel, mut sums) in panels.into_iter().zip(sums).take(count) {
                self.each_row(task, matrix, panel, &mut sums, |sums, out| copy(sums, out));
            }
        }
    }

    /// Calls `work` with each row's sums for a panel of the task, and their place in the result.
    #[inline(always)]
    fn each_row(
        &self,
        task: &Task,
        matrix: &Matrix,
        panel: usize,
        sums: &mut [Sums],
        work: impl Fn(&mut [f32], &mut [f32]),
    ) {
        let outputs = PANEL.min(matrix.outputs - panel * PANEL);
        for (row, sums) in task.rows.clone().zip(sums) {
            let at = row * self.width + task.column + panel * PANEL;
            // SAFETY: no other task has these rows and this panel, and each part is used at once.
            work(&mut sums.0[..outputs], unsafe { self.out.part(at, outputs) });
        }
    }
}

/// Copies the outputs of a whole panel without a call.
#[inline(always)]
fn copy(from: &[f32], to: &mut [f32]) {
    match (from.first_chunk::<PANEL>(), to.first_chunk_mut()) {
        (Some(from), Some(to)) => *to = *from,
        _ => to.copy_from_slice(from),
    }
}
