//! Multithreaded, cache-blocked matrix multiplication.
//!
//! Activation rows are split into *bands* and packed in the order that the kernels read them. A
//! task multiplies one band with some weight *panels* of 16 outputs each. A band that exceeds the
//! L2 cache takes several passes, each continuing the previous pass's sums.

#![allow(unsafe_code, reason = "tasks write different columns of the same rows")]

use std::array::from_fn;
use std::cell::Cell;
use std::ops::Range;

use super::floats::{self, RowSegment, SEGMENT_LEN};
use super::integers::{self, ActivationBlock, BLOCK_LEN};
use super::lanes::PanelSums;
use super::{InstructionSet, Matrix, PANEL_WIDTH, with_best_simd, with_lanes};
use crate::ThreadPool;
use crate::pool::DisjointSlice;

const MAX_BAND_ROWS: usize = 96;
const ACTIVATION_BYTES_PER_PASS: usize = 300 << 10;
/// The inputs per pass are a multiple of this, so that a pass covers whole blocks in every format.
const PASS_ALIGNMENT: usize = 256;
/// Minimum task size, in weights times rows. Smaller tasks are not worth scheduling.
const MIN_TASK_WORK: usize = 16 << 10;

/// Buffers reused across multiplications.
/// `segments` holds the activations packed for float weights, and `blocks` those for quantised
/// weights.
#[derive(Default)]
struct MatmulScratch {
    segments: Vec<RowSegment>,
    blocks: Vec<ActivationBlock>,
    tasks: Vec<MatmulTask>,
}

thread_local!(static SCRATCH: Cell<MatmulScratch> = Cell::default());

struct MatmulTask {
    rows: Range<usize>,
    matrix_index: usize,
    panels: Range<usize>,
    /// The result column at which this matrix's outputs start.
    first_column: usize,
}

/// Multiplies `rows` of activations with each matrix. Each row of `out` receives the concatenated
/// outputs of all matrices.
///
/// # Panics
/// If the slice lengths do not match the matrix shapes.
pub fn multiply(pool: &ThreadPool, rows: &[f32], matrices: &[Matrix], out: &mut [f32]) {
    multiply_with(InstructionSet::best(), pool, rows, matrices, out);
}

pub(super) fn multiply_with(
    instruction_set: InstructionSet,
    pool: &ThreadPool,
    rows: &[f32],
    matrices: &[Matrix],
    out: &mut [f32],
) {
    let inputs = matrices[0].inputs;
    let row_count = rows.len() / inputs;
    let width = matrices.iter().map(Matrix::outputs).sum();
    assert!(matrices.iter().all(|matrix| matrix.inputs == inputs), "the inputs differ");
    assert_eq!(
        [rows.len(), out.len()],
        [row_count * inputs, row_count * width],
        "{inputs} to {width}"
    );
    if row_count == 0 {
        return;
    }

    // Make the bands about equal, and a multiple of 12 rows, the most that a kernel handles at
    // once.
    let band_rows =
        row_count.div_ceil(row_count.div_ceil(MAX_BAND_ROWS)).next_multiple_of(12).min(row_count);
    let mut scratch = SCRATCH.take();
    let MatmulScratch { segments, blocks, tasks } = &mut scratch;
    if matrices.iter().any(|matrix| !matrix.format.is_quantised()) {
        let copy_segment = |values: &[f32], segment: &mut RowSegment| {
            segment[..values.len()].copy_from_slice(values)
        };
        pack_activations(
            pool,
            rows,
            [band_rows, inputs, SEGMENT_LEN],
            segments,
            [0.0; SEGMENT_LEN],
            copy_segment,
        );
    }
    if matrices.iter().any(|matrix| matrix.format.is_quantised()) {
        pack_activations(
            pool,
            rows,
            [band_rows, inputs, BLOCK_LEN],
            blocks,
            ActivationBlock::default(),
            #[inline(always)]
            |values, block| *block = ActivationBlock::new(&values.as_chunks().0[0]),
        );
    }

    plan_tasks(matrices, row_count, band_rows, pool.thread_count(), tasks);
    let context =
        MatmulContext { instruction_set, segments, blocks, out: DisjointSlice::new(out), width };
    pool.run(tasks.len(), |index| {
        context.compute(&tasks[index], &matrices[tasks[index].matrix_index])
    });
    SCRATCH.set(scratch);
}

