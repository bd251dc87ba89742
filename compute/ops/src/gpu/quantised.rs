//! Widens quantised weights on a GPU. `../quantised.rs` describes their layout.

use std::convert::Infallible;

use cuda::{Buffer, Grid, WithTraffic};
use half::f16;

use super::{CheckCase, GpuValues, PackedSources, packed};
use crate::device::Device;
use crate::flat::FlatBuffer;
use crate::linear::Activation;
use crate::low_rank::{LoraPair, lora_linear};
use crate::quantised::{Quantisation, QuantisedFormat, StoredMatrix};
use crate::stack::Stack;
use crate::testing::seeded_noise;

pub(super) const SOURCE: PackedSources = packed!("quantised.cu");

/// The rows that a thread of `widen_matrix` writes.
const ROWS_PER_THREAD: usize = 8;
const MAX_THREADS: usize = 128;

/// Returns an `[inputs, outputs]` matrix in the GPU's precision.
pub(crate) fn widen_matrix(
    format: QuantisedFormat,
    words: &Buffer,
    [rows, columns]: [usize; 2],
) -> FlatBuffer {
    let out = GpuValues::uninit(words.gpu(), rows * columns);
    let blocks = words.clone().into_aligned().cast::<u8>();
    let kernels = out.kernels(&SOURCE, &[columns]);
    let threads = rows / ROWS_PER_THREAD * (columns / kernels.pack_len);
    let grid = Grid::new(threads.div_ceil(MAX_THREADS), MAX_THREADS);
    kernels.launch(
        "widen_matrix",
        grid,
        &[&out, &blocks, &threads, &columns, &format.block_bytes()],
    );
    FlatBuffer::from_gpu_values(out)
}

/// Returns a whole table in the GPU's precision.
pub(crate) fn widen_table(
    format: QuantisedFormat,
    words: &Buffer,
    [rows, width]: [usize; 2],
) -> FlatBuffer {
    widen_rows(format, words, None, width, GpuValues::uninit(words.gpu(), rows * width))
}

/// Returns some rows of a table in f32. `None` gives a row of zeros.
pub(crate) fn look_up(
    format: QuantisedFormat,
    words: &Buffer,
    rows: &[Option<usize>],
    width: usize,
) -> FlatBuffer {
    let gpu = words.gpu();
    let rows: Vec<i64> = rows.iter().map(|row| row.map_or(-1, |row| row as i64)).collect();
    let out = GpuValues::F32(gpu.alloc_uninit(rows.len() * width));
    widen_rows(format, words, Some(gpu.upload(&rows)), width, out)
}

fn widen_rows(
    format: QuantisedFormat,
    words: &Buffer,
    rows: Option<Buffer<i64>>,
    width: usize,
    out: GpuValues,
) -> FlatBuffer {
    let kernels = out.kernels(&SOURCE, &[width]);
    let grid = Grid::new(out.len() / width, kernels.threads(width, MAX_THREADS));
    let block_bytes = format.block_bytes();
    let blocks = words.cast::<u8>();
    let blocks = WithTraffic(&blocks, out.len() / QuantisedFormat::BLOCK_LEN * block_bytes);
    kernels.launch("widen_rows", grid, &[&out, &blocks, &rows, &width, &block_bytes]);
    FlatBuffer::from_gpu_values(out)
}

/// Returns a matrix of random blocks on the device of `neighbour`. Like a shard that has been
/// gathered, it is aligned to only a word.
fn random_matrix(
    quantisation: Quantisation,
    [rows, columns]: [usize; 2],
    neighbour: &FlatBuffer,
) -> StoredMatrix {
    let random_block = |noise: &[f32; QuantisedFormat::BLOCK_LEN]| {
        let integers = noise.map(|x| (128.0 * (x + 1.0)) as u8);
        let block = f16::from_f32(noise[31] / 64.0).to_le_bytes().into_iter().chain(integers);
        block.take(quantisation.format.block_bytes())
    };
    let Ok(bytes) =
        quantisation.encode(&seeded_noise("blocks", rows * columns), columns, |noise| {
            let (blocks, _) = noise.as_chunks::<{ QuantisedFormat::BLOCK_LEN }>();
            Ok::<Vec<u8>, Infallible>(blocks.iter().flat_map(random_block).collect())
        });

    let mut words = vec![0.0; 1 + quantisation.word_count(rows * columns)];
    quantisation.place((bytes.as_slice(), columns), [0, 0], (&mut words[1..], columns));
    let mut words = FlatBuffer::from(words);
    words.move_to(&neighbour.gpu().map_or(Device::Cpu, Device::Gpu));
    let values = words.view(1..words.len()).into_tensor();
    StoredMatrix { values, quantisation: Some(quantisation) }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let mut cases = Vec::new();
    for format in [QuantisedFormat::Int4, QuantisedFormat::Int8] {
        let [matrix, table] = [false, true].map(|is_table| Quantisation { format, is_table });
        let widen = move |buffers: Vec<FlatBuffer>| {
            let random = |quantisation, shape| random_matrix(quantisation, shape, &buffers[0]);
            let rows = vec![Some(4), None, Some(0), Some(4)];
            let whole_matrices = [
                random(matrix, [96, 136]).widen(96),
                random(matrix, [32, 7]).widen(32),
                random(table, [3, 1056]).widen(1056),
            ];
            let mut results = Vec::from(whole_matrices.map(FlatBuffer::from));
            results.push(random(table, [5, 96]).gather_rows(96, rows).into());
            results
        };
        let name = format!("quantised weights, {format:?}");
        cases.push(CheckCase::with_results(name, &[1], widen).with_bf16());

        let [rows, inputs, outputs, rank] = [11, 64, 24, 3];
        let lengths = [rows * inputs, inputs * rank, rank * outputs];
        for (lengths, adapter) in [(&lengths[..], "with"), (&lengths[..1], "without")] {
            let name = format!("quantised linear, {format:?}, {adapter} an adapter");
            let case = CheckCase::new(name, lengths, move |tensors| {
                let x = tensors[0].clone().reshape([rows, inputs]);
                let weight = random_matrix(matrix, [inputs, outputs], &FlatBuffer::from(x.clone()));
                let factors = tensors[1..].as_chunks::<2>().0.iter();
                let pairs = factors.map(|pair| LoraPair::new(pair.clone(), 0..outputs, 0.7));
                lora_linear(x, weight, None, Activation::None, pairs.collect(), Stack::SINGLE)
            });
            cases.push(case.with_matmul());
        }
    }
    cases
}
