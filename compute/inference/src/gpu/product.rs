//! Our kernels for matrix multiplication, with weights in their stored format.

use std::ops::Range;

use cuda::{Argument, Buffer, Gpu, Grid, Source};
use half::bf16;

use crate::random_model::DeterministicRng;
use crate::{Matrix, WeightFormat};

macro_rules! sources {
    ($($format:ident),*) => {
        [$(Source {
            name: concat!("serve_product<", stringify!($format), ">"),
            text: concat!(
                "#define FORMAT ", stringify!($format), "\n",
                include_str!("panel.cuh"), "#line 1\n", include_str!("product.cu")
            ),
        }),*]
    };
}

/// Kernel sources, indexed by [`WeightFormat`]. A model compiles only the formats it uses.
pub(super) static SOURCES: [Source; 11] =
    sources!(F32, F16, Bf16, Q8_0, Q4_0, Q4_1, Q5_0, Q5_1, Q4_K, Q5_K, Q6_K);

/// A kernel's name, outputs per thread block, and rows per thread block.
type MatmulKernel = (&'static str, usize, usize);
const GENERIC_KERNEL: MatmulKernel = ("serve_product", 16, 8);
/// This kernel and the next use tensor cores, and their results are bit-identical.
const SMALL_BATCH_KERNEL: MatmulKernel = ("serve_product_few", 16, 16);
const LARGE_BATCH_KERNEL: MatmulKernel = ("serve_product_many", 32, 48);

/// Rows of activations.
pub(super) struct ActivationRows {
    /// For the generic kernel.
    pub(super) f32_values: Option<Buffer>,
    /// Rounded, for tensor cores.
    pub(super) bf16_values: Option<Buffer<bf16>>,
    pub(super) count: usize,
}

impl ActivationRows {
    /// Returns a view of `rows`, given `width` elements per row.
    pub(super) fn slice_rows(&self, rows: &Range<usize>, width: usize) -> Self {
        let element_range = || rows.start * width..rows.end * width;
        let bf16_values = self.bf16_values.as_ref().map(|buffer| buffer.view(element_range()));
        let f32_values = self.f32_values.as_ref().map(|buffer| buffer.view(element_range()));
        Self { f32_values, bf16_values, count: rows.len() }
    }
}

/// The destination of a matmul: `factor · product + bias` is written or added to the first columns
/// of `out`.
pub(super) struct MatmulOutput<'a> {
    pub(super) out: &'a Buffer,
    /// The length of a row of `out`.
    pub(super) stride: usize,
    pub(super) bias: Option<&'a Buffer>,
    pub(super) factor: f32,
    pub(super) accumulate: bool,
}

impl<'a> MatmulOutput<'a> {
    /// Overwrites `out` with the product, without bias or scaling.
    pub(super) fn overwrite(out: &'a Buffer, stride: usize) -> Self {
        Self { out, stride, bias: None, factor: 1.0, accumulate: false }
    }
}

/// Weight matrices concatenated along the output dimension.
#[derive(Clone)]
pub(super) struct GpuWeights {
    pub(super) inputs: usize,
    pub(super) outputs: usize,
    segments: Vec<WeightSegment>,
}

/// The weights for a single kernel launch.
#[derive(Clone)]
struct WeightSegment {
    format: WeightFormat,
    columns: Range<usize>,
    /// The weights, packed in panels of `Matrix::PANEL_WIDTH` outputs each.
    panels: Buffer<u8>,
    uses_tensor_cores: bool,
}

impl GpuWeights {
    pub(super) fn upload(gpu: Gpu, matrices: &[Matrix]) -> Self {
        let mut weights = Self::upload_without_tensor_cores(gpu, matrices);
        for WeightSegment { format, uses_tensor_cores, .. } in &mut weights.segments {
            // bf16 tensor cores need sm_80 (Ampere).
            *uses_tensor_cores = gpu.properties().architecture >= 80
                && *format != WeightFormat::F32
                && weights.inputs.is_multiple_of(32)
                && gpu.validate_kernel(SOURCES[*format as usize].name, || {
                    verify_tensor_core_kernels(gpu, *format)
                });
        }
        weights
    }

    pub(super) fn upload_without_tensor_cores(gpu: Gpu, matrices: &[Matrix]) -> Self {
        let can_concatenate = |a: &Matrix, b: &Matrix| {
            a.format() == b.format() && a.outputs().is_multiple_of(Matrix::PANEL_WIDTH)
        };

        let mut segments = Vec::new();
        let mut outputs = 0;
        for group in matrices.chunk_by(can_concatenate) {
            let format = group[0].format();
            let first_column = outputs;
            let mut offset = 0;
            gpu.load(&SOURCES[format as usize]).unwrap_or_else(|error| error.raise());
            let panels = gpu.alloc_uninit::<u8>(group.iter().map(|it| it.panels().len()).sum());
            for matrix in group {
                let bytes = matrix.panels();
                panels.view(offset..offset + bytes.len()).write(bytes);
                bytes.release_pages();
                offset += bytes.len();
                outputs += matrix.outputs();
            }
            segments.push(WeightSegment {
                format,
                columns: first_column..outputs,
                panels,
                uses_tensor_cores: false,
            });
        }

        Self { inputs: matrices[0].inputs(), outputs, segments }
    }

    /// Returns whether every product runs on tensor cores, and so reads no rows in f32.
    pub(super) fn uses_tensor_cores(&self) -> bool {
        self.segments.iter().all(|segment| segment.uses_tensor_cores)
    }