/// Converts the rows in segments of `segment_len`. Each band stores the first segment of all its
/// rows, then the second, and so on.
fn pack_activations<T: Copy + Send>(
    pool: &ThreadPool,
    rows: &[f32],
    [band_rows, inputs, segment_len]: [usize; 3],
    segments: &mut Vec<T>,
    empty: T,
    convert: impl Fn(&[f32], &mut T) + Sync,
) {
    let row_count = rows.len() / inputs;
    let segments_per_row = inputs.div_ceil(segment_len);
    segments.resize(segments.len().max(row_count * segments_per_row), empty);
    let segments = DisjointSlice::new(segments);

    // At least 4096 values per task, and at most two tasks per thread.
    let task_count = (rows.len() / 4096).clamp(1, 2 * pool.thread_count());
    pool.run(task_count, |task_index| {
        with_best_simd(
            #[inline(always)]
            || {
                for first_row in (0..row_count).step_by(band_rows) {
                    let rows_in_band = band_rows.min(row_count - first_row);
                    for segment_index in segments_per_row * task_index / task_count
                        ..segments_per_row * (task_index + 1) / task_count
                    {
                        // SAFETY: no other task accesses this segment of this band.
                        let destination = unsafe {
                            segments.slice_mut(
                                first_row * segments_per_row + segment_index * rows_in_band,
                                rows_in_band,
                            )
                        };
                        let columns = segment_index * segment_len
                            ..inputs.min((segment_index + 1) * segment_len);
                        for (row, destination) in destination.iter_mut().enumerate() {
                            convert(
                                &rows[(first_row + row) * inputs..][columns.clone()],
                                destination,
                            );
                        }
                    }
                }
            },
        );
    });
}

/// Partitions the result into tasks. Large tasks come first, because long sequential reads are
/// fastest, and small ones last, so that all threads finish together.
fn plan_tasks(
    matrices: &[Matrix],
    row_count: usize,
    band_rows: usize,
    threads: usize,
    tasks: &mut Vec<MatmulTask>,
) {
    let panel_count = |matrix: &Matrix| matrix.outputs.div_ceil(PANEL_WIDTH);
    let mut remaining_panels =
        row_count.div_ceil(band_rows) * matrices.iter().map(panel_count).sum::<usize>();
    let min_panels = MIN_TASK_WORK.div_ceil(PANEL_WIDTH * matrices[0].inputs * band_rows);

    tasks.clear();
    for first_row in (0..row_count).step_by(band_rows) {
        let mut first_column = 0;
        for (index, matrix) in matrices.iter().enumerate() {
            let mut start = 0;
            while start < panel_count(matrix) {
                let task_panels = if threads == 1 {
                    remaining_panels
                } else {
                    min_panels.max(remaining_panels / (2 * threads))
                };
                let task_panels =
                    task_panels.next_multiple_of(concurrent_panels(matrix, band_rows));
                let rows = first_row..row_count.min(first_row + band_rows);
                let end = panel_count(matrix).min(start + task_panels);
                tasks.push(MatmulTask {
                    rows,
                    matrix_index: index,
                    panels: start..end,
                    first_column,
                });
                remaining_panels -= end - start;
                start = end;
            }
            first_column += matrix.outputs;
        }
    }
}

/// Returns how many panels a task reads concurrently.
fn concurrent_panels(matrix: &Matrix, rows: usize) -> usize {
    if matrix.format.is_quantised() { 1 } else { floats::stream_count(rows) }
}

struct MatmulContext<'a> {
    instruction_set: InstructionSet,
    segments: &'a [RowSegment],
    blocks: &'a [ActivationBlock],
    out: DisjointSlice<'a, f32>,
    /// The length of a row of `out`.
    width: usize,
}

impl MatmulContext<'_> {
    fn compute(&self, task: &MatmulTask, matrix: &Matrix) {
        let format = matrix.format;
        let inputs = matrix.inputs;
        let rows_in_band = task.rows.len();
        if concurrent_panels(matrix, rows_in_band) > 1 {
            return self.compute_streamed(task, matrix);
        }

        let (segment_len, segment_bytes) = if format.is_quantised() {
            (BLOCK_LEN, size_of::<ActivationBlock>())
        } else {
            (SEGMENT_LEN, size_of::<RowSegment>())
        };
        let inputs_per_pass = (ACTIVATION_BYTES_PER_PASS / (rows_in_band * segment_bytes)
            * segment_len
            / PASS_ALIGNMENT)
            .max(1)
            * PASS_ALIGNMENT;
        let panels = &*matrix.panels;
        let panel_bytes = matrix.input_offset(inputs);
        let mut sums = [PanelSums::default(); MAX_BAND_ROWS];
        let sums = &mut sums[..rows_in_band];

        for start in (0..inputs).step_by(inputs_per_pass) {
            let byte_range = matrix.input_offset(start)
                ..matrix.input_offset(inputs.min(start + inputs_per_pass));
            let first_segment =
                task.rows.start * inputs.div_ceil(segment_len) + start / segment_len * rows_in_band;
            for panel in task.panels.clone() {
                sums.fill(PanelSums::default());
                // A later pass continues from the sums that the previous pass wrote to the output.
                if start > 0 {
                    self.for_each_row(task, matrix, panel, sums, |sums, out| copy_panel(out, sums));
                }

                let weights = &panels[panel * panel_bytes..][byte_range.clone()];
                if format.is_quantised() {
                    let blocks = &self.blocks[first_segment..];
                    with_lanes!(self.instruction_set, vnni, |lanes| integers::accumulate(
                        lanes, format, weights, blocks, sums
                    ));
                } else {
                    let segments = &self.segments[first_segment..];
                    with_lanes!(self.instruction_set, |lanes| floats::accumulate(
                        lanes, format, weights, segments, sums
                    ));
                }
                self.for_each_row(task, matrix, panel, sums, |sums, out| copy_panel(sums, out));
            }
        }
    }

    /// Splits the panels into a few memory streams and reads them concurrently.
    fn compute_streamed(&self, task: &MatmulTask, matrix: &Matrix) {
        let format = matrix.format;
        let inputs = matrix.inputs;
        let rows_in_band = task.rows.len();
        let stream_count = floats::stream_count(rows_in_band);
        let panel_bytes = matrix.input_offset(inputs);
        let segments = &self.segments[task.rows.start * inputs.div_ceil(SEGMENT_LEN)..];
        let panels_per_stream = task.panels.len().div_ceil(stream_count);

        for first_panel in task.panels.clone().take(panels_per_stream) {
            // An exhausted stream repeats the last panel.
            let panels = from_fn(|stream| {
                (first_panel + stream * panels_per_stream).min(task.panels.end - 1)
            });
            let weights = panels.map(|panel| &matrix.panels[panel * panel_bytes..][..panel_bytes]);
            let sums = with_lanes!(self.instruction_set, |lanes| floats::multiply_streamed(
                lanes,
                format,
                weights,
                segments,
                rows_in_band
            ));
            for (panel, mut sums) in panels.into_iter().zip(sums).take(stream_count) {
                self.for_each_row(task, matrix, panel, &mut sums, |sums, out| {
                    copy_panel(sums, out)
                });
            }
        }
    }

    /// Calls `visit` with each row's sums for `panel` and the corresponding slice of the result.
    #[inline(always)]
    fn for_each_row(
        &self,
        task: &MatmulTask,
        matrix: &Matrix,
        panel: usize,
        sums: &mut [PanelSums],
        visit: impl Fn(&mut [f32], &mut [f32]),
    ) {
        let outputs = PANEL_WIDTH.min(matrix.outputs - panel * PANEL_WIDTH);
        for (row, sums) in task.rows.clone().zip(sums) {
            let offset = row * self.width + task.first_column + panel * PANEL_WIDTH;
            // SAFETY: no other task covers these rows and this panel, and the slice does not
            // outlive the call.
            visit(&mut sums.0[..outputs], unsafe { self.out.slice_mut(offset, outputs) });
        }
    }
}

/// Copies a panel's outputs, avoiding a `memcpy` call if the panel is full.
#[inline(always)]
fn copy_panel(source: &[f32], destination: &mut [f32]) {
    match (source.first_chunk::<PANEL_WIDTH>(), destination.first_chunk_mut()) {
        (Some(source), Some(destination)) => *destination = *source,
        _ => destination.copy_from_slice(source),
    }
}