    /// Returns the weights as `[inputs, outputs]` for cuBLASLt, if they are all in bf16 and suit
    /// tensor cores.
    pub(super) fn to_bf16_matrix(&self) -> Option<cuda::Matrix<bf16>> {
        let is_bf16 = self.segments.iter().all(|segment| segment.format == WeightFormat::Bf16);
        (is_bf16 && self.uses_tensor_cores() && self.outputs.is_multiple_of(8)).then(|| {
            let rows = self.segments[0].panels.gpu().alloc_uninit(self.outputs * self.inputs);
            for segment in &self.segments {
                let Range { start, end } = segment.columns;
                let own_rows = Some(rows.view(start * self.inputs..end * self.inputs));
                self.read_rows(segment, end - start, [&None::<Buffer>, &own_rows, &None::<Buffer>]);
            }
            cuda::Matrix::new(rows, self.inputs).transposed()
        })
    }

    /// Writes the row of each token to `out`, for a single matrix of embeddings.
    pub(super) fn look_up(&self, tokens: &Buffer<u32>, out: &Buffer) {
        self.read_rows(&self.segments[0], tokens.len(), [out, &None::<Buffer>, tokens]);
    }

    fn read_rows(&self, segment: &WeightSegment, count: usize, buffers: [&dyn Argument; 3]) {
        let [f32_out, bf16_out, chosen] = buffers;
        let WeightSegment { format, panels, .. } = segment;
        let arguments = [f32_out, bf16_out, panels, chosen, &self.inputs];
        let source = &SOURCES[*format as usize];
        panels.gpu().launch(source, "serve_read_rows", Grid::new(count, 256), &arguments);
    }

    pub(super) fn multiply(&self, rows: &ActivationRows, target: &MatmulOutput<'_>) {
        for segment in &self.segments {
            let kernel = match rows.count {
                _ if !segment.uses_tensor_cores || rows.bf16_values.is_none() => GENERIC_KERNEL,
                // Field 2 is the number of rows per thread block.
                count if count <= SMALL_BATCH_KERNEL.2 => SMALL_BATCH_KERNEL,
                _ => LARGE_BATCH_KERNEL,
            };
            self.launch(kernel, segment, rows, target);
        }
    }

    #[rustfmt::skip]
    fn launch(&self, kernel: MatmulKernel, segment: &WeightSegment, rows: &ActivationRows, target: &MatmulOutput<'_>) {
        let (name, outputs_per_block, rows_per_block) = kernel;
        let WeightSegment { format, columns, panels, .. } = segment;
        let MatmulOutput { out, stride, bias, factor, accumulate } = target;
        let grid = Grid::new(columns.len().div_ceil(outputs_per_block) * rows.count.div_ceil(rows_per_block), 256);
        let out = out.view(columns.start..out.len());
        let bias = bias.map(|buffer| buffer.view(columns.clone()));
        out.gpu().launch(&SOURCES[*format as usize], name, grid, &[
            &out, if kernel == GENERIC_KERNEL { &rows.f32_values } else { &rows.bf16_values }, panels, &bias,
            &rows.count, &self.inputs, &columns.len(), stride, factor, accumulate,
        ]);
    }
}

/// Checks that the tensor core kernels agree with the generic kernel and with each other.
fn verify_tensor_core_kernels(gpu: Gpu, format: WeightFormat) -> Result<(), String> {
    // Use more inputs than fit in a thread block's ring buffer, and sizes that all leave a partial
    // block.
    let (outputs, inputs, count) = (40, 2304 + format.block_layout().0.max(32), 70);
    let mut rng = DeterministicRng::default();
    let weights =
        GpuWeights::upload_without_tensor_cores(gpu, &[rng.next_matrix(format, outputs, inputs)]);
    let bf16_values: Vec<bf16> =
        rng.next_floats(count * inputs).into_iter().map(bf16::from_f32).collect();
    let f32_values: Vec<f32> = bf16_values.iter().map(|x| x.to_f32()).collect();
    let rows = ActivationRows {
        f32_values: Some(gpu.upload(&f32_values)),
        bf16_values: Some(gpu.upload(&bf16_values)),
        count,
    };

    let [reference, large_batch, small_batch] =
        [(GENERIC_KERNEL, count), (LARGE_BATCH_KERNEL, count), (SMALL_BATCH_KERNEL, 11)].map(
            |(kernel, count)| {
                let out = gpu.zeros(count * outputs);
                let rows = rows.slice_rows(&(0..count), inputs);
                weights.launch(
                    kernel,
                    &weights.segments[0],
                    &rows,
                    &MatmulOutput::overwrite(&out, outputs),
                );
                out.read()
            },
        );

    // The tensor core kernels round only quantised weights, so those need a wider tolerance.
    let error = max_relative_error(&large_batch, &reference);
    let tolerance = if format.is_quantised() { 2e-2 } else { 1e-3 };
    if error > tolerance {
        Err(format!("by {error:.1e}, expected at most {tolerance:.0e}"))
    } else if !large_batch.starts_with(&small_batch) {
        Err("its results depend on the number of rows".into())
    } else {
        Ok(())
    }
}

/// Returns the largest difference relative to the RMS of `expected`. NaN counts as infinity.
pub(super) fn max_relative_error(actual: &[f32], expected: &[f32]) -> f32 {
    let rms = (expected.iter().map(|x| x * x).sum::<f32>() / expected.len() as f32).sqrt();
    let errors = actual.iter().zip(expected).map(|(a, b)| (a - b).abs() / rms);
    errors.map(|error| if error.is_nan() { f32::INFINITY } else { error }).fold(0.0, f32::max)
}
